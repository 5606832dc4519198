//! The target while it is being written: `.NAME.partial`, because volumes do not support `O_TMPFILE`.
//!
//! | The import ends by | The file is removed by |
//! | --- | --- |
//! | an error or a cancellation | `Drop` |
//! | a signal, even SIGKILL | a cleanup process that waits for this process to exit |
//! | a crash of the node | the next import to the same name, which finds the file unlocked |

use super::Location;
use anyhow::{Context, bail, ensure};
use rustix::fs::{AtFlags, FlockOperation, Mode, OFlags, RenameFlags};
use rustix::io::Errno;
use std::fs::File;
use std::os::fd::AsRawFd;
use std::os::unix::process::CommandExt;
use std::path::PathBuf;
use std::process::{Child, Command, Stdio};

/// `read` returns when this process exits, which closes the pipe.
const CLEANUP_SCRIPT: &str = r#"trap '' HUP INT TERM; read -r line; rm -f -- "$0""#;
const EXISTS: &str =
    "the target already exists and is never replaced; choose another name, or delete it first";
const BUSY: &str = "another command is writing the same target; wait for it, or choose another name";

pub(crate) fn partial_name(name: &str) -> String {
    format!(".{name}.partial")
}

#[derive(Debug)]
pub(super) struct Partial<'a> {
    target: &'a Location,
    name: String,
    file: File,
    cleanup: Option<Child>,
}

impl<'a> Partial<'a> {
    pub(super) fn create(target: &'a Location) -> anyhow::Result<Partial<'a>> {
        ensure!(
            !target.name.contains(char::is_control),
            "the target's name cannot contain control characters"
        );
        let name = partial_name(&target.name);
        let failed = || format!("cannot create {}", target.directory_path.join(&name).display());
        remove_abandoned(target, &name).with_context(failed)?;
        match rustix::fs::statat(&target.directory, &target.name, AtFlags::SYMLINK_NOFOLLOW) {
            Ok(_) => bail!(EXISTS),
            Err(Errno::NOENT) => {}
            Err(error) => return Err(error).with_context(failed),
        }
        let file = open_locked(target, &name, OFlags::CREATE | OFlags::EXCL).with_context(failed)?;
        let mut partial = Partial { target, name, file, cleanup: None };
        partial.cleanup = Some(partial.start_cleanup().context("cannot start /bin/sh")?);
        Ok(partial)
    }

    fn start_cleanup(&self) -> std::io::Result<Child> {
        Command::new("/bin/sh")
            .args(["-c", CLEANUP_SCRIPT, &self.name])
            .current_dir(format!("/proc/self/fd/{}", self.target.directory.as_raw_fd()))
            // Signals from a terminal or from timeout(1) go to the whole process group.
            .process_group(0)
            .stdin(Stdio::piped())
            // It prints nothing. This keeps the lock, so that it cannot remove the file of a later import.
            .stdout(self.file.try_clone()?)
            .stderr(Stdio::null())
            .spawn()
    }

    pub(super) fn file(&self) -> &File {
        &self.file
    }

    pub(super) fn path(&self) -> PathBuf {
        self.target.directory_path.join(&self.name)
    }

    /// Gives the file the target's name, durably.
    pub(super) fn publish(self) -> anyhow::Result<()> {
        let Location { directory, name, .. } = self.target;
        ensure!(
            has_name(&self.file, directory, &self.name)?,
            "{} was removed or replaced during the import; try again",
            self.path().display()
        );
        match rustix::fs::renameat_with(directory, &self.name, directory, name, RenameFlags::NOREPLACE) {
            Err(Errno::EXIST) => bail!(EXISTS),
            renamed => renamed.context("cannot rename the new image")?,
        }
        directory.sync_all().context("the new image is complete, but its name may not survive a crash")
    }
}

impl Drop for Partial<'_> {
    fn drop(&mut self) {
        if has_name(&self.file, &self.target.directory, &self.name) == Ok(true) {
            let _left_for_the_next_import =
                rustix::fs::unlinkat(&self.target.directory, &self.name, AtFlags::empty());
        }
        if let Some(cleanup) = &mut self.cleanup {
            let _already_exited = cleanup.kill().and_then(|()| cleanup.wait());
        }
    }
}

/// The file is never reused, because it could be a hard link to another one.
fn remove_abandoned(target: &Location, name: &str) -> anyhow::Result<()> {
    match open_locked(target, name, OFlags::empty()) {
        Ok(_locked) => Ok(rustix::fs::unlinkat(&target.directory, name, AtFlags::empty())?),
        Err(error) if error.downcast_ref() == Some(&Errno::NOENT) => Ok(()),
        Err(error) => Err(error),
    }
}

fn open_locked(target: &Location, name: &str, flags: OFlags) -> anyhow::Result<File> {
    let flags = flags | OFlags::RDWR | OFlags::NOFOLLOW | OFlags::CLOEXEC;
    let locked = rustix::fs::openat(&target.directory, name, flags, Mode::from(0o600))
        .and_then(|file| rustix::fs::flock(&file, FlockOperation::NonBlockingLockExclusive).map(|()| file));
    let file = match locked {
        Err(Errno::EXIST | Errno::WOULDBLOCK) => bail!(BUSY),
        other => File::from(other?),
    };
    // Another import may have removed it before it was locked.
    ensure!(has_name(&file, &target.directory, name)?, BUSY);
    Ok(file)
}

fn has_name(file: &File, directory: &File, name: &str) -> rustix::io::Result<bool> {
    match rustix::fs::statat(directory, name, AtFlags::SYMLINK_NOFOLLOW) {
        Err(Errno::NOENT) => Ok(false),
        named => Ok(named?.st_ino == rustix::fs::fstat(file)?.st_ino),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::io::Write;
    use std::path::Path;

    fn target(dir: &tempfile::TempDir) -> Location {
        Location::anywhere(Path::new("/none"), &dir.path().join("a.img")).unwrap()
    }

    #[test]
    fn an_abandoned_file_is_removed_and_one_in_use_is_not() {
        let dir = tempfile::tempdir().unwrap();
        let (target, other) = (target(&dir), dir.path().join("other"));
        std::fs::write(&other, "kept").unwrap();
        std::fs::hard_link(&other, dir.path().join(".a.img.partial")).unwrap();
        let partial = Partial::create(&target).unwrap();
        assert!(format!("{:#}", Partial::create(&target).unwrap_err()).contains(BUSY));
        partial.file().write_all(b"new").unwrap();
        partial.publish().unwrap();
        assert_eq!(
            [target.path(), other].map(|path| std::fs::read_to_string(path).unwrap()),
            ["new", "kept"]
        );
        assert_eq!(dir.path().read_dir().unwrap().count(), 2);
    }

    #[test]
    fn a_target_that_appears_meanwhile_is_not_replaced() {
        let dir = tempfile::tempdir().unwrap();
        let target = target(&dir);
        let partial = Partial::create(&target).unwrap();
        std::fs::write(target.path(), "first").unwrap();
        assert_eq!(partial.publish().unwrap_err().to_string(), EXISTS);
        assert_eq!(Partial::create(&target).unwrap_err().to_string(), EXISTS);
        assert_eq!(std::fs::read_to_string(target.path()).unwrap(), "first");
        assert_eq!(dir.path().read_dir().unwrap().count(), 1);
    }

    #[test]
    fn the_cleanup_process_removes_the_file_when_its_pipe_closes() {
        let dir = tempfile::tempdir().unwrap();
        let target = target(&dir);
        let mut partial = Partial::create(&target).unwrap();
        assert!(partial.path().exists());
        // `wait` closes the pipe, as the exit of this process would.
        assert!(partial.cleanup.take().unwrap().wait().unwrap().success());
        assert!(!partial.path().exists());
    }
}
