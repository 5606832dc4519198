//! The csvfs that is to replace a running one (`csvctl volume renew`).
//!
//! It loads its configuration and the restart state file, and then reports on its standard output, a socket, whether it is ready. A byte
//! from csvd makes it serve, once the previous csvfs has exited. If the socket closes first, it exits.

use super::process::Process;
use anyhow::{Context, ensure};
use csv_types::admin::SUCCESSOR_READY;
use rustix::fd::OwnedFd;
use rustix::process::Signal;
use std::io::{BufRead, BufReader, Read, Write};
use std::os::unix::net::UnixStream;
use std::path::Path;
use std::time::Duration;

/// For a program that is loaded from a busy disk.
const READY_LIMIT: Duration = Duration::from_secs(60);
/// Longest reason, in bytes.
const REASON_BYTES_MAX: u64 = 4096;
/// For a process that was killed to be gone.
const END_LIMIT: Duration = Duration::from_secs(5);

/// See the module. One that is dropped ends.
#[derive(Debug)]
pub(crate) struct Successor {
    /// Absent when it serves.
    process: Option<Process>,
    socket: UnixStream,
}

impl Successor {
    /// Starts it and waits until it is ready. `device` is the FUSE connection with which it is to go on.
    pub(crate) fn start(program: &Path, args: &[&str], device: OwnedFd) -> anyhow::Result<Successor> {
        let (socket, its_own) = UnixStream::pair().context("no socket")?;
        socket.set_read_timeout(Some(READY_LIMIT))?;
        let args = [args, &["--successor"]].concat();
        let process = Process::spawn(program, &args, Some(device), Some(its_own.into()))?;
        let successor = Successor { process: Some(process), socket };
        let mut answer = String::new();
        let read = BufReader::new(&successor.socket).take(REASON_BYTES_MAX).read_line(&mut answer);
        read.with_context(|| format!("it was not ready within {} s", READY_LIMIT.as_secs()))?;
        let answer = answer.trim();
        ensure!(!answer.is_empty(), "it exited immediately; see the journal of csvd");
        ensure!(answer == SUCCESSOR_READY, "{answer}");
        Ok(successor)
    }

    /// The other csvfs has ended. `None`: so has this one.
    pub(crate) fn begin(mut self) -> Option<Process> {
        self.socket.write_all(&[1]).ok()?;
        self.process.take()
    }
}

impl Drop for Successor {
    fn drop(&mut self) {
        if let Some(mut process) = self.process.take() {
            process.signal(Signal::KILL);
            // Asking how it ended removes it from the process table.
            let _ended = process.wait(None, Some(END_LIMIT));
            process.outcome();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::supervisor::process::Woken;
    use std::fs::{self, File, Permissions};
    use std::os::unix::fs::PermissionsExt;

    /// A program that does this as a successor.
    fn start(dir: &Path, script: &str) -> anyhow::Result<Successor> {
        let program = dir.join("csvfs");
        fs::write(&program, format!("#!/bin/sh\n{script}\n"))?;
        fs::set_permissions(&program, Permissions::from_mode(0o755))?;
        Successor::start(&program, &["--volume", "Volume1"], File::open("/dev/null")?.into())
    }

    #[test]
    fn it_begins_when_it_is_told() {
        let dir = tempfile::tempdir().unwrap();
        let script = "test \"$3\" = --successor || exit; echo ready; read -r _ <&1; test -e begun";
        let script = format!("cd {}; {script}", dir.path().display());
        let successor = start(dir.path(), &script).unwrap();
        fs::write(dir.path().join("begun"), "").unwrap();
        let mut process = successor.begin().unwrap();
        // The socket is closed now, so the shell reads to the end of its line.
        assert_eq!(process.wait(None, Some(READY_LIMIT)).unwrap(), Woken::Exited);
        assert!(process.outcome().contains("status 0"));
    }

    #[test]
    fn why_it_cannot_go_on_is_told() {
        let dir = tempfile::tempdir().unwrap();
        let why = |script| start(dir.path(), script).unwrap_err().to_string();
        assert_eq!(why("echo 'the book is of another release'; sleep 600"), "the book is of another release");
        assert!(why("exit 1").contains("exited immediately"));
    }

    #[test]
    fn one_that_is_not_needed_ends() {
        let dir = tempfile::tempdir().unwrap();
        let successor = start(dir.path(), "echo ready; exec sleep 600").unwrap();
        let pid = successor.process.as_ref().unwrap().pid();
        drop(successor);
        assert!(!Path::new(&format!("/proc/{pid}")).exists());
    }
}
