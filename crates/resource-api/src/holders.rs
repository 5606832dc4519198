//! Who keeps a file system busy: processes with a file, a directory, a program or a mapping on it, and mounts in it.

use crate::mounts;
use csv_sys::proc::Process;
use std::collections::HashSet;
use std::path::Path;
use std::{fmt, fs};

/// Names told.
const NAMES_MAX: usize = 8;

pub use csv_types::groups::HOST_VARIABLE;

/// A process that uses a file system.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Holder {
    /// Name of its program.
    pub program: String,
    /// Number of the process, as kill(1) takes it.
    pub pid: u32,
    /// What it uses, and how.
    pub what: String,
    /// A resource or task of the cluster runs it, or something that it has started.
    pub is_resource: bool,
}

impl fmt::Display for Holder {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} (pid {}: {})", self.program, self.pid, self.what)
    }
}

/// The processes that use something at or below `point`, as far as this process may see them.
#[must_use]
pub fn processes(point: &Path) -> Vec<Holder> {
    let mark = format!("{HOST_VARIABLE}=");
    let holder = |process: Process| {
        let what = uses(process, point)?;
        let is_resource =
            process.environment().iter().any(|entry| entry.as_encoded_bytes().starts_with(mark.as_bytes()));
        Some(Holder { program: process.name(), pid: process.0, what, is_resource })
    };
    Process::all().filter_map(holder).collect()
}

/// Names them, for a message.
#[must_use]
pub fn list(mut found: Vec<String>) -> String {
    let more = found.len().saturating_sub(NAMES_MAX);
    found.truncate(NAMES_MAX);
    if more == 0 { found.join(", ") } else { format!("{} and {more} more", found.join(", ")) }
}

/// Who keeps the file system at `point` busy, for a message.
pub fn describe(point: &Path) -> String {
    let mounts = mounts::all().unwrap_or_default().into_iter();
    let inside = mounts.filter(|mount| mount.point != point && mount.point.starts_with(point));
    let mut found: Vec<String> =
        inside.map(|mount| format!("a mount at {}", mount.point.display())).collect();
    found.extend(processes(point).iter().map(Holder::to_string));
    if found.is_empty() {
        return "no process visible in /proc; possibly the kernel (NFS server, loop device, swap)".to_owned();
    }
    list(found)
}

/// Where a device is mounted, by this process and in other namespaces of mounts; for a message. `None` when nowhere.
pub fn mounts_of(number: &str) -> Option<String> {
    let points = |process: &Path| -> Vec<String> {
        let mounts = mounts::of(&process.join("mountinfo")).unwrap_or_default().into_iter();
        mounts.filter(|mount| mount.device == number).map(|mount| mount.point.display().to_string()).collect()
    };
    let own = Path::new("/proc/thread-self");
    let mut found: Vec<String> =
        points(own).iter().map(|point| format!("it is mounted at {point}")).collect();
    let namespace = |process: &Path| fs::read_link(process.join("ns/mnt")).ok();
    let mut seen = HashSet::from([namespace(own)]);
    for process in Process::all().filter(|process| seen.insert(namespace(&process.path("")))) {
        let place = format!("in the namespace of {} (pid {})", process.name(), process.0);
        found.extend(
            points(&process.path("")).iter().map(|point| format!("it is mounted at {point} {place}")),
        );
    }
    found.truncate(NAMES_MAX);
    (!found.is_empty()).then(|| found.join(", "))
}

/// What of the file system a process uses.
fn uses(process: Process, point: &Path) -> Option<String> {
    for (link, what) in
        [("cwd", "has its working directory in"), ("root", "has its root at"), ("exe", "runs")]
    {
        if let Some(target) = process.link(link).filter(|target| target.starts_with(point)) {
            return Some(format!("{what} {}", target.display()));
        }
    }
    if let Some(open) = process.descriptors().find(|open| open.target.starts_with(point)) {
        return Some(format!("has {} open", open.target.display()));
    }
    let maps = process.text("maps");
    let mapped = maps.lines().filter_map(|line| line.split_once('/')).map(|(_, path)| format!("/{path}"));
    mapped.into_iter().find(|path| Path::new(path).starts_with(point)).map(|path| format!("maps {path}"))
}
