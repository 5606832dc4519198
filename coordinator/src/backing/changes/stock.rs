//! The spare files and directories of a node's delegations, in `/.csvfs/changes/NODE.CLASS`.
//!
//! A spare is committed before the node gives it a name, so its ID survives a replay. There is one directory for each class, that is for
//! each combination of what directories pass on, and so the file system itself does the inheriting. Its file `credit` holds the space
//! for the changes that the node has acknowledged.

use super::super::spares::NOT_INHERITED;
use super::super::xattr::read_growing;
use super::super::{BackingFs, Result, component, id_in};
use super::ChangeLogs;
use csv_lun::sys::InheritedOptions;
use csv_proto::Spare;
use csv_proto::change_log::CREDIT_BYTES;
use csv_types::{FileId, NodeId};
use rustix::fs::{AtFlags, FallocateFlags, Gid, IFlags, Mode, XattrFlags};
use rustix::io::Errno;
use std::os::fd::OwnedFd;

const CREDIT_NAME: &[u8] = b"credit";
/// Credit is released in steps, because a concurrent writer may take one.
const CREDIT_STEP_BYTES: u64 = 1 << 20;
const INHERITED_XATTRS: [&str; 2] = ["system.posix_acl_default", "security.selinux"];
/// With one of these, a change can fail or must be synchronous, or names are compared in another way. The numbers are `FS_ENCRYPT_FL`
/// and `FS_CASEFOLD_FL`.
const SPECIAL_FLAGS: IFlags = IFlags::IMMUTABLE
    .union(IFlags::APPEND)
    .union(IFlags::SYNC)
    .union(IFlags::DIRSYNC)
    .union(IFlags::from_bits_retain(0x800 | 0x4000_0000));

/// What a directory passes on to new files.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Inheritance {
    group: Option<u32>,
    flags: IFlags,
    options: InheritedOptions,
    /// The values of [`INHERITED_XATTRS`].
    xattrs: [Option<Vec<u8>>; 2],
}

impl Inheritance {
    /// `None` for a directory with [`SPECIAL_FLAGS`].
    pub(super) fn of(dir: &OwnedFd) -> Result<Option<Inheritance>> {
        let (stat, flags) =
            (rustix::fs::fstat(dir)?, rustix::fs::ioctl_getflags(dir)?.difference(NOT_INHERITED));
        let [acl, label] =
            INHERITED_XATTRS.map(|name| match read_growing(|buf| rustix::fs::fgetxattr(dir, name, buf)) {
                Err(Errno::NODATA | Errno::OPNOTSUPP) => Ok(None),
                value => value.map(Some),
            });
        let group = Mode::from_raw_mode(stat.st_mode).contains(Mode::SGID).then_some(stat.st_gid);
        let found = Inheritance { group, flags, options: InheritedOptions::of(dir)?, xattrs: [acl?, label?] };
        Ok((!flags.intersects(SPECIAL_FLAGS)).then_some(found))
    }

    pub(crate) fn has_default_acl(&self) -> bool {
        self.xattrs[0].is_some()
    }

    /// Fails with EOPNOTSUPP if the directory cannot be made to pass on exactly this.
    fn give_to(&self, dir: &OwnedFd) -> Result<()> {
        let before = Inheritance::of(dir)?.ok_or(Errno::OPNOTSUPP)?;
        if before.flags != self.flags {
            rustix::fs::ioctl_setflags(dir, self.flags)?;
        }
        if before.options != self.options {
            self.options.set(dir)?;
        }
        rustix::fs::fchown(dir, None, self.group.map(Gid::from_raw))?;
        rustix::fs::fchmod(dir, Mode::RWXU | self.group.map_or(Mode::empty(), |_| Mode::SGID))?;
        for ((name, wanted), present) in INHERITED_XATTRS.iter().zip(&self.xattrs).zip(&before.xattrs) {
            match wanted {
                _ if wanted == present => {}
                Some(value) => rustix::fs::fsetxattr(dir, *name, value, XattrFlags::empty())?,
                None => rustix::fs::fremovexattr(dir, *name)?,
            }
        }
        if Inheritance::of(dir)?.as_ref() == Some(self) { Ok(()) } else { Err(Errno::OPNOTSUPP) }
    }
}

/// The directory of one class.
#[derive(Debug)]
pub(crate) struct Stock {
    pub(crate) dir: FileId,
    last_number: u64,
}

impl Stock {
    /// The caller commits. With a default ACL, their modes show which permissions that leaves.
    pub(crate) fn make(&mut self, fs: &BackingFs, directories: bool, count: u32) -> Result<Vec<Spare>> {
        let (dir, all) = (fs.fds.open_dir(self.dir)?, Mode::from_raw_mode(0o777));
        let one = |_| {
            self.last_number += 1;
            let name = component(self.last_number.to_string().as_bytes())?;
            let attr = if directories {
                rustix::fs::mkdirat(&dir, &name, all)?;
                fs.xattrs().dir_attr(fs.fds.id_at(&dir, &name)?)?
            } else {
                let (file, fd) = fs.names().create_at(&dir, &name, all)?;
                fs.attr_of(&fd, file)?.with_xattrs(&super::super::xattr::names_of(&fd, true)?)
            };
            Ok(Spare { number: self.last_number, attr: Some(attr) })
        };
        (0..count).map(one).collect()
    }
}

fn class_name(node: NodeId, class: u32) -> Vec<u8> {
    format!("{}.{class}", node.0).into_bytes()
}

impl ChangeLogs<'_> {
    /// Creates the directory of a class, with its credit.
    pub(crate) fn new_stock(self, node: NodeId, class: u32, inheritance: &Inheritance) -> Result<Stock> {
        let dir =
            self.fs.internal_subdir(self.directory()?.ok_or(Errno::NOENT)?, &class_name(node, class))?;
        inheritance.give_to(&self.fs.fds.open_dir(dir)?)?;
        let credit = id_in(self.fs.names().create(dir, CREDIT_NAME, 0o600, 0)?.0.file)?;
        rustix::fs::fallocate(self.fs.fds.data_fd(credit)?, FallocateFlags::empty(), 0, CREDIT_BYTES)?;
        Ok(Stock { dir, last_number: 0 })
    }

    pub(super) fn open_stock(self, node: NodeId, class: u32) -> Result<OwnedFd> {
        let found =
            self.fs.names().lookup(self.directory()?.ok_or(Errno::NOENT)?, &class_name(node, class))?;
        self.fs.fds.open_dir(id_in(found.file)?)
    }

    fn stocks(self, node: NodeId) -> Result<Vec<(FileId, bytes::Bytes, FileId)>> {
        let Some(parent) = self.directory()? else { return Ok(Vec::new()) };
        let prefix = format!("{}.", node.0);
        let names = self.entries(parent)?.into_iter().map(|entry| entry.name);
        let own = names.filter(|name| name.starts_with(prefix.as_bytes()));
        own.map(|name| Ok((parent, name.clone(), id_in(self.fs.names().lookup(parent, &name)?.file)?)))
            .collect()
    }

    /// Frees a part of each credit of the node. Returns false if none is left.
    pub(super) fn release_credit(self, node: NodeId) -> Result<bool> {
        let mut has_released = false;
        for (.., dir) in self.stocks(node)? {
            if let Some(credit) = self.fs.names().existing(dir, CREDIT_NAME)?.filter(|attr| attr.size > 0) {
                let fd = self.fs.fds.data_fd(id_in(credit.file)?)?;
                rustix::fs::ftruncate(fd, credit.size.saturating_sub(CREDIT_STEP_BYTES))?;
                has_released = true;
            }
        }
        // ext4 reuses blocks only after a commit.
        self.fs.commit().map(|()| has_released)
    }

    /// Removes the node's spares and credits. Its log must be closed. No name rests on this, so it counts as no change of names.
    pub(crate) fn sweep(self, node: NodeId) -> Result<()> {
        for (parent, name, dir) in self.stocks(node)? {
            let fd = self.fs.fds.open_dir(dir)?;
            for entry in self.entries(dir)? {
                let (name, is_dir) = (component(&entry.name)?, entry.kind == u32::from(libc::DT_DIR));
                let file = self.fs.fds.id_at(&fd, &name)?;
                // That frees the credit at once, which an unlink leaves to the background.
                if entry.name == CREDIT_NAME {
                    rustix::fs::ftruncate(self.fs.fds.data_fd(file)?, 0)?;
                }
                rustix::fs::unlinkat(&fd, &name, if is_dir { AtFlags::REMOVEDIR } else { AtFlags::empty() })?;
                self.fs.forget(file);
            }
            rustix::fs::unlinkat(self.fs.fds.open_dir(parent)?, &component(&name)?, AtFlags::REMOVEDIR)?;
        }
        Ok(())
    }
}
