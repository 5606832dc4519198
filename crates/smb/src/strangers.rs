//! Ends connections to smbd on which nobody has logged in.
//!
//! smbd starts a process for each connection before it knows who calls, and has no limit for the time until then. Once somebody
//! has logged in and opened the share, the process works in the share's directory: that tells the two apart.

use csv_sys::proc::Process;
use rustix::process::{Pid, PidfdFlags, Signal, pidfd_open, pidfd_send_signal};
use std::collections::HashMap;
use std::os::fd::OwnedFd;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

/// Time between two looks at who has not logged in.
pub(crate) const LOOK_EVERY: Duration = Duration::from_secs(2);
/// For logging in; nodes need milliseconds.
const LOGIN_MAX: Duration = Duration::from_secs(5);
/// So many may be at it at once; of more the oldest are ended.
const LOGINS_MAX: usize = 64;

/// Who has not logged in, and since when that is known.
#[derive(Debug)]
pub(crate) struct Strangers {
    share: PathBuf,
    since: HashMap<Pid, Instant>,
    /// smbd's processes, as the kernel listed them when nobody among them was a stranger.
    known: String,
}

impl Strangers {
    pub(crate) fn of(share: &Path) -> Strangers {
        // /proc tells the directory without symbolic links. The share itself is a mount point, which may not answer now.
        let resolved = || Some(share.parent()?.canonicalize().ok()?.join(share.file_name()?));
        Strangers {
            share: resolved().unwrap_or_else(|| share.to_owned()),
            since: HashMap::new(),
            known: String::new(),
        }
    }

    /// Ends everybody; how many?
    pub(crate) fn end_all(&self, smbd: u32) -> usize {
        let children = children(smbd);
        serving(&children).filter(|(pidfd, _)| pidfd_send_signal(pidfd, Signal::KILL).is_ok()).count()
    }

    /// Ends those whose time is over; how many?
    pub(crate) fn look(&mut self, smbd: u32, now: Instant) -> usize {
        let children = children(smbd);
        if children == self.known {
            return 0;
        }
        let strangers = serving(&children).filter(|(_, pid)| self.is_stranger(*pid));
        let mut strangers: Vec<_> = strangers
            .map(|(pidfd, pid)| (self.since.get(&pid).copied().unwrap_or(now), pidfd, pid))
            .collect();
        strangers.sort_by_key(|(since, ..)| *since);
        self.since = strangers.iter().map(|(since, _, pid)| (*pid, *since)).collect();
        self.known = if strangers.is_empty() { children } else { String::new() };
        let too_many = strangers.len().saturating_sub(LOGINS_MAX);
        let over = strangers
            .iter()
            .enumerate()
            .filter(|(place, (since, ..))| *place < too_many || now.duration_since(*since) >= LOGIN_MAX);
        over.filter(|(_, (_, pidfd, _))| pidfd_send_signal(pidfd, Signal::KILL).is_ok()).count()
    }

    fn is_stranger(&self, pid: Pid) -> bool {
        Process::from(pid).link("cwd").is_some_and(|dir| !dir.starts_with(&self.share))
    }
}

fn children(smbd: u32) -> String {
    Process(smbd).text(&format!("task/{smbd}/children"))
}

/// Those that serve a connection. Samba's own helpers have names of their own,
/// such as `smbd-notifyd` and `cleanupd`.
fn serving(children: &str) -> impl Iterator<Item = (OwnedFd, Pid)> {
    let pids: Vec<Pid> =
        children.split_ascii_whitespace().filter_map(|pid| Pid::from_raw(pid.parse().ok()?)).collect();
    // The descriptor first: then what is looked at and what is ended are the same process.
    let open = |pid| Some((pidfd_open(pid, PidfdFlags::empty()).ok()?, pid));
    pids.into_iter().filter_map(open).filter(|(_, pid)| {
        let name = Process::from(*pid).name();
        name == "smbd" || name.starts_with("smbd[")
    })
}
