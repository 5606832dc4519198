//! QEMU's process: started in a session of its own, found again by number and start time, ended for certain.
//!
//! A pidfd stands for it, so that its number can never mean another process. A host that dies between the start and
//! [`super::machine::Saved`] leaves a QEMU that nothing is known of; its environment, which names this machine's run
//! directory, leads to it ([`leftovers`]).

use super::command::{GIVEN_FIRST, Line, Place};
use command_fds::{CommandFdExt, FdMapping};
use csv_resource_api::api::Failure;
use csv_sys::proc;
use rustix::fd::OwnedFd;
use rustix::process::{
    Pid, PidfdFlags, Signal, WaitId, WaitIdOptions, pidfd_open, pidfd_send_signal, waitid,
};
use std::fs;
use std::io::{ErrorKind, Read, Seek, SeekFrom};
use std::os::unix::fs::{MetadataExt, OpenOptionsExt};
use std::os::unix::process::CommandExt;
use std::path::Path;
use std::process::{Command, Stdio};
use std::time::Duration;

/// For a killed QEMU to be gone; it takes longer only when it hangs in the kernel.
const KILL_LIMIT: Duration = Duration::from_secs(20);
/// Most of QEMU's log that is looked at.
const LOG_TAIL_BYTES: u64 = 8 << 10;
/// Lines of it in a message.
const LOG_TAIL_LINES: usize = 6;
/// The variable of QEMU's environment that holds the machine's directory.
const MARKER: &str = "CSV_MACHINE";
/// Looks at an environment that seems to be empty, and the pause between them.
const ENVIRONMENT_LOOKS: u32 = 3;
const ENVIRONMENT_PAUSE: Duration = Duration::from_millis(2);

/// The user and group of a process, by number.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct User {
    pub(crate) uid: u32,
    pub(crate) gid: u32,
}

/// A process that runs, or has ended and is not forgotten yet.
#[derive(Debug)]
pub(crate) struct Process {
    pid: Pid,
    pidfd: OwnedFd,
    start_ticks: u64,
}

impl Process {
    /// Starts QEMU, as `user` or else as this process. Its complaints go to the log in `place`, which begins anew; the last one
    /// is kept beside it.
    pub(crate) fn spawn(
        program: &str,
        line: &mut Line,
        place: &Place,
        user: Option<User>,
    ) -> Result<Process, Failure> {
        let failed = |what: &str, error: &dyn std::fmt::Display| {
            Failure::new(format!("QEMU could not be started: {what}: {error}"))
        };
        let log = place.log();
        let _ = fs::rename(&log, log.with_extension("log.1"));
        let file = fs::File::options().create(true).append(true).mode(0o600).open(&log);
        let file = file.map_err(|error| failed(&log.display().to_string(), &error))?;
        let again = file.try_clone().map_err(|error| failed("its log", &error))?;
        let program = installed_name(program);
        if !is_installed(program) {
            return Err(Failure::NotHere(format!(
                "{program} was not found on this node; install the package qemu-system-x86"
            )));
        }
        // setsid(1) execs without a fork here, so the child's number is QEMU's.
        let mut command = Command::new("setsid");
        let name = place.dir.file_name().unwrap_or_default().to_string_lossy();
        let scope = csv_sys::scope::Scope::Vm(&name).prefix();
        command.args(scope.iter().flatten());
        match user {
            // Only root can create the scope.
            Some(User { uid, gid }) if scope.is_some() => {
                command.args([
                    "setpriv",
                    &format!("--reuid={uid}"),
                    &format!("--regid={gid}"),
                    "--clear-groups",
                ]);
            }
            Some(User { uid, gid }) => {
                command.uid(uid).gid(gid);
            }
            None => {}
        }
        command
            .arg(program)
            .args(&line.words)
            .current_dir("/")
            .env("LC_ALL", "C")
            .env(MARKER, &place.dir)
            .stdin(Stdio::null())
            .stdout(Stdio::from(file))
            .stderr(Stdio::from(again));
        let given = std::mem::take(&mut line.given).into_iter().zip(GIVEN_FIRST..);
        let given = given.map(|(parent_fd, child_fd)| FdMapping { parent_fd, child_fd }).collect();
        command.fd_mappings(given).map_err(|error| failed("passing file descriptors", &error))?;
        let child = command.spawn().map_err(|error| {
            if error.kind() == ErrorKind::NotFound {
                return Failure::NotHere(
                    "setsid was not found on this node; install the package util-linux".into(),
                );
            }
            failed("setsid", &error)
        })?;
        let pid = i32::try_from(child.id()).unwrap_or_default();
        Process::of(pid).map_err(|error| failed("its process", &error))
    }

    fn of(pid: i32) -> std::io::Result<Process> {
        let pid = Pid::from_raw(pid).ok_or(ErrorKind::InvalidInput)?;
        let pidfd = pidfd_open(pid, PidfdFlags::empty())?;
        let start_ticks = proc::Process::from(pid).stat().ok_or(ErrorKind::NotFound)?.starttime;
        Ok(Process { pid, pidfd, start_ticks })
    }

    /// The process of that number, if it is the one that started then and has not ended.
    pub(crate) fn find(pid: i32, start_ticks: u64) -> Option<Process> {
        let process = Process::of(pid).ok()?;
        (process.start_ticks == start_ticks && !process.has_ended()).then_some(process)
    }

    pub(crate) fn pid(&self) -> i32 {
        self.pid.as_raw_nonzero().get()
    }

    pub(crate) fn start_ticks(&self) -> u64 {
        self.start_ticks
    }

    /// The number of its user, if that is not root.
    pub(crate) fn user(&self) -> Option<u32> {
        let meta = proc::Process::from(self.pid).path("").metadata().ok()?;
        (meta.uid() != 0).then(|| meta.uid())
    }

    pub(crate) fn fd(&self) -> &OwnedFd {
        &self.pidfd
    }

    pub(crate) fn has_ended(&self) -> bool {
        self.wait(Duration::ZERO)
    }

    /// Waits for its end; has it ended?
    pub(crate) fn wait(&self, limit: Duration) -> bool {
        proc::wait_for_end(&self.pidfd, Some(limit), || false)
    }

    /// Ends it and waits until it is gone.
    pub(crate) fn kill(&self) -> Result<(), Failure> {
        // It can only fail because the process has ended already.
        let _ = pidfd_send_signal(&self.pidfd, Signal::KILL);
        if self.wait(KILL_LIMIT) {
            let _ = self.outcome();
            return Ok(());
        }
        Err(Failure::new(format!(
            "QEMU (process {}) was killed but has not exited: it hangs in the kernel, possibly on \
             unresponsive storage; do not start the virtual machine elsewhere until this node is powered \
             off",
            self.pid()
        )))
    }

    /// How it ended, in words. Takes note of the end, so that nothing stays in the table of processes; only the first call
    /// can tell.
    pub(crate) fn outcome(&self) -> String {
        let options = WaitIdOptions::EXITED | WaitIdOptions::NOHANG;
        // An adopted process is another's child: init's, which tells nobody.
        let status = waitid(WaitId::PidFd(rustix::fd::AsFd::as_fd(&self.pidfd)), options).ok().flatten();
        match status.map(|status| (status.exit_status(), status.terminating_signal())) {
            Some((_, Some(signal))) => format!("it was killed by signal {signal}"),
            Some((Some(code), None)) => format!("it exited with status {code}"),
            Some((None, None)) | None => "it exited".to_owned(),
        }
    }
}

/// Red Hat's distributions install QEMU only under another name.
pub(crate) fn installed_name(program: &str) -> &str {
    const RED_HAT: &str = "/usr/libexec/qemu-kvm";
    if program == super::config::QEMU && !is_installed(program) && is_installed(RED_HAT) {
        RED_HAT
    } else {
        program
    }
}

/// Changes when QEMU is installed, upgraded or removed.
#[must_use]
pub fn installed_version() -> Option<(u64, i64)> {
    let meta = find(installed_name(super::config::QEMU))?.metadata().ok()?;
    Some((meta.ino(), meta.ctime()))
}

pub(super) fn is_installed(program: &str) -> bool {
    find(program).is_some()
}

fn find(program: &str) -> Option<std::path::PathBuf> {
    let path = std::env::var_os("PATH").unwrap_or_else(|| "/usr/local/bin:/usr/bin:/bin".into());
    which::which_in(program, Some(path), "/").ok()
}

/// QEMU processes of the machine in that place, without that of number `except`.
pub(crate) fn leftovers(place: &Place, except: Option<i32>) -> Vec<Process> {
    let mut mark = std::ffi::OsString::from(format!("{MARKER}="));
    mark.push(&place.dir);
    proc::Process::all()
        .filter(|process| Some(process.0.cast_signed()) != except && environment(*process).contains(&mark))
        .filter_map(|process| Process::of(process.0.cast_signed()).ok())
        .collect()
}

/// A process that is just becoming another program has no environment for a moment.
fn environment(process: proc::Process) -> Vec<std::ffi::OsString> {
    let mut found = process.environment();
    for _ in 1..ENVIRONMENT_LOOKS {
        // A thread of the kernel has no program either.
        if !found.is_empty() || process.link("exe").is_none() {
            break;
        }
        std::thread::sleep(ENVIRONMENT_PAUSE);
        found = process.environment();
    }
    found
}

/// The last lines that QEMU wrote.
pub(crate) fn log_tail(log: &Path) -> Vec<String> {
    let read = || -> std::io::Result<String> {
        let mut file = fs::File::open(log)?;
        let length = file.metadata()?.len();
        file.seek(SeekFrom::Start(length.saturating_sub(LOG_TAIL_BYTES)))?;
        let mut bytes = Vec::new();
        file.take(LOG_TAIL_BYTES).read_to_end(&mut bytes)?;
        Ok(String::from_utf8_lossy(&bytes).into_owned())
    };
    let text = read().unwrap_or_default();
    let lines: Vec<String> = text
        .lines()
        .map(|line| line.trim().trim_start_matches("qemu-system-x86_64: ").to_owned())
        .filter(|line| !line.is_empty())
        .collect();
    lines[lines.len().saturating_sub(LOG_TAIL_LINES)..].to_vec()
}

/// A process that stands for QEMU in tests.
#[cfg(test)]
pub(crate) fn sleeper(dir: &Path) -> Process {
    let mut line = Line { words: vec!["1000".into()], ..Line::default() };
    Process::spawn("sleep", &mut line, &Place { dir: dir.to_owned() }, None).unwrap()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_process_is_known_by_its_start_and_its_end_is_told() {
        let dir = tempfile::tempdir().unwrap();
        let process = sleeper(dir.path());
        let (pid, start) = (process.pid(), process.start_ticks());
        assert!(Process::find(pid, start).is_some());
        assert!(Process::find(pid, start + 1).is_none(), "another process");
        let place = Place { dir: dir.path().to_owned() };
        assert_eq!((leftovers(&place, None).len(), leftovers(&place, Some(pid)).len()), (1, 0));
        assert!(!process.has_ended());
        process.kill().unwrap();
        assert!(process.has_ended());
        assert!(Process::find(pid, start).is_none());
    }

    #[test]
    fn what_is_not_installed_is_said() {
        let dir = tempfile::tempdir().unwrap();
        let error =
            Process::spawn("no-such-qemu", &mut Line::default(), &Place { dir: dir.path().to_owned() }, None)
                .unwrap_err();
        assert!(matches!(&error, Failure::NotHere(text) if text.contains("qemu-system-x86")), "{error}");
    }

    #[test]
    fn the_log_ends_with_what_matters() {
        let dir = tempfile::tempdir().unwrap();
        let log = dir.path().join("log");
        let text: String = (0..2000).map(|line| format!("qemu-system-x86_64: line {line}\n\n")).collect();
        std::fs::write(&log, text).unwrap();
        assert_eq!(log_tail(&log).len(), LOG_TAIL_LINES);
        assert_eq!(log_tail(&log).last().unwrap(), "line 1999");
        assert!(log_tail(&dir.path().join("none")).is_empty());
    }
}
