//! The last appends to a file: by which call, and where it began, in the attribute `trusted.csv.last` of
//! the file itself.
//!
//! An append is noted before its data is written, and the file systems commit changes in the order in which
//! they were made. So the next coordinator that is sent the same call finds it here if any of its data may be
//! in the file.

use super::{HiddenFs, Result, proc_path};
use csv_types::FileId;
use rustix::fs::XattrFlags;
use rustix::io::Errno;

const NAME: &str = "trusted.csv.last";
/// So many are kept: those of two nodes at the same time. With more, and a noted size, the attributes of a file
/// would not fit the inode of an ext4 any more, and cost it a block.
const APPENDS_MAX: usize = 2;
/// Mark and offset, 8 bytes each, little endian.
const ENTRY_BYTES: usize = 16;

impl HiddenFs {
    /// Notes that the call with this mark appends at `offset`. A file whose attributes leave no room for that
    /// goes without.
    ///
    /// # Errors
    /// ESTALE when the file is gone; EIO.
    pub fn note_append(&self, file: FileId, mark: u64, offset: u64) -> Result<()> {
        self.leave_log(file)?;
        let mut noted = self.noted_appends(file)?;
        noted.truncate((APPENDS_MAX - 1) * ENTRY_BYTES);
        let newest_first = [&mark.to_le_bytes()[..], &offset.to_le_bytes(), &noted].concat();
        let fd = self.data_fd(file)?;
        match rustix::fs::fsetxattr(&fd, NAME, &newest_first, XattrFlags::empty()) {
            Err(Errno::NOSPC | Errno::DQUOT | Errno::OPNOTSUPP) => Ok(()),
            other => other,
        }
    }

    /// Where the call with this mark has begun to append, if it is among the last ones.
    ///
    /// # Errors
    /// ESTALE when the file is gone; EIO.
    pub fn append_of(&self, file: FileId, mark: u64) -> Result<Option<u64>> {
        let noted = self.noted_appends(file)?;
        let number = |bytes: &[u8]| bytes.try_into().map(u64::from_le_bytes).ok();
        let mut entries = noted.chunks_exact(ENTRY_BYTES).map(|entry| entry.split_at(ENTRY_BYTES / 2));
        Ok(entries.find(|entry| number(entry.0) == Some(mark)).and_then(|entry| number(entry.1)))
    }

    fn noted_appends(&self, file: FileId) -> Result<Vec<u8>> {
        let mut value = [0; APPENDS_MAX * ENTRY_BYTES];
        let fd = self.data_fd(file)?;
        match rustix::fs::getxattr(proc_path(&fd), NAME, &mut value[..]) {
            Ok(len) => Ok(value[..len].to_vec()),
            Err(Errno::NODATA | Errno::OPNOTSUPP | Errno::RANGE) => Ok(Vec::new()),
            Err(errno) => Err(errno),
        }
    }
}
