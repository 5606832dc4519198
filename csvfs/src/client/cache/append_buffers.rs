//! The memory of gathered appends. It is a file beside the restart state file, so that they outlive csvfs (decision 083).

use crate::restart_file::RestartFile;
use parking_lot::Mutex;
use rustix::fs::{MemfdFlags, memfd_create};
use std::collections::BTreeSet;
use std::fs::File;
use std::io;
use std::os::unix::fs::{FileExt, OpenOptionsExt};

/// The size of one buffer.
pub(crate) const BUFFER_BYTES: u64 = 1 << 20;
/// With this many files waiting to be sent, appends to further ones are not gathered.
const BUFFERS_MAX: u64 = 32;

#[derive(Debug)]
pub(super) struct AppendBuffers {
    file: io::Result<File>,
    free: Mutex<BTreeSet<u64>>,
}

impl AppendBuffers {
    /// A previous csvfs has left data in the `used` buffers.
    pub(super) fn open(restart_file: &RestartFile, used: &[u64]) -> AppendBuffers {
        let file = match restart_file.beside("appends") {
            Some(path) => File::options()
                .read(true)
                .write(true)
                .create(true)
                .truncate(used.is_empty())
                .mode(0o600)
                .open(path),
            None => memfd_create("appends", MemfdFlags::CLOEXEC).map(File::from).map_err(io::Error::from),
        };
        let file = file.inspect_err(
            |error| tracing::warn!(%error, "cannot create the append buffers, so small writes are slow"),
        );
        AppendBuffers {
            file,
            free: Mutex::new((0..BUFFERS_MAX).filter(|buffer| !used.contains(buffer)).collect()),
        }
    }

    pub(super) fn take(&self) -> Option<u64> {
        self.free.lock().pop_first()
    }

    pub(super) fn release(&self, buffer: u64) {
        self.free.lock().insert(buffer);
    }

    pub(super) fn write(&self, buffer: u64, offset: u64, data: &[u8]) -> io::Result<()> {
        self.file()?.write_all_at(data, buffer * BUFFER_BYTES + offset)
    }

    pub(super) fn read(&self, buffer: u64, len: u64) -> io::Result<Vec<u8>> {
        let mut data = vec![0; usize::try_from(len).map_err(io::Error::other)?];
        self.file()?.read_exact_at(&mut data, buffer * BUFFER_BYTES).map(|()| data)
    }

    /// Frees the memory, and the file contents in it, if no buffer is in use.
    pub(super) fn shrink(&self) {
        let free = self.free.lock();
        if free.len() as u64 == BUFFERS_MAX
            && let Ok(file) = self.file()
            && file.metadata().is_ok_and(|about| about.len() > 0)
        {
            let _next_time = file.set_len(0);
        }
    }

    fn file(&self) -> io::Result<&File> {
        self.file.as_ref().map_err(|error| error.kind().into())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_used_buffer_outlives_the_process_and_their_number_is_bounded() {
        let dir = tempfile::tempdir().unwrap();
        let restart_file = RestartFile::begin(&RestartFile::path(dir.path(), "v")).unwrap();
        let first = AppendBuffers::open(&restart_file, &[]);
        assert_eq!(std::iter::from_fn(|| first.take()).count() as u64, BUFFERS_MAX);
        first.write(3, 0, b"kept").unwrap();
        let next = AppendBuffers::open(&restart_file, &[3]);
        next.shrink();
        assert_eq!(next.read(3, 4).unwrap(), b"kept");
        next.release(3);
        next.shrink();
        assert!(next.read(3, 4).is_err());
    }
}
