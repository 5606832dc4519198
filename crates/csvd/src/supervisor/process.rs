//! A running csvfs, child or adopted, held by a pidfd so that its number can never mean another process.

use super::launcher::Launcher;
use anyhow::Context;
use csv_sys::child::ended_how;
use csv_sys::proc;
use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::fd::{AsFd, OwnedFd};
use rustix::process::{
    Pid, PidfdFlags, PidfdGetfdFlags, Signal, kill_process_group, pidfd_getfd, pidfd_open, pidfd_send_signal,
};
use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::time::Duration;
use std::{fs, io};

/// For a csvfs without csvd to end.
const LEFTOVER_LIMIT: Duration = Duration::from_secs(5);

/// What ended a wait.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Woken {
    /// The process ended.
    Exited,
    /// The other file descriptor became readable.
    Order,
    /// Time is over.
    Timeout,
}

#[derive(Debug)]
pub(crate) struct Process {
    pid: Pid,
    pidfd: OwnedFd,
    /// Absent for an adopted process; the machine's init reaps that one.
    child: Option<Child>,
}

impl Process {
    /// Starts `program` in a session of its own, so that neither a signal to csvd's session nor csvd's end
    /// reaches it.
    /// `stdin` is its standard input, nothing if there is none; `stdout` is its standard output, else csvd's.
    pub(crate) fn spawn(
        program: &Path,
        args: &[&str],
        stdin: Option<OwnedFd>,
        stdout: Option<OwnedFd>,
    ) -> anyhow::Result<Process> {
        anyhow::ensure!(
            program.is_file(),
            "{} does not exist; install csvfs in the same directory as csvd",
            program.display()
        );
        let mut command = Command::new("setsid");
        command
            .arg(program)
            .args(args)
            .stdin(Stdio::null())
            // glibc raises its threshold for mapping to the size of the largest block ever freed; from then on each
            // thread's 16 MiB FUSE buffer would be heap memory, touched and kept.
            .env("MALLOC_MMAP_THRESHOLD_", "1048576")
            // Older glibc copies with `rep movsb`, which on AMD Zen 3 is many times slower if source and destination are a few
            // bytes apart within a page. That is how rustls places each decrypted record.
            .env("GLIBC_TUNABLES", "glibc.cpu.x86_rep_movsb_threshold=2097152");
        let child = Launcher::get()
            .and_then(move |launcher| launcher.spawn(command, stdin.as_ref(), stdout.as_ref()))
            .with_context(|| format!("cannot run setsid {}", program.display()))?;
        let pid = Pid::from_child(&child);
        let pidfd = pidfd_open(pid, PidfdFlags::empty()).context("pidfd_open")?;
        Ok(Process { pid, pidfd, child: Some(child) })
    }

    /// Takes over a process that is already there.
    pub(crate) fn adopt(pid: Pid) -> io::Result<Process> {
        Ok(Process { pid, pidfd: pidfd_open(pid, PidfdFlags::empty())?, child: None })
    }

    pub(crate) fn pid(&self) -> i32 {
        self.pid.as_raw_nonzero().get()
    }

    pub(crate) fn signal(&self, signal: Signal) {
        // It can only fail because the process has ended already, which is what the signal is for.
        let _ = pidfd_send_signal(&self.pidfd, signal);
    }

    /// Ends what the process left behind in its process group: workers of a dead csvfs serve nobody.
    pub(crate) fn kill_group(&self) {
        // No such group is the usual case.
        let _ = kill_process_group(self.pid, Signal::KILL);
    }

    /// Waits until the process ends, `order` is readable or the time is over.
    pub(crate) fn wait(&self, order: Option<&OwnedFd>, limit: Option<Duration>) -> io::Result<Woken> {
        let mut fds = vec![PollFd::new(&self.pidfd, PollFlags::IN)];
        if let Some(order) = order {
            fds.push(PollFd::from_borrowed_fd(order.as_fd(), PollFlags::IN));
        }
        let limit = limit.and_then(|d| Timespec::try_from(d).ok());
        loop {
            match poll(&mut fds, limit.as_ref()) {
                Ok(0) => return Ok(Woken::Timeout),
                Ok(_) if !fds[0].revents().is_empty() => return Ok(Woken::Exited),
                Ok(_) => return Ok(Woken::Order),
                Err(rustix::io::Errno::INTR) => {}
                Err(e) => return Err(e.into()),
            }
        }
    }

    /// A copy of its descriptor of a device, if it has one.
    pub(crate) fn copy_device(&self, device: &str) -> Option<OwnedFd> {
        let open =
            proc::Process::from(self.pid).descriptors().find(|open| open.target == Path::new(device))?;
        let number = open.number.cast_signed();
        pidfd_getfd(&self.pidfd, number, PidfdGetfdFlags::empty())
            .inspect_err(|error| tracing::warn!(%error, "open files will not survive a csvfs restart"))
            .ok()
    }

    /// Has it been killed, and is held by one of its threads in the kernel?
    pub(crate) fn is_held_dead(&self) -> bool {
        proc::Process::from(self.pid).stat().is_some_and(|stat| stat.state == 'Z')
            && matches!(self.wait(None, Some(Duration::ZERO)), Ok(Woken::Timeout))
    }

    /// How it ended, in words. Call after `Woken::Exited`.
    pub(crate) fn outcome(&mut self) -> String {
        match self.child.as_mut().map(Child::try_wait) {
            None => "ended".to_owned(),
            Some(Err(e)) => format!("exited (status unknown: {e})"),
            Some(Ok(None)) => "does not exit; it hangs in the kernel".to_owned(),
            Some(Ok(Some(status))) => ended_how(status),
        }
    }
}

/// Ends every csvfs that an earlier csvd of this run directory started. Waits until they are gone.
pub(crate) fn stop_leftovers(run_dir: &Path) {
    let Ok(entries) = fs::read_dir(run_dir) else { return };
    let mut ended = Vec::new();
    for path in entries.filter_map(|entry| Some(entry.ok()?.path())) {
        let Some(volume) = path.file_name().and_then(|name| name.to_str()?.strip_suffix(".pid")) else {
            continue;
        };
        let number = fs::read_to_string(&path).ok().and_then(|text| text.trim().parse().ok());
        let pid = number.and_then(Pid::from_raw).filter(|pid| is_csvfs(*pid, volume));
        if let Some(process) = pid.and_then(|pid| Process::adopt(pid).ok()) {
            tracing::warn!(
                volume,
                pid = process.pid(),
                "stopping csvfs: this node is not participating in its cluster"
            );
            process.signal(Signal::TERM);
            ended.push(process);
        }
    }
    for process in ended {
        if !matches!(process.wait(None, Some(LEFTOVER_LIMIT)), Ok(Woken::Exited)) {
            process.signal(Signal::KILL);
            // One that hangs in the kernel cannot be waited for; its node is fenced.
            let _ended = process.wait(None, Some(LEFTOVER_LIMIT));
        }
        process.kill_group();
    }
}

/// Is this process the csvfs of that volume? Guards against a number that was given out again.
pub(crate) fn is_csvfs(pid: Pid, volume: &str) -> bool {
    let args = proc::Process::from(pid).arguments();
    args.iter().any(|arg| arg.as_encoded_bytes().ends_with(b"csvfs"))
        && args.windows(2).any(|pair| pair == ["--volume", volume])
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn exit_status_and_signals_are_told() {
        let mut process = Process::spawn(Path::new("/bin/sh"), &["-c", "exit 3"], None, None).unwrap();
        assert_eq!(process.wait(None, Some(Duration::from_secs(10))).unwrap(), Woken::Exited);
        assert!(process.outcome().contains("status 3"));
        let mut process = Process::spawn(Path::new("/bin/sleep"), &["60"], None, None).unwrap();
        assert_eq!(process.wait(None, Some(Duration::ZERO)).unwrap(), Woken::Timeout);
        process.signal(Signal::KILL);
        assert_eq!(process.wait(None, Some(Duration::from_secs(10))).unwrap(), Woken::Exited);
        assert!(process.outcome().contains("signal 9"));
    }

    #[test]
    fn missing_program_is_named() {
        let error = Process::spawn(Path::new("/nonexistent/csvfs"), &[], None, None).unwrap_err().to_string();
        assert!(error.contains("/nonexistent/csvfs"));
    }
}
