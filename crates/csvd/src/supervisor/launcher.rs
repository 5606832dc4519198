//! Starts csvfs from a thread that shares none of csvd's open files.
//!
//! A new process inherits the descriptors of its parent and closes them when it executes its program. Closing a file on a volume
//! waits for that volume's csvfs. If csvd has such a file open when csvfs dies, as during an upload, the replacement would wait for
//! itself forever.

use rustix::fd::{AsRawFd, OwnedFd, RawFd};
use rustix::process::{PidfdFlags, PidfdGetfdFlags, getpid, pidfd_getfd, pidfd_open};
use std::io;
use std::process::{Child, Command};
use std::sync::OnceLock;
use std::sync::mpsc::{Receiver, SyncSender, sync_channel};

static LAUNCHER: OnceLock<io::Result<Launcher>> = OnceLock::new();

/// A descriptor is valid in only one table, so the thread receives numbers and makes its own copies.
struct Job {
    command: Command,
    stdin: Option<RawFd>,
    stdout: Option<RawFd>,
    reply: SyncSender<io::Result<Child>>,
}

/// The handle of the thread.
pub(crate) struct Launcher(SyncSender<Job>);

impl Launcher {
    /// Starts the thread on the first call, which must come before any file on a volume is opened.
    pub(crate) fn get() -> io::Result<&'static Launcher> {
        let launcher = LAUNCHER.get_or_init(Launcher::start).as_ref();
        launcher.map_err(|error| io::Error::new(error.kind(), error.to_string()))
    }

    fn start() -> io::Result<Launcher> {
        let ((jobs, queue), (report, started)) = (sync_channel(0), sync_channel(1));
        std::thread::Builder::new().name("launcher".to_owned()).spawn(move || {
            // SAFETY: this closes the thread's own copies of all but the standard streams. No descriptor enters or leaves the thread.
            let status =
                unsafe { libc::syscall(libc::SYS_close_range, 3_u32, u32::MAX, libc::CLOSE_RANGE_UNSHARE) };
            let _received = report.send(if status == 0 { Ok(()) } else { Err(io::Error::last_os_error()) });
            serve(&queue);
        })?;
        started.recv().map_err(io::Error::other)??;
        Ok(Launcher(jobs))
    }

    /// Starts `command` with these standard streams. It must not itself hold a descriptor or ask for a pipe.
    pub(crate) fn spawn(
        &self,
        command: Command,
        stdin: Option<&OwnedFd>,
        stdout: Option<&OwnedFd>,
    ) -> io::Result<Child> {
        let (reply, result) = sync_channel(1);
        let (stdin, stdout) = (stdin.map(AsRawFd::as_raw_fd), stdout.map(AsRawFd::as_raw_fd));
        let ended = || io::Error::other("the thread that starts programs has ended; restart csvd");
        self.0.send(Job { command, stdin, stdout, reply }).map_err(|_| ended())?;
        result.recv().map_err(|_| ended())?
    }
}

fn serve(queue: &Receiver<Job>) {
    for Job { command, stdin, stdout, reply } in queue {
        let _received = reply.send(spawn_here(command, stdin, stdout));
    }
}

fn spawn_here(mut command: Command, stdin: Option<RawFd>, stdout: Option<RawFd>) -> io::Result<Child> {
    // The process's pidfd stands for the table of its main thread.
    let process = pidfd_open(getpid(), PidfdFlags::empty())?;
    if let Some(number) = stdin {
        command.stdin(pidfd_getfd(&process, number, PidfdGetfdFlags::empty())?);
    }
    if let Some(number) = stdout {
        command.stdout(pidfd_getfd(&process, number, PidfdGetfdFlags::empty())?);
    }
    command.spawn()
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::io::{Read as _, Write as _};

    #[test]
    fn a_child_gets_its_streams_and_no_other_file() {
        // Unlike other descriptors, a duplicate survives exec, so the child would show it.
        let inheritable = || rustix::io::dup(tempfile::tempfile().unwrap()).unwrap();
        let earlier = inheritable();
        let launcher = Launcher::get().unwrap();
        let later = inheritable();
        let ((stdin, mut input), (mut output, stdout)) = (io::pipe().unwrap(), io::pipe().unwrap());
        let mut command = Command::new("sh");
        command.args(["-c", "read line; echo $line; ls /proc/$$/fd; true"]);
        let mut child = launcher.spawn(command, Some(&stdin.into()), Some(&stdout.into())).unwrap();
        input.write_all(b"hello\n").unwrap();
        let mut text = String::new();
        output.read_to_string(&mut text).unwrap();
        assert_eq!(text, "hello\n0\n1\n2\n");
        assert!(child.wait().unwrap().success());
        assert!(rustix::fs::fstat(earlier).is_ok() && rustix::fs::fstat(later).is_ok());
    }
}
