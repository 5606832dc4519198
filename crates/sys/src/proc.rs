//! The processes of this host, read from `/proc`.
//!
//! Nothing here touches a file that a process has open, since its volume may hang or wait for the caller. A process that has
//! exited, or that the caller may not inspect, reads as empty.

use procfs::FromRead;
use procfs::process::Stat;
use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::fd::{AsFd, OwnedFd};
use rustix::process::{Pid, PidfdFlags, Signal, kill_process_group, pidfd_open, pidfd_send_signal};
use serde::{Deserialize, Serialize};
use std::collections::{HashMap, HashSet};
use std::ffi::{OsStr, OsString};
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};
use std::str::FromStr;
use std::time::{Duration, Instant};
use std::{fs, io};

/// How often a wait checks for cancellation.
pub(crate) const TICK: Duration = Duration::from_millis(100);

/// A process or thread, by a number that the kernel may reuse. See [`Identity`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub struct Process(pub u32);

/// An open file of a process.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Descriptor {
    pub process: Process,
    pub number: u32,
    /// The name that the kernel knows now.
    pub target: PathBuf,
}

impl From<Pid> for Process {
    fn from(pid: Pid) -> Process {
        Process(pid.as_raw_nonzero().get().cast_unsigned())
    }
}

impl Process {
    pub fn all() -> impl Iterator<Item = Process> {
        numbers("/proc".into()).map(Process)
    }

    pub fn path(self, entry: &str) -> PathBuf {
        format!("/proc/{}/{entry}", self.0).into()
    }

    pub fn text(self, entry: &str) -> String {
        String::from_utf8_lossy(&fs::read(self.path(entry)).unwrap_or_default()).into_owned()
    }

    /// The target of a link such as `cwd` or `exe`.
    pub fn link(self, entry: &str) -> Option<PathBuf> {
        self.path(entry).read_link().ok()
    }

    pub fn name(self) -> String {
        self.text("comm").trim_end().to_owned()
    }

    /// The command line, beginning with the program.
    pub fn arguments(self) -> Vec<OsString> {
        self.strings("cmdline")
    }

    /// The entries `NAME=VALUE` that it was started with. They are empty for a moment during `execve`.
    pub fn environment(self) -> Vec<OsString> {
        self.strings("environ")
    }

    fn strings(self, entry: &str) -> Vec<OsString> {
        let bytes = fs::read(self.path(entry)).unwrap_or_default();
        let strings = bytes.split_inclusive(|byte| *byte == 0);
        strings
            .map(|string| OsStr::from_bytes(string.strip_suffix(&[0]).unwrap_or(string)).to_owned())
            .collect()
    }

    /// A line of proc_pid_status(5), such as `PPid`.
    pub fn status<T: FromStr>(self, key: &str) -> Option<T> {
        field(&self.text("status"), key)
    }

    pub fn stat(self) -> Option<Stat> {
        Stat::from_file(self.path("stat")).ok()
    }

    /// The bytes that it has read and written.
    pub fn transferred(self) -> u64 {
        procfs::process::Io::from_file(self.path("io")).map_or(0, |io| io.rchar + io.wchar)
    }

    pub fn threads(self) -> impl Iterator<Item = Process> {
        numbers(self.path("task")).map(Process)
    }

    pub fn descriptors(self) -> impl Iterator<Item = Descriptor> {
        numbers(self.path("fd")).filter_map(move |number| {
            Some(Descriptor { process: self, number, target: self.link(&format!("fd/{number}"))? })
        })
    }

    /// `directory` must be canonical.
    pub fn has_open_below(self, directory: &Path) -> bool {
        self.descriptors().any(|open| open.target.starts_with(directory))
    }

    /// `None` for a zombie, too.
    pub fn identity(self) -> Option<Identity> {
        self.live_stat().as_ref().map(Identity::from)
    }

    /// `None` for a zombie, too.
    pub fn live_stat(self) -> Option<Stat> {
        self.stat().filter(|stat| !matches!(stat.state, 'Z' | 'X'))
    }

    /// Fails on a kernel that keeps no lists of children.
    fn children(self) -> io::Result<Vec<Process>> {
        let mut children = Vec::new();
        for thread in self.threads() {
            let task = self.path(&format!("task/{}", thread.0));
            match fs::read_to_string(task.join("children")) {
                Ok(list) => children.extend(list.split(' ').filter_map(|pid| pid.parse().ok().map(Process))),
                Err(_) if !task.exists() => {}
                Err(error) => return Err(error),
            }
        }
        Ok(children)
    }
}

impl Descriptor {
    /// The link that opens the file.
    pub fn path(&self) -> PathBuf {
        self.process.path(&format!("fd/{}", self.number))
    }

    pub fn inode(&self) -> Option<u64> {
        field(&self.process.text(&format!("fdinfo/{}", self.number)), "ino")
    }
}

fn numbers(directory: PathBuf) -> impl Iterator<Item = u32> {
    let entries = fs::read_dir(directory).into_iter().flatten().flatten();
    entries.filter_map(|entry| entry.file_name().to_str()?.parse().ok())
}

fn field<T: FromStr>(text: &str, key: &str) -> Option<T> {
    text.lines().find_map(|line| line.strip_prefix(key)?.strip_prefix(':')?.trim().parse().ok())
}

/// Tells a process from a later one with the same number.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Identity {
    pub pid: i32,
    /// Clock ticks after boot.
    pub start: u64,
}

impl From<&Stat> for Identity {
    fn from(stat: &Stat) -> Identity {
        Identity { pid: stat.pid, start: stat.starttime }
    }
}

impl Identity {
    /// `None` if the process has exited.
    pub fn of(pid: i32) -> Option<Identity> {
        Process(pid.try_into().ok()?).identity()
    }

    pub fn process(self) -> Process {
        Process(self.pid.cast_unsigned())
    }

    pub fn is_there(self) -> bool {
        Identity::of(self.pid) == Some(self)
    }

    /// Its pidfd, unless it has exited.
    pub fn hold(self) -> Option<OwnedFd> {
        let pidfd = pidfd_open(Pid::from_raw(self.pid)?, PidfdFlags::empty()).ok()?;
        // Checked after the open, so the descriptor cannot belong to a later process.
        self.is_there().then_some(pidfd)
    }

    /// Does nothing if it has exited.
    pub fn signal(self, signal: Signal) {
        let _exited = self.hold().map(|pidfd| pidfd_send_signal(pidfd, signal));
    }

    /// Signals the group that it leads, or only itself if it leads none yet.
    pub fn signal_group(self, signal: Signal) {
        if let Some((pid, pidfd)) = Pid::from_raw(self.pid).zip(self.hold()) {
            signal_group(pid, pidfd, signal);
        }
    }
}

pub(crate) fn signal_group(pid: Pid, pidfd: impl AsFd, signal: Signal) {
    let _exited = kill_process_group(pid, signal).or_else(|_| pidfd_send_signal(pidfd, signal));
}

/// Those of `roots` that run, and all their descendants.
pub fn family(roots: impl IntoIterator<Item = Identity>) -> Vec<Identity> {
    let mut children: HashMap<i32, Vec<Identity>> = HashMap::new();
    for stat in Process::all().filter_map(Process::live_stat) {
        children.entry(stat.ppid).or_default().push(Identity::from(&stat));
    }
    descend(roots, |parent| Some(children.remove(&parent.pid).unwrap_or_default())).unwrap_or_default()
}

/// As [`family`], without reading every process of the host. The kernel's lists may omit a child while others exit.
pub fn family_by_lists(roots: impl IntoIterator<Item = Identity>) -> Vec<Identity> {
    let roots = Vec::from_iter(roots);
    let listed = |parent: Identity| {
        Some(parent.process().children().ok()?.into_iter().filter_map(Process::identity).collect())
    };
    descend(roots.iter().copied(), listed).unwrap_or_else(|| family(roots))
}

fn descend(
    roots: impl IntoIterator<Item = Identity>,
    mut children: impl FnMut(Identity) -> Option<Vec<Identity>>,
) -> Option<Vec<Identity>> {
    let mut seen = HashSet::new();
    let mut found = Vec::from_iter(roots.into_iter().filter(|root| root.is_there() && seen.insert(*root)));
    let mut next = 0;
    while let Some(&parent) = found.get(next) {
        next += 1;
        let born = children(parent);
        // Checked after its children were read, so their parent's number meant this process.
        if parent.is_there() {
            found.extend(born?.into_iter().filter(|child| seen.insert(*child)));
        }
    }
    Some(found)
}

/// Waits until a process exits. False if `limit` passes or `give_up` returns true.
pub fn wait_for_end(pidfd: &OwnedFd, limit: Option<Duration>, give_up: impl Fn() -> bool) -> bool {
    let until = limit.map(|limit| Instant::now() + limit);
    loop {
        let left = until.map_or(TICK, |until| until.saturating_duration_since(Instant::now()));
        if poll_one(pidfd, left.min(TICK)) {
            return true;
        }
        if give_up() || left.is_zero() {
            return false;
        }
    }
}

/// Waits until a process exits, without waking in between.
pub fn wait_for_end_for_ever(pidfd: &OwnedFd) {
    let mut fds = [PollFd::new(pidfd, PollFlags::IN)];
    while let Err(rustix::io::Errno::INTR) | Ok(0) = poll(&mut fds, None) {}
}

/// Whether a descriptor becomes readable in time. A pidfd does when its process exits.
pub fn poll_one(fd: impl AsFd, limit: Duration) -> bool {
    let mut fds = [PollFd::new(&fd, PollFlags::IN)];
    poll(&mut fds, Timespec::try_from(limit).ok().as_ref()).is_ok_and(|ready| ready > 0)
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::io::Read;
    use std::os::unix::fs::MetadataExt;
    use std::process::{Command, Stdio};

    #[test]
    fn an_open_file_is_found_with_its_inode_whatever_its_name() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().canonicalize().unwrap().join(OsStr::from_bytes(b"a\xff b"));
        let file = fs::File::create(&path).unwrap();
        let me = Process::all().find(|process| process.0 == std::process::id()).unwrap();
        let open = me.descriptors().find(|open| open.target == path).unwrap();
        assert_eq!(open.inode(), Some(file.metadata().unwrap().ino()));
        drop(file);
        assert!(!me.has_open_below(path.parent().unwrap()));
    }

    #[test]
    fn a_child_is_described_until_it_exits() {
        let mut shell = Command::new("sh");
        shell.args(["-c", "echo; read line", ""]).env("MARK", "a b");
        let mut child = shell.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().unwrap();
        child.stdout.take().unwrap().read_exact(&mut [0]).unwrap();
        let (process, me) = (Process(child.id()), Process(std::process::id()));
        assert_eq!(process.arguments(), ["sh", "-c", "echo; read line", ""]);
        assert!(process.environment().contains(&"MARK=a b".into()));
        assert_eq!(process.status("PPid"), Some(me.0));
        let identity = process.identity().unwrap();
        assert!(
            family(me.identity()).contains(&identity) && family_by_lists(me.identity()).contains(&identity)
        );
        assert!(Identity { start: identity.start + 1, ..identity }.hold().is_none());
        let pidfd = identity.hold().unwrap();
        identity.signal_group(Signal::KILL);
        assert!(wait_for_end(&pidfd, None, || false) && !identity.is_there());
        child.wait().unwrap();
    }
}
