//! The two copies of a TPM's state: swtpm's working copy on this node, and the state file on a volume.

use csv_resource_api::if_exists;
use rustix::fs::{Mode, OFlags};
use std::fs::{self, File, Permissions};
use std::io::{self, ErrorKind, Read, Write};
use std::os::unix::fs::{OpenOptionsExt, PermissionsExt};
use std::path::{Path, PathBuf};
use uuid::Uuid;

/// All permanent state of a TPM 2.0. swtpm replaces it with a rename, so a reader always gets a complete version.
const PERMANENT: &str = "tpm2/tpm2-00.permall";
/// Several times the memory of swtpm's TPM.
const STATE_BYTES_MAX: u64 = 4 << 20;
/// Between the name of a state file and the ID of an unfinished write.
const PART: &str = ".part-";

fn suffixed(path: &Path, suffix: &str) -> PathBuf {
    let mut path = path.to_owned();
    path.as_mut_os_string().push(suffix);
    path
}

/// `None` if the file is missing or empty. Links are not followed, because swtpm's user owns the directory of the working copy.
fn read(path: &Path) -> Result<Option<Vec<u8>>, String> {
    let read = || {
        let flags = OFlags::RDONLY | OFlags::NOFOLLOW | OFlags::NONBLOCK | OFlags::CLOEXEC;
        let mut file = File::from(rustix::fs::open(path, flags, Mode::empty())?).take(STATE_BYTES_MAX);
        let mut state = Vec::new();
        file.read_to_end(&mut state)?;
        if file.limit() == 0 { Err(ErrorKind::FileTooLarge.into()) } else { Ok(state) }
    };
    let state = if_exists(read())
        .map_err(|error| format!("cannot read the TPM state {}: {error}", path.display()))?;
    Ok(state.filter(|state| !state.is_empty()))
}

fn create(path: &Path, state: &[u8]) -> io::Result<()> {
    let mut file = File::options().write(true).create_new(true).mode(0o600).open(path)?;
    file.write_all(state)?;
    file.sync_all()
}

fn cannot_write(path: &Path, error: &io::Error) -> String {
    format!("cannot write the TPM state {}: {error}", path.display())
}

/// libvirt's directory for the TPM of one guest.
#[derive(Debug, Clone)]
pub(super) struct WorkingCopy(pub(super) PathBuf);

impl WorkingCopy {
    pub(super) fn read(&self) -> Result<Option<Vec<u8>>, String> {
        read(&self.0.join(PERMANENT))
    }

    /// For a guest that runs with a TPM.
    pub(super) fn require(&self) -> Result<Vec<u8>, String> {
        self.read()?.ok_or_else(|| {
            let path = self.0.join(PERMANENT);
            format!(
                "the guest has a TPM, but its state is not in {}; check swtpm's --tpmstate argument",
                path.display()
            )
        })
    }

    pub(super) fn remove(&self) -> Result<(), String> {
        let removed = if_exists(fs::remove_dir_all(&self.0));
        removed
            .map(drop)
            .map_err(|error| format!("cannot remove the TPM state {}: {error}", self.0.display()))
    }

    /// Removes what an earlier run has left. State that differs from `stored` is kept, at the returned path.
    pub(super) fn clear(&self, stored: Option<&[u8]>) -> Result<Option<PathBuf>, String> {
        let differs = self.read()?.is_some_and(|state| Some(&*state) != stored);
        let aside = differs.then(|| suffixed(&self.0, ".previous"));
        if let Some(aside) = &aside {
            fs::rename(self.0.join(PERMANENT), aside).map_err(|error| cannot_write(aside, &error))?;
        }
        self.remove().map(|()| aside)
    }

    /// libvirt sets the owner and the security label when it starts swtpm.
    pub(super) fn create(&self, state: &[u8]) -> Result<(), String> {
        let path = self.0.join(PERMANENT);
        let missing: Vec<&Path> = path.ancestors().skip(1).take_while(|dir| !dir.exists()).collect();
        let directories = missing.iter().rev().try_for_each(|dir| {
            fs::create_dir_all(dir)?;
            fs::set_permissions(dir, Permissions::from_mode(0o711))
        });
        directories.and_then(|()| create(&path, state)).map_err(|error| cannot_write(&path, &error))
    }
}

/// The state file. Every method blocks while its volume is paused.
#[derive(Debug)]
pub(super) struct StateFile(PathBuf);

impl StateFile {
    pub(super) fn at(path: &Path) -> Result<StateFile, String> {
        let real = if_exists(path.canonicalize())
            .map_err(|error| format!("cannot access the TPM state {}: {error}", path.display()))?;
        Ok(StateFile(real.unwrap_or_else(|| path.to_owned())))
    }

    fn directory(&self) -> &Path {
        self.0.parent().unwrap_or(&self.0)
    }

    pub(super) fn read(&self) -> Result<Option<Vec<u8>>, String> {
        read(&self.0)
    }

    /// Removes unfinished writes, so that a delayed rename by the guest's previous node fails.
    pub(super) fn revoke_writes(&self) -> Result<(), String> {
        let prefix = suffixed(&self.0, PART);
        let revoke = || {
            for entry in fs::read_dir(self.directory())? {
                let path = entry?.path();
                let id =
                    path.as_os_str().as_encoded_bytes().strip_prefix(prefix.as_os_str().as_encoded_bytes());
                if id.is_some_and(|id| Uuid::try_parse_ascii(id).is_ok()) {
                    if_exists(fs::remove_file(path))?;
                }
            }
            Ok(())
        };
        revoke().map_err(|error| cannot_write(&self.0, &error))
    }

    /// Replaces the state atomically and durably, if the write `is_wanted` after any wait for the volume.
    pub(super) fn write(&self, state: &[u8], is_wanted: impl Fn() -> bool) -> Result<(), String> {
        let part = suffixed(&self.0, &format!("{PART}{}", Uuid::new_v4().simple()));
        let write = || {
            create(&part, state)?;
            if !is_wanted() {
                return Err(io::Error::other("the guest has left this node"));
            }
            fs::rename(&part, &self.0)?;
            File::open(self.directory())?.sync_all()
        };
        write().map_err(|error| {
            // The next `revoke_writes` retries this.
            let _ = fs::remove_file(&part);
            cannot_write(&self.0, &error)
        })
    }

    /// Stores state that may be of another TPM. Different contents are kept, at the returned path.
    pub(super) fn replace(&self, state: &[u8]) -> Result<Option<PathBuf>, String> {
        let mut aside = None;
        if let Some(old) = self.read()?.filter(|old| old != state) {
            let path =
                aside.insert(suffixed(&self.0, &format!(".replaced-{:08x}", Uuid::new_v4().as_fields().0)));
            create(path, &old).map_err(|error| cannot_write(path, &error))?;
        }
        self.write(state, || true).map(|()| aside)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_delayed_write_does_not_replace_the_state() {
        let dir = tempfile::tempdir().unwrap();
        let file = StateFile::at(&dir.path().join("a.tpm")).unwrap();
        file.write(b"current", || true).unwrap();
        file.write(b"stale", || false).unwrap_err();
        file.write(b"stale", || file.revoke_writes().is_ok()).unwrap_err();
        assert_eq!(file.read().unwrap().unwrap(), b"current");
        assert_eq!(fs::metadata(&file.0).unwrap().permissions().mode() & 0o777, 0o600);
        assert_eq!(fs::read_dir(dir.path()).unwrap().count(), 1);
    }
}
