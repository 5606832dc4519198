//! The owner, mode, ACLs and extended attributes that a copy of a file keeps, and the protection that its directories give it.

use csv_ondisk::stream::{is_privileged, is_sent_xattr};
use rustix::fs::XattrFlags;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io;
use std::os::unix::fs::{DirBuilderExt, MetadataExt, PermissionsExt};
use std::path::Path;

const XATTR_BYTES_MAX: usize = 64 << 10;
const ACL: &str = "system.posix_acl_access";
/// The mode bit with which an owner allows a file that is not world-readable to be a backing file.
pub const BACKING_BIT: u32 = 0o1000;

/// Those of a file or directory.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Attributes {
    /// The permission bits.
    pub mode: u32,
    /// The user and the group.
    pub owner: (u32, u32),
    /// The values are hexadecimal.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub xattrs: BTreeMap<String, String>,
}

/// The extended attributes that belong to the copies of a file, ordered by name.
///
/// # Errors
/// They cannot be read.
pub fn xattrs_of(file: &File) -> io::Result<Vec<(Vec<u8>, Vec<u8>)>> {
    let mut buffer = vec![0; XATTR_BYTES_MAX];
    let len = rustix::fs::flistxattr(file, &mut buffer[..])?;
    let mut names = Vec::from_iter(
        buffer[..len].split(|byte| *byte == 0).filter(|name| is_sent_xattr(name)).map(Vec::from),
    );
    names.sort();
    let read = |name: Vec<u8>| {
        let len = rustix::fs::fgetxattr(file, &name[..], &mut buffer[..])?;
        Ok((name, buffer[..len].to_vec()))
    };
    names.into_iter().map(read).collect()
}

/// Keeps other users from a VM's regular file if everyone could use it. A group that was given more than everyone keeps that.
///
/// # Errors
/// The mode cannot be read or set.
pub fn make_private(file: impl std::os::fd::AsFd) -> io::Result<()> {
    let mode = rustix::fs::fstat(&file)?.st_mode;
    let (group, others) = (mode >> 3 & 0o7, mode & 0o7);
    if others == 0 || !rustix::fs::FileType::from_raw_mode(mode).is_file() {
        return Ok(());
    }
    let kept = if group & !others == 0 { 0o7700 } else { 0o7770 };
    Ok(rustix::fs::fchmod(file, rustix::fs::Mode::from_raw_mode(mode & kept))?)
}

impl Attributes {
    /// Those that a file has now.
    ///
    /// # Errors
    /// They cannot be read, or the name of an extended attribute is not UTF-8.
    pub fn of(file: &File) -> io::Result<Attributes> {
        let metadata = file.metadata()?;
        let entry = |(name, value)| {
            let name = String::from_utf8(name)
                .map_err(|_| io::Error::other("the name of an extended attribute is not UTF-8"))?;
            Ok((name, hex::encode(value)))
        };
        let xattrs = xattrs_of(file)?.into_iter().map(entry).collect::<io::Result<_>>()?;
        Ok(Attributes { mode: metadata.mode() & 0o7777, owner: (metadata.uid(), metadata.gid()), xattrs })
    }

    /// Those of the directories above `path` on its file system, nearest first.
    ///
    /// # Errors
    /// As [`Attributes::of`].
    pub fn above(path: &Path) -> io::Result<Vec<Attributes>> {
        let (mut all, mut device) = (Vec::new(), None);
        for directory in path.ancestors().skip(1) {
            let own = directory.metadata()?.dev();
            if *device.get_or_insert(own) != own {
                break;
            }
            all.push(Attributes::of(&File::open(directory)?)?);
        }
        Ok(all)
    }

    /// Replaces those of `file`, including an ACL that it has inherited.
    ///
    /// # Errors
    /// One cannot be set.
    pub fn apply(&self, file: &File) -> io::Result<()> {
        std::os::unix::fs::fchown(file, Some(self.owner.0), Some(self.owner.1))?;
        for (name, _) in xattrs_of(file)?.iter().filter(|(name, _)| name.starts_with(b"system.")) {
            rustix::fs::fremovexattr(file, &name[..])?;
        }
        for (name, value) in self.xattrs.iter().filter(|(name, _)| is_sent_xattr(name.as_bytes())) {
            rustix::fs::fsetxattr(
                file,
                name,
                &hex::decode(value).map_err(io::Error::other)?,
                XattrFlags::empty(),
            )?;
        }
        file.set_permissions(PermissionsExt::from_mode(self.mode & 0o7777))
    }

    /// Those for a copy at `path`. If the directories of the original, `earlier`, kept out users whom the copy's let in, only the owner
    /// has access.
    ///
    /// # Errors
    /// The directories cannot be read.
    pub fn for_copy_at(mut self, path: &Path, earlier: &[Attributes]) -> io::Result<Attributes> {
        let own = Attributes::above(path)?;
        if !earlier
            .iter()
            .filter_map(Attributes::barrier)
            .all(|barrier| own.iter().any(|dir| dir.barrier() == Some(barrier)))
        {
            self.mode &= 0o7700;
            self.xattrs.remove(ACL);
        }
        Ok(self)
    }

    /// True if those of a regular file could grant privileges.
    #[must_use]
    pub fn is_privileged(&self) -> bool {
        is_privileged(self.mode, self.xattrs.keys().map(String::as_bytes))
    }

    /// What decides who may enter a directory, unless everyone may.
    fn barrier(&self) -> Option<(u32, (u32, u32), Option<&String>)> {
        let acl = self.xattrs.get(ACL);
        (self.mode & 0o011 != 0o011 || acl.is_some()).then_some((self.mode & 0o011, self.owner, acl))
    }
}

/// Creates the missing directories above `path`. `like` has the attributes for each, nearest first.
///
/// # Errors
/// One cannot be created.
pub fn create_above(path: &Path, like: &[Attributes]) -> io::Result<()> {
    let Some(parent) = path.parent().filter(|parent| !parent.exists()) else { return Ok(()) };
    create_above(parent, like.get(1..).unwrap_or_default())?;
    match fs::DirBuilder::new().mode(if like.is_empty() { 0o755 } else { 0o700 }).create(parent) {
        Err(error) if error.kind() == io::ErrorKind::AlreadyExists => Ok(()),
        created => created.and_then(|()| like.first().map_or(Ok(()), |own| own.apply(&File::open(parent)?))),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_copy_is_never_more_readable_than_its_original() {
        let root = tempfile::tempdir().unwrap();
        let original = root.path().join("private/a");
        fs::DirBuilder::new().mode(0o700).create(root.path().join("private")).unwrap();
        fs::DirBuilder::new().mode(0o755).create(root.path().join("public")).unwrap();
        fs::set_permissions(root.path(), PermissionsExt::from_mode(0o755)).unwrap();
        File::create(&original).unwrap().set_permissions(PermissionsExt::from_mode(0o644)).unwrap();
        let (own, above) =
            (Attributes::of(&File::open(&original).unwrap()).unwrap(), Attributes::above(&original).unwrap());
        let modes = |path: &str| {
            let path = root.path().join(path);
            create_above(&path, &above).unwrap();
            let copy = File::create(&path).unwrap();
            own.clone().for_copy_at(&path, &above).unwrap().apply(&copy).unwrap();
            [path.parent().unwrap(), &path].map(|path| path.metadata().unwrap().mode() & 0o777)
        };
        assert_eq!([modes("new/a"), modes("public/a")], [[0o700, 0o644], [0o755, 0o600]]);
    }

    #[test]
    fn only_what_everyone_could_use_is_made_private() {
        let file = tempfile::tempfile().unwrap();
        for (before, after) in [(0o644, 0o600), (0o666, 0o600), (0o664, 0o660), (0o640, 0o640)] {
            file.set_permissions(PermissionsExt::from_mode(before)).unwrap();
            make_private(&file).unwrap();
            assert_eq!(file.metadata().unwrap().mode() & 0o7777, after, "{before:o}");
        }
    }
}
