//! Reads and writes files as root in directories of other users.
//!
//! Such a user can create a link there at any moment. So each directory on the path is opened from the previous one, and only links that
//! root has created are followed. A new file is created under an unused name, and then renamed.

use rustix::fs::{AtFlags, FileType, Mode, OFlags, fstat, mkdirat, openat, readlinkat, renameat, unlinkat};
use rustix::io::Errno;
use std::ffi::{OsStr, OsString};
use std::fs::File;
use std::io::{Error, ErrorKind, Result};
use std::os::fd::OwnedFd;
use std::os::unix::ffi::OsStrExt;
use std::path::{Component, Path};

/// As many links as the kernel follows (path_resolution(7)).
const LINKS_MAX: u32 = 40;
const FOLLOW: OFlags = OFlags::PATH.union(OFlags::NOFOLLOW).union(OFlags::CLOEXEC);

/// A directory and the name of a file in it.
pub(super) struct Place {
    dir: OwnedFd,
    name: OsString,
}

impl Place {
    /// The file need not exist. `make` creates missing directories. Fails with `PermissionDenied` at a link that root has not created.
    pub(super) fn find(path: &Path, make: bool) -> Result<Place> {
        let name = path.file_name().ok_or(ErrorKind::InvalidInput)?.to_owned();
        let parent = path.parent().ok_or(ErrorKind::InvalidInput)?;
        Ok(Place { dir: walk(parent, make)?, name })
    }

    /// Opens the file for reading. Never blocks, even for a pipe.
    pub(super) fn open(&self) -> Result<File> {
        let flags = OFlags::RDONLY | OFlags::NOFOLLOW | OFlags::NONBLOCK | OFlags::CLOEXEC;
        match openat(&self.dir, &*self.name, flags, Mode::empty()) {
            Err(Errno::LOOP) => Place::find(&self.target()?, false)?.open_plain(flags),
            other => Ok(other?.into()),
        }
    }

    fn open_plain(&self, flags: OFlags) -> Result<File> {
        Ok(openat(&self.dir, &*self.name, flags, Mode::empty())?.into())
    }

    /// The target of the link at this place.
    fn target(&self) -> Result<std::path::PathBuf> {
        let link = openat(&self.dir, &*self.name, FOLLOW, Mode::empty())?;
        let target = trusted_link(&link, &self.name)?;
        if target.is_absolute() {
            return Ok(target);
        }
        let here =
            std::fs::read_link(format!("/proc/self/fd/{}", std::os::fd::AsRawFd::as_raw_fd(&self.dir)))?;
        Ok(here.join(target))
    }

    /// Replaces the file with one that `write` fills under another name. After an error the old one remains.
    pub(super) fn replace(&self, write: impl FnOnce(&mut File) -> Result<()>) -> Result<()> {
        let mut new = self.name.clone();
        new.push(".csv-new");
        // A remnant of an interrupted attempt, or another user's file, must not be written to.
        match unlinkat(&self.dir, &*new, AtFlags::empty()) {
            Ok(()) | Err(Errno::NOENT) => {}
            Err(error) => return Err(error.into()),
        }
        let flags = OFlags::WRONLY | OFlags::CREATE | OFlags::EXCL | OFlags::NOFOLLOW | OFlags::CLOEXEC;
        let mut file = File::from(openat(&self.dir, &*new, flags, Mode::RUSR | Mode::WUSR)?);
        let written = write(&mut file).and_then(|()| file.sync_all());
        let placed = written.and_then(|()| Ok(renameat(&self.dir, &*new, &self.dir, &*self.name)?));
        if placed.is_err() {
            // The first error counts.
            let _ = unlinkat(&self.dir, &*new, AtFlags::empty());
        }
        placed
    }
}

/// The target of a link, if root has created it.
fn trusted_link(link: &OwnedFd, name: &OsStr) -> Result<std::path::PathBuf> {
    let uid = fstat(link)?.st_uid;
    if uid != 0 {
        let text = format!("{} is a link created by user {uid} and is not followed", name.display());
        return Err(Error::new(ErrorKind::PermissionDenied, text));
    }
    let target = readlinkat(link, "", Vec::new())?;
    Ok(OsStr::from_bytes(target.as_bytes()).into())
}

fn walk(path: &Path, make: bool) -> Result<OwnedFd> {
    let root = || openat(rustix::fs::CWD, "/", OFlags::PATH | OFlags::CLOEXEC, Mode::empty());
    let mut at = root()?;
    let mut links = 0;
    // The remaining components, in reverse order.
    let mut steps: Vec<OsString> = Vec::new();
    let push = |steps: &mut Vec<OsString>, path: &Path| {
        steps.extend(path.components().rev().map(|step| step.as_os_str().to_owned()));
    };
    push(&mut steps, path);
    while let Some(step) = steps.pop() {
        if Path::new(&step).components().next() == Some(Component::RootDir) {
            at = root()?;
            continue;
        }
        let next = match openat(&at, &*step, FOLLOW, Mode::empty()) {
            Err(Errno::NOENT) if make => {
                match mkdirat(&at, &*step, Mode::from_raw_mode(0o755)) {
                    Ok(()) | Err(Errno::EXIST) => {}
                    Err(error) => return Err(error.into()),
                }
                openat(&at, &*step, FOLLOW, Mode::empty())?
            }
            other => other?,
        };
        let found = FileType::from_raw_mode(fstat(&next)?.st_mode);
        if found == FileType::Directory {
            at = next;
        } else if found != FileType::Symlink {
            return Err(Errno::NOTDIR.into());
        } else if links == LINKS_MAX {
            return Err(Errno::LOOP.into());
        } else {
            links += 1;
            push(&mut steps, &trusted_link(&next, &step)?);
        }
    }
    Ok(at)
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::fs;
    use std::io::{Read, Write};
    use std::os::unix::fs::{lchown, symlink};

    const USER: u32 = 1234;

    /// A link as a user would make it. `None`: only root can.
    fn users_link(target: &Path, link: &Path) {
        symlink(target, link).unwrap();
        lchown(link, Some(USER), Some(USER)).unwrap();
    }

    fn read(path: &Path) -> Result<String> {
        let mut text = String::new();
        Place::find(path, false)?.open()?.read_to_string(&mut text)?;
        Ok(text)
    }

    fn write(path: &Path, text: &str) -> Result<()> {
        Place::find(path, true)?.replace(|file| file.write_all(text.as_bytes()))
    }

    #[test]
    fn links_of_root_are_followed_and_those_of_users_are_not() {
        csv_test_support::unless_privileged();
        let dir = tempfile::tempdir().unwrap();
        let at = |name: &str| dir.path().join(name);
        fs::create_dir(at("real")).unwrap();
        write(&at("real/secret"), "secret").unwrap();
        symlink("real", at("by-root")).unwrap();
        symlink(at("real/secret"), at("file-by-root")).unwrap();
        symlink("real/secret", at("near-by-root")).unwrap();
        for name in ["by-root/secret", "file-by-root", "near-by-root", "by-root/../real/secret"] {
            assert_eq!(read(&at(name)).unwrap(), "secret", "{name}");
        }
        users_link(&at("real"), &at("by-user"));
        users_link(&at("real/secret"), &at("file-by-user"));
        for name in ["by-user/secret", "file-by-user"] {
            assert_eq!(read(&at(name)).unwrap_err().kind(), ErrorKind::PermissionDenied, "{name}");
        }
        assert_eq!(write(&at("by-user/secret"), "x").unwrap_err().kind(), ErrorKind::PermissionDenied);
        symlink("loop", at("loop")).unwrap();
        assert!(read(&at("loop/file")).is_err());
    }

    #[test]
    fn a_link_beside_a_file_is_not_written_through() {
        let dir = tempfile::tempdir().unwrap();
        let at = |name: &str| dir.path().join(name);
        fs::write(at("shadow"), "root's").unwrap();
        // The name under which the file is written first is known to everybody.
        symlink(at("shadow"), at("app.conf.csv-new")).unwrap();
        symlink(at("shadow"), at("app.conf")).unwrap();
        write(&at("app.conf"), "the user's").unwrap();
        assert_eq!(fs::read_to_string(at("shadow")).unwrap(), "root's");
        assert!(fs::symlink_metadata(at("app.conf")).unwrap().is_file());
        assert_eq!(fs::read_dir(dir.path()).unwrap().count(), 2);
        write(&at("new/deep/app.conf"), "made").unwrap();
        assert_eq!(read(&at("new/deep/app.conf")).unwrap(), "made");
    }
}
