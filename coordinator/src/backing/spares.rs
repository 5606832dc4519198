//! Empty files and directories that are in the journal before anybody
//! asks for them: `/.csvfs/spares/<number>`.
//!
//! A file that is made a second time has another id. A spare that gets its name a second time has the same
//! one, so programs that have it open notice nothing when the intent log is replayed (decision 056).

use super::attr::set_attr_of;
use super::intents::Named;
use super::xattr::names_of;
use super::{BackingFs, Result, component, id_in};
use csv_proto::SetAttr;
use csv_types::FileId;
use rustix::fs::{FileType, IFlags, Mode, RenameFlags};
use rustix::io::Errno;
use std::cmp::Ordering;
use std::collections::VecDeque;
use std::ops::RangeInclusive;
use std::os::fd::OwnedFd;
use std::sync::Arc;

const DIR_NAME: &[u8] = b"spares";
/// A stock is filled with so many at first, and with twice as many each time, up to the greater number.
const FILL_MIN: u64 = 8;
const FILL_MAX: u64 = 256;
/// `FS_INDEX_FL` and `FS_INLINE_DATA_FL` say how a directory's own entries are kept; nothing inherits them.
pub(super) const NOT_INHERITED: IFlags = IFlags::from_bits_retain(0x0000_1000 | 0x1000_0000);

/// What a spare is.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Kind {
    File,
    Directory,
}

#[derive(Debug, Clone, Copy)]
pub(super) struct Spare {
    pub(super) number: u64,
    pub(super) file: FileId,
}

#[derive(Debug, Default)]
struct Stock {
    spares: VecDeque<Spare>,
    last_fill: u64,
}

impl Stock {
    /// More are ordered at half of the last fill, so that they are there before the rest is used.
    fn against_reorder_point(&self) -> Ordering {
        (self.spares.len() as u64).cmp(&(self.last_fill / 2))
    }
}

/// Spares that are yet to be made, which needs no lock of the log.
#[derive(Debug)]
pub(super) struct Order {
    dir: Arc<OwnedFd>,
    kind: Kind,
    numbers: RangeInclusive<u64>,
}

impl Order {
    /// Makes them. No logged name rests on one before it is in stock, so they count as no change of names.
    pub(super) fn make(self, fs: &BackingFs) -> Result<Vec<Spare>> {
        let one = |number: u64| {
            let name = component(number.to_string().as_bytes())?;
            let file = match self.kind {
                Kind::File => fs.names().create_at(&self.dir, &name, Mode::RUSR | Mode::WUSR)?.0,
                Kind::Directory => {
                    rustix::fs::mkdirat(&self.dir, &name, Mode::RWXU)?;
                    id_in(fs.names().lookup_at(&self.dir, &name)?.file)?
                }
            };
            Ok(Spare { number, file })
        };
        self.numbers.clone().map(one).collect()
    }
}

/// The spares of one burst.
#[derive(Debug)]
pub(super) struct Spares {
    dir: FileId,
    fd: Arc<OwnedFd>,
    /// What every spare has inherited.
    flags: IFlags,
    /// Each [`Kind`] has a stock of its own, since a burst uses far more files than directories.
    stocks: [Stock; 2],
    /// The number of the last spare. Numbers begin at random, so that no spare which a sweep has left
    /// is in the way.
    made: u64,
}

impl Spares {
    /// Opens the directory of the spares, which is made if it is missing. There is no stock yet.
    ///
    /// # Errors
    /// EOPNOTSUPP when spares would inherit something from it; else as mkdir.
    pub(super) fn open(fs: &BackingFs) -> Result<Spares> {
        let dir = fs.internal_subdir(fs.csvfs_dir, DIR_NAME)?;
        let fd = Arc::new(fs.fds.open_dir(dir)?);
        let flags = inherited_flags(&fd)?.ok_or(Errno::OPNOTSUPP)?;
        Ok(Spares { dir, fd, flags, stocks: Default::default(), made: rand::random::<u32>().into() })
    }

    /// Removes all spares that lie on the volume, also those of a previous coordinator. No intent may name one.
    pub(super) fn sweep(fs: &BackingFs) -> Result<()> {
        let dir = match fs.names().lookup(fs.csvfs_dir, DIR_NAME) {
            Err(Errno::NOENT) => return Ok(()),
            found => id_in(found?.file)?,
        };
        // One page has room for many times as many as are ever made.
        for entry in fs.names().readdir(dir, 0, u32::MAX)?.entries {
            if matches!(entry.name.as_ref(), b"." | b"..") {
                continue;
            }
            let attr = fs.names().lookup(dir, &entry.name)?;
            let file = id_in(attr.file)?;
            // A release that does not know spares may have granted one to a node that knew it by a name, or
            // made files in it.
            let removed = if FileType::from_raw_mode(attr.mode) == FileType::Directory {
                fs.names().rmdir(dir, &entry.name)
            } else if attr.blocks > 0 {
                fs.orphans().unlink_into(dir, &entry.name, file)
            } else {
                fs.names().unlink(dir, &entry.name)
            };
            if removed != Err(Errno::NOTEMPTY) {
                removed?;
            }
            fs.forget(file);
        }
        Ok(())
    }

    /// Opens a directory if a spare is just what would be made there.
    pub(super) fn fit(&self, fs: &BackingFs, dir: FileId) -> Option<OwnedFd> {
        fs.fds.open_dir(dir).ok().filter(|fd| inherited_flags(fd) == Ok(Some(self.flags)))
    }

    /// The spare that is to be named next.
    pub(super) fn next(&self, kind: Kind) -> Option<Spare> {
        self.stocks[kind as usize].spares.front().copied()
    }

    /// Takes the next one out of stock, since it has a name now.
    pub(super) fn used(&mut self, kind: Kind) {
        self.stocks[kind as usize].spares.pop_front();
    }

    /// Has the stock just come down to half of its last fill? That is the time to order more.
    pub(super) fn is_half_used(&self, kind: Kind) -> bool {
        self.stocks[kind as usize].against_reorder_point().is_eq()
    }

    /// The spares that are to be made, unless there are enough.
    pub(super) fn order(&mut self, kind: Kind) -> Option<Order> {
        let stock = &mut self.stocks[kind as usize];
        if stock.against_reorder_point().is_gt() {
            return None;
        }
        stock.last_fill = (2 * stock.last_fill).clamp(FILL_MIN, FILL_MAX);
        let numbers = self.made + 1..=self.made + stock.last_fill;
        self.made = *numbers.end();
        Some(Order { dir: Arc::clone(&self.fd), kind, numbers })
    }

    /// Puts spares in stock that the journal has.
    pub(super) fn add(&mut self, kind: Kind, spares: Vec<Spare>) {
        self.stocks[kind as usize].spares.extend(spares);
    }

    /// Gives a spare its attributes and then its name in `dir`, so that nobody sees it, and no crash leaves
    /// it, with root as its owner.
    ///
    /// # Errors
    /// As renameat2 with `RENAME_NOREPLACE`.
    pub(super) fn name(&self, spare: &OwnedFd, attr: &SetAttr, dir: &OwnedFd, named: &Named) -> Result<()> {
        set_attr_of(spare, attr)?;
        let name = component(&named.name)?;
        rustix::fs::renameat_with(&self.fd, named.spare.to_string(), dir, &name, RenameFlags::NOREPLACE)
    }

    /// Is that file still a spare? If not, its name has reached the journal, and others may
    /// have changed it since.
    pub(super) fn has(&self, fs: &BackingFs, spare: Spare) -> Result<bool> {
        match fs.names().lookup(self.dir, spare.number.to_string().as_bytes()) {
            Err(Errno::NOENT) => Ok(false),
            found => Ok(found?.file == Some(spare.file.into())),
        }
    }
}

/// The inode flags that a directory passes on. `None` when it may pass on more: its group, an ACL or a label.
fn inherited_flags(dir: &OwnedFd) -> Result<Option<IFlags>> {
    let has_xattrs = !names_of(dir, true)?.is_empty();
    if has_xattrs || Mode::from_raw_mode(rustix::fs::fstat(dir)?.st_mode).contains(Mode::SGID) {
        return Ok(None);
    }
    Ok(Some(rustix::fs::ioctl_getflags(dir)?.difference(NOT_INHERITED)))
}
