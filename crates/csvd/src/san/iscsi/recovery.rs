//! The `recovery_tmo` of iSCSI sessions: how long I/O waits for a new connection before it fails.
//!
//! multipathd normally writes its `fast_io_fail_tmo` there whenever it loads a map, which it may do just as a connection is
//! ended. The package's multipath configuration turns that off for iSCSI, and csvd owns the value instead: the normal time for
//! every session with a multipath path, and 0 while a dead connection is replaced. The value applies to all LUNs of a session,
//! so it is never shortened when one of them is not a volume's.

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};

const SESSIONS: &str = "/sys/class/iscsi_session";
const RECOVERY: &str = "recovery_tmo";
/// SCSI device types that hold no data: array controller, enclosure, none.
const NO_DATA: [&str; 3] = ["12", "13", "31"];

/// See the module.
#[derive(Debug)]
pub(super) struct Recovery {
    sessions: PathBuf,
    /// The previous values of the sessions whose time is shortened.
    previous: BTreeMap<PathBuf, String>,
}

impl Default for Recovery {
    fn default() -> Recovery {
        Recovery { sessions: SESSIONS.into(), previous: BTreeMap::new() }
    }
}

impl Recovery {
    /// Makes the I/O of a session fail as soon as its connection ends, if `is_volume` holds for all its disks.
    pub(super) fn shorten(&mut self, session: u32, is_volume: impl Fn(&str) -> bool) {
        let session = self.sessions.join(format!("session{session}"));
        let is_ours = |lun: &PathBuf| {
            let is_volume = |disk: &PathBuf| is_volume(&name_of(disk));
            entries(&lun.join("block")).iter().any(is_volume) || NO_DATA.contains(&&*read(&lun.join("type")))
        };
        if !luns(&session).iter().all(is_ours) {
            tracing::info!(session = %session.display(), "{RECOVERY} was not reduced because other LUNs share the session");
            return;
        }
        let previous = read(&session.join(RECOVERY));
        if write(&session, "0") {
            self.previous.entry(session).or_insert(previous);
        }
    }

    /// Gives the sessions that are logged in their normal time: `multipath_s` to those with a multipath path, if it is set,
    /// and to others what they had before it was shortened.
    pub(super) fn restore(&mut self, multipath_s: Option<u64>) {
        self.previous.retain(|session, _| session.exists());
        for session in entries(&self.sessions) {
            if read(&session.join("state")) != "LOGGED_IN" {
                continue;
            }
            let normal = multipath_s.filter(|_| has_multipath_path(&session)).map(|time| time.to_string());
            let Some(normal) = normal.or_else(|| self.previous.get(&session).cloned()) else { continue };
            if read(&session.join(RECOVERY)) == normal || write(&session, &normal) {
                self.previous.remove(&session);
            }
        }
    }
}

fn write(session: &Path, value: &str) -> bool {
    fs::write(session.join(RECOVERY), value)
        .inspect_err(|error| tracing::warn!(%error, session = %session.display(), "cannot set {RECOVERY}"))
        .is_ok()
}

/// The directories of a session's LUNs, such as `device/target3:0:0/3:0:0:1`.
fn luns(session: &Path) -> Vec<PathBuf> {
    let targets =
        entries(&session.join("device")).into_iter().filter(|dir| name_of(dir).starts_with("target"));
    targets.flat_map(|target| entries(&target)).filter(|dir| name_of(dir).contains(':')).collect()
}

fn has_multipath_path(session: &Path) -> bool {
    let disks = luns(session).into_iter().flat_map(|lun| entries(&lun.join("block")));
    let mut holders = disks.flat_map(|disk| entries(&disk.join("holders")));
    holders.any(|holder| read(&holder.join("dm/uuid")).starts_with("mpath-"))
}

fn entries(dir: &Path) -> Vec<PathBuf> {
    fs::read_dir(dir).into_iter().flatten().flatten().map(|entry| entry.path()).collect()
}

fn name_of(path: &Path) -> String {
    path.file_name().unwrap_or_default().to_string_lossy().into_owned()
}

fn read(file: &Path) -> String {
    fs::read_to_string(file).unwrap_or_default().trim().to_owned()
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Session 1 with the disk `sda` and an array controller, as sysfs shows it.
    struct Sysfs(tempfile::TempDir);

    impl Sysfs {
        fn new() -> (Sysfs, Recovery) {
            let sysfs = Sysfs(tempfile::tempdir().unwrap());
            sysfs.set("state", "LOGGED_IN\n");
            sysfs.set(RECOVERY, "120\n");
            sysfs.set("device/target3:0:0/uevent", "");
            sysfs.set("device/target3:0:0/3:0:0:0/type", "12\n");
            sysfs.set("device/target3:0:0/3:0:0:1/block/sda/dev", "8:0\n");
            let recovery = Recovery { sessions: sysfs.0.path().to_owned(), ..Recovery::default() };
            (sysfs, recovery)
        }

        fn file(&self, name: &str) -> PathBuf {
            self.0.path().join("session1").join(name)
        }

        fn set(&self, name: &str, text: &str) {
            fs::create_dir_all(self.file(name).parent().unwrap()).unwrap();
            fs::write(self.file(name), text).unwrap();
        }

        fn time(&self) -> String {
            read(&self.file(RECOVERY))
        }
    }

    #[test]
    fn the_time_is_short_until_the_session_is_logged_in_again() {
        let (sysfs, mut recovery) = Sysfs::new();
        recovery.restore(Some(5));
        assert_eq!(sysfs.time(), "120", "multipath does not have the disk");
        recovery.shorten(1, |disk| disk == "sda");
        recovery.shorten(1, |disk| disk == "sda");
        sysfs.set("state", "FREE\n");
        recovery.restore(Some(5));
        assert_eq!(sysfs.time(), "0");
        sysfs.set("state", "LOGGED_IN\n");
        recovery.restore(Some(5));
        assert_eq!(sysfs.time(), "120");
    }

    #[test]
    fn a_session_with_a_foreign_lun_is_not_shortened() {
        let (sysfs, mut recovery) = Sysfs::new();
        sysfs.set("device/target3:0:0/3:0:0:2/block/sdb/dev", "8:16\n");
        recovery.shorten(1, |disk| disk == "sda");
        assert_eq!(sysfs.time(), "120");
    }

    #[test]
    fn what_a_killed_csvd_left_is_repaired() {
        let (sysfs, mut recovery) = Sysfs::new();
        sysfs.set("device/target3:0:0/3:0:0:1/block/sda/holders/dm-0/dm/uuid", "mpath-3600\n");
        sysfs.set(RECOVERY, "0\n");
        recovery.restore(None);
        assert_eq!(sysfs.time(), "0", "multipathd owns the value");
        recovery.restore(Some(5));
        assert_eq!(sysfs.time(), "5");
    }
}
