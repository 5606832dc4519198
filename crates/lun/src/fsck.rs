//! Checks and repairs an unmounted file system with e2fsprogs or xfsprogs.
//!
//! The caller keeps all nodes off the LUN. Outcomes are taken from exit codes; what the tools print goes to a file.

use crate::bare_mount::replay_log;
use crate::device::{Lun, LunOptions};
use crate::error::LunError;
use crate::features::{KernelTooOld, ToolTooOld};
use crate::format::{clear_mmp, ends_within, find_program};
use crate::probe::ext4_needs_recovery;
use csv_ondisk::FsKind;
use rustix::io::Errno;
use std::ffi::OsStr;
use std::fs::File;
use std::io::{self, Write as _};
use std::os::fd::AsRawFd as _;
use std::os::unix::fs::FileExt as _;
use std::path::Path;
use std::process::{Child, Command, ExitStatus, Stdio};
use std::time::Duration;

/// e2fsck(8): errors were left uncorrected.
const E2FSCK_UNCORRECTED: i32 = 4;
/// xfs_repair(8): with `-n`, corruption was detected.
const XFS_CORRUPT: i32 = 1;
/// xfs_repair(8): the log is dirty or unreadable, and the repair did not start.
const XFS_DIRTY_LOG: i32 = 2;
/// How often the [`Supervisor`] of a running tool is asked.
const SUPERVISE_EVERY: Duration = Duration::from_secs(2);

/// Keeps a tool from outlasting the exclusive use of the LUN.
pub trait Supervisor {
    /// The [repair lock](crate::repair_lock). Each tool inherits it as its standard input.
    fn lock(&self) -> &File;
    /// Why a running tool must be killed, if it must.
    fn reason_to_stop(&self) -> Option<String>;
}

impl std::fmt::Debug for dyn Supervisor + '_ {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("Supervisor")
    }
}

/// Why a tool did not do its work.
#[derive(Debug, thiserror::Error)]
pub enum FsckError {
    /// The LUN cannot be read.
    #[error(transparent)]
    Lun(#[from] LunError),
    /// The tool does not know a feature of the file system.
    #[error(transparent)]
    ToolTooOld(#[from] ToolTooOld),
    /// The kernel does not know one, and cannot replay the log. The log was kept.
    #[error(transparent)]
    KernelTooOld(#[from] KernelTooOld),
    /// The tool did not start.
    #[error("cannot run {program}: {error}; install e2fsprogs and xfsprogs")]
    Start {
        /// The tool.
        program: &'static str,
        /// From the kernel.
        error: io::Error,
    },
    /// The tool failed.
    #[error("{program} failed ({status})")]
    Failed {
        /// The tool.
        program: &'static str,
        /// How it exited.
        status: ExitStatus,
    },
    /// The log holds changes that the kernel cannot replay. It was kept.
    #[error("the file system journal contains changes that cannot be replayed ({0})")]
    LogNotReplayed(Errno),
    /// The mount that replays the log failed for a reason other than damage. The log was kept.
    #[error(
        "cannot mount the file system to replay its log ({0}); the log was kept. Check the kernel log, the paths to the \
         LUN and whether a program has the device open, then repeat"
    )]
    NotMounted(Errno),
    /// The tool was killed.
    #[error("{program} was stopped: {why}; run the repair again")]
    Stopped {
        /// The tool.
        program: &'static str,
        /// The reason.
        why: String,
    },
}

/// What became of the journal or log in a repair.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum LogFate {
    /// It was empty, or has been replayed.
    Kept,
    /// The kernel could not replay it, and the tool was allowed to discard it.
    Discarded,
}

/// The tools for one file system.
#[derive(Debug, Clone, Copy)]
pub struct Fsck<'a> {
    /// The LUN.
    pub device: &'a Path,
    /// Its file system.
    pub fs: FsKind,
    /// Receives each command line and its output.
    pub transcript: &'a File,
    /// Absent for a check, which takes no lock.
    pub supervisor: Option<&'a dyn Supervisor>,
}

/// Whether a mount that failed with `errno` justifies going on without the kernel's replay.
fn may_be_damage(fs: FsKind, errno: Errno) -> bool {
    match errno {
        Errno::UCLEAN | Errno::BADMSG => true,
        // ext4 reports a bad journal superblock and the MMP mark of an interrupted e2fsck in this way. e2fsck replays
        // a healthy journal itself, whereas `xfs_repair -L` destroys any log.
        Errno::INVAL | Errno::BUSY => fs == FsKind::Ext4,
        _ => false,
    }
}

impl Fsck<'_> {
    /// Reads all metadata and changes nothing. True when it is consistent. A log that has not been replayed can make
    /// a healthy file system look inconsistent.
    ///
    /// # Errors
    /// The tool could not judge.
    pub fn is_clean(&self) -> Result<bool, FsckError> {
        self.open()?.drop_page_cache()?;
        let (program, status) = match self.fs {
            FsKind::Ext4 => self.run("e2fsck", &["-f", "-n"], None)?,
            FsKind::Xfs => self.xfs_repair(&["-n"])?,
        };
        // Both tools report a failed path like a damaged superblock, so read it once more.
        let has_superblock = crate::probe::probe_fs(&self.open()?)?.is_some();
        match (self.fs, status.code()) {
            (_, Some(0)) => Ok(has_superblock),
            (FsKind::Ext4, Some(code)) if code & E2FSCK_UNCORRECTED != 0 || !has_superblock => Ok(false),
            (FsKind::Xfs, Some(XFS_CORRUPT)) => Ok(false),
            _ => Err(FsckError::Failed { program, status }),
        }
    }

    /// File name extension of what [`Fsck::save_metadata`] writes.
    #[must_use]
    pub fn metadata_extension(&self) -> &'static str {
        match self.fs {
            FsKind::Ext4 => "e2image.qcow2",
            FsKind::Xfs => "metadump",
        }
    }

    /// Copies the metadata, including the log, to a file. The caller syncs it.
    ///
    /// # Errors
    /// The tool failed, for example because the superblock is unreadable.
    pub fn save_metadata(&self, to: &Path) -> Result<(), FsckError> {
        let (program, status) = match self.fs {
            FsKind::Ext4 => self.run("e2image", &["-Q"], Some(to))?,
            // Whole blocks and real names: an obfuscated dump cannot be restored in place of the original.
            FsKind::Xfs => self.run("xfs_metadump", &["-a", "-o"], Some(to))?,
        };
        if status.success() { Ok(()) } else { Err(FsckError::Failed { program, status }) }
    }

    /// Replays the log and corrects everything that the tool can. [`Fsck::is_clean`] tells whether that was enough.
    ///
    /// `observe` may read the file system. Its last call is after the replay and before the first correction.
    ///
    /// # Errors
    /// `LogNotReplayed` unless `may_discard_log`; `NotMounted`; the tool failed.
    pub fn repair(&self, may_discard_log: bool, observe: &mut dyn FnMut()) -> Result<LogFate, FsckError> {
        let replay = || self.replay(may_discard_log);
        // Observing can take long, and the exclusive use may end meanwhile.
        let observe = |program| {
            observe();
            let why = self.supervisor.and_then(Supervisor::reason_to_stop);
            why.map_or(Ok(()), |why| Err(FsckError::Stopped { program, why }))
        };
        match self.fs {
            FsKind::Ext4 => self.repair_ext4(replay, observe),
            FsKind::Xfs => self.repair_xfs(replay, observe),
        }
    }

    fn replay(&self, may_discard_log: bool) -> Result<LogFate, FsckError> {
        let replayed = replay_log(self.device, self.fs);
        if replayed == Err(Errno::INVAL)
            && let Some(too_old) = KernelTooOld::find(self.device, self.fs)
        {
            return Err(too_old.into());
        }
        match replayed {
            Ok(()) => Ok(LogFate::Kept),
            Err(errno) if !may_be_damage(self.fs, errno) => Err(FsckError::NotMounted(errno)),
            Err(_) if may_discard_log => Ok(LogFate::Discarded),
            Err(errno) => Err(FsckError::LogNotReplayed(errno)),
        }
    }

    fn repair_ext4(
        &self,
        replay: impl Fn() -> Result<LogFate, FsckError>,
        mut observe: impl FnMut(&'static str) -> Result<(), FsckError>,
    ) -> Result<LogFate, FsckError> {
        // tune2fs and e2fsck both drop a journal that they cannot replay, so the kernel goes first.
        let is_dirty = ext4_needs_recovery(&self.open()?)? == Some(true);
        let fate = if is_dirty { replay()? } else { LogFate::Kept };
        observe("e2fsck")?;
        // An interrupted e2fsck leaves a mark that keeps the next one out. Other failures are for e2fsck to correct.
        if let Err(error) = clear_mmp(self.device) {
            self.note(&error.to_string());
        }
        let (program, status) = self.run("e2fsck", &["-f", "-y"], None)?;
        match status.code() {
            // 1 and 2 mean that errors were corrected.
            Some(0..=7) => Ok(fate),
            Some(_) | None => Err(FsckError::Failed { program, status }),
        }
    }

    fn repair_xfs(
        &self,
        replay: impl Fn() -> Result<LogFate, FsckError>,
        mut observe: impl FnMut(&'static str) -> Result<(), FsckError>,
    ) -> Result<LogFate, FsckError> {
        observe("xfs_repair")?;
        let (mut fate, mut ran) = (LogFate::Kept, self.xfs_repair(&[])?);
        if ran.1.code() == Some(XFS_DIRTY_LOG) {
            let replayed = replay();
            observe("xfs_repair")?;
            // A mount can fail on damage after it has emptied the log.
            ran = self.xfs_repair(&[])?;
            if ran.1.code() == Some(XFS_DIRTY_LOG) && replayed? == LogFate::Discarded {
                (fate, ran) = (LogFate::Discarded, self.xfs_repair(&["-L"])?);
            }
        }
        let (program, status) = ran;
        if status.success() { Ok(fate) } else { Err(FsckError::Failed { program, status }) }
    }

    fn xfs_repair(&self, args: &[&str]) -> Result<(&'static str, ExitStatus), FsckError> {
        let is_file: &[&str] = if self.device.is_file() { &["-f"] } else { &[] };
        self.run("xfs_repair", &[args, is_file].concat(), None)
    }

    fn open(&self) -> Result<Lun, LunError> {
        Lun::open(self.device, LunOptions { read_only: true, ..LunOptions::default() })
    }

    fn run(
        &self,
        program: &'static str,
        args: &[&str],
        output: Option<&Path>,
    ) -> Result<(&'static str, ExitStatus), FsckError> {
        self.note(&format!("$ {program} {} {}", args.join(" "), self.device.display()));
        let output_at = self.transcript.metadata().map_or(0, |metadata| metadata.len());
        let path = find_program(program);
        let start = || {
            let stdin = match self.supervisor {
                Some(supervisor) => supervisor.lock().try_clone()?.into(),
                None => Stdio::null(),
            };
            Command::new(path.as_deref().map_or(OsStr::new(program), Path::as_os_str))
                .args(args)
                .arg(self.device)
                .args(output)
                .env("LC_ALL", "C")
                .stdin(stdin)
                .stdout(self.transcript.try_clone()?)
                .stderr(self.transcript.try_clone()?)
                .spawn()
        };
        let mut child = start().map_err(|error| FsckError::Start { program, error })?;
        let stopped = self.supervise(&child);
        if stopped.is_some() {
            // It may have exited meanwhile.
            let _killed = child.kill();
        }
        let status = child.wait().map_err(|error| FsckError::Start { program, error })?;
        if !status.success()
            && let Some(too_old) = self.refusal(output_at)
        {
            return Err(too_old.into());
        }
        stopped.map_or(Ok((program, status)), |why| Err(FsckError::Stopped { program, why }))
    }

    /// A tool refuses unknown features in the first lines of its output.
    fn refusal(&self, output_at: u64) -> Option<ToolTooOld> {
        // The transcript may be open only for writing.
        let transcript = File::open(format!("/proc/self/fd/{}", self.transcript.as_raw_fd())).ok()?;
        let mut output = [0; 4096];
        let len = transcript.read_at(&mut output, output_at).ok()?;
        ToolTooOld::find(self.fs, &String::from_utf8_lossy(&output[..len]))
    }

    /// Waits until a supervised tool exits, or returns why it must be killed.
    fn supervise(&self, child: &Child) -> Option<String> {
        let supervisor = self.supervisor?;
        loop {
            match ends_within(child, SUPERVISE_EVERY) {
                Ok(true) => return None,
                Ok(false) => {}
                Err(error) => return Some(format!("it cannot be monitored: {error}")),
            }
            if let Some(why) = supervisor.reason_to_stop() {
                return Some(why);
            }
        }
    }

    fn note(&self, line: &str) {
        // A full disk must not stop a repair halfway.
        let _written = writeln!(&*self.transcript, "{line}");
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testutil::{LoopDevice, Mounted, lun_file, run};

    #[test]
    fn damage_to_ext4_is_found_saved_and_repaired() {
        let (file, transcript) = (lun_file(64 << 20), tempfile::tempfile().unwrap());
        let fsck = Fsck { device: file.path(), fs: FsKind::Ext4, transcript: &transcript, supervisor: None };
        run("mkfs.ext4", &["-q", "-F", "-b", "4096"], file.path());
        run("debugfs", &["-w", "-R", "mkdir bad"], file.path());
        assert!(fsck.is_clean().unwrap());
        run("debugfs", &["-w", "-R", "sif bad block[0] 0x12345678"], file.path());
        assert!(!fsck.is_clean().unwrap());
        let saved = tempfile::NamedTempFile::new().unwrap();
        fsck.save_metadata(saved.path()).unwrap();
        assert!(saved.as_file().metadata().unwrap().len() > 0);
        assert_eq!(fsck.repair(false, &mut || ()).unwrap(), LogFate::Kept);
        assert!(fsck.is_clean().unwrap());
    }

    #[test]
    fn only_damage_justifies_discarding_a_log() {
        for fs in [FsKind::Ext4, FsKind::Xfs] {
            assert!(may_be_damage(fs, Errno::UCLEAN) && may_be_damage(fs, Errno::BADMSG));
            for errno in [Errno::IO, Errno::PERM, Errno::NOMEM, Errno::NODEV, Errno::TIMEDOUT, Errno::BADE] {
                assert!(!may_be_damage(fs, errno), "{fs} {errno}");
            }
        }
        assert!(!may_be_damage(FsKind::Xfs, Errno::BUSY) && !may_be_damage(FsKind::Xfs, Errno::INVAL));
    }

    #[test]
    fn a_tool_is_killed_when_its_supervisor_says_so() {
        struct Lost(File);
        impl Supervisor for Lost {
            fn lock(&self) -> &File {
                &self.0
            }
            fn reason_to_stop(&self) -> Option<String> {
                Some("the claim is lost".into())
            }
        }
        let (lost, transcript) = (Lost(tempfile::tempfile().unwrap()), tempfile::tempfile().unwrap());
        let device = Path::new("/dev/null");
        let fsck = Fsck { device, fs: FsKind::Ext4, transcript: &transcript, supervisor: Some(&lost) };
        let error = fsck.run("sh", &["-c", "exec sleep 600"], None).unwrap_err();
        assert!(matches!(error, FsckError::Stopped { .. }), "{error}");
    }

    /// An XFS whose log holds the file `kept`.
    fn xfs_after_a_power_cut() -> LoopDevice {
        let device = LoopDevice::new(320 << 20, 512);
        run("mkfs.xfs", &["-q"], device.path());
        let mounted = Mounted::new(device.path());
        let file = File::create(mounted.point().join("kept")).unwrap();
        crate::sys::fs_shutdown(file, crate::sys::SHUTDOWN_LOGFLUSH).unwrap();
        drop(mounted);
        device
    }

    #[test]
    fn a_dirty_log_is_replayed_even_if_it_may_be_discarded() {
        let device = xfs_after_a_power_cut();
        let transcript = tempfile::tempfile().unwrap();
        let fsck = Fsck { device: device.path(), fs: FsKind::Xfs, transcript: &transcript, supervisor: None };
        fsck.save_metadata(tempfile::NamedTempFile::new().unwrap().path()).unwrap();
        let mut seen = Vec::new();
        let has_file = |root: &std::os::fd::OwnedFd| {
            rustix::fs::statat(root, "kept", rustix::fs::AtFlags::empty()).is_ok()
        };
        let mut observe = || seen.push(crate::bare_mount::inspect(device.path(), FsKind::Xfs, has_file));
        assert_eq!(fsck.repair(true, &mut observe).unwrap(), LogFate::Kept);
        assert_eq!(seen.last(), Some(&Ok(true)), "the last observation follows the replay");
        assert!(fsck.is_clean().unwrap());
        assert!(Mounted::new(device.path()).point().join("kept").exists());
    }

    #[test]
    fn a_log_that_cannot_be_replayed_is_discarded_only_on_request() {
        let device = xfs_after_a_power_cut();
        let transcript = tempfile::tempfile().unwrap();
        let fsck = Fsck { device: device.path(), fs: FsKind::Xfs, transcript: &transcript, supervisor: None };
        // The replay has to change the block of the root inode.
        let trash = ["-x", "-c", "sb 0", "-c", "addr rootino", "-c", "type data", "-c", "write fill 0 0 512"];
        run("xfs_db", &trash, device.path());
        for _attempt in 0..2 {
            let error = fsck.repair(false, &mut || ()).unwrap_err();
            assert!(matches!(error, FsckError::LogNotReplayed(_)), "{error}");
        }
        assert_eq!(fsck.repair(true, &mut || ()).unwrap(), LogFate::Discarded);
    }
}
