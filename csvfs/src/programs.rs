//! Programs of this node and the files that they have open, by /proc. Nothing here asks the mounted volume, which may be
//! waiting for whoever asks: links and `fdinfo` are answered without it.

use procfs::FromRead;
use procfs::process::Stat;
use rustix::process::Signal;
use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};

/// A process is looked for among its starters no further up than this.
const STARTERS_MAX: usize = 64;

/// A program that has a file open.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct OpenBy {
    pub(crate) pid: u32,
    /// The file, by the name that the kernel knows now.
    pub(crate) path: String,
}

/// Files below a directory that programs have open, by inode number.
pub(crate) fn open_files(below: &Path) -> BTreeMap<u64, Vec<OpenBy>> {
    let mut files: BTreeMap<u64, Vec<OpenBy>> = BTreeMap::new();
    for pid in entries(Path::new("/proc")).filter_map(|name| name.parse().ok()) {
        let process = PathBuf::from(format!("/proc/{pid}"));
        for number in entries(&process.join("fd")) {
            let Ok(path) = fs::read_link(process.join("fd").join(&number)) else { continue };
            if !path.starts_with(below) {
                continue;
            }
            let info = fs::read_to_string(process.join("fdinfo").join(&number)).unwrap_or_default();
            if let Some(ino) = field(&info, "ino:") {
                let by = OpenBy { pid, path: path.to_string_lossy().into_owned() };
                files.entry(ino).or_default().push(by);
            }
        }
    }
    files
}

/// What a process is called; empty when it has ended.
pub(crate) fn name(pid: u32) -> String {
    fs::read_to_string(format!("/proc/{pid}/comm")).unwrap_or_default().trim_end().to_owned()
}

/// True if a thread runs QEMU or one of its tools. Thread names do not tell, because QEMU changes them.
pub(crate) fn is_qemu(thread: u32) -> bool {
    let program = fs::read_link(format!("/proc/{thread}/exe")).unwrap_or_default();
    program.file_name().is_some_and(|name| name.as_encoded_bytes().starts_with(b"qemu-"))
}

/// True if the files that this thread opens for reading and writing are images for a guest or a loop device.
pub(crate) fn opens_guest_disks(thread: u32) -> bool {
    let program = fs::read_link(format!("/proc/{thread}/exe")).unwrap_or_default();
    let name = program.file_name().unwrap_or_default().to_string_lossy();
    name.starts_with("qemu-")
        || ["csv-rhs", "losetup", "mount"].contains(&name.trim_end_matches(" (deleted)"))
}

/// True for a kernel worker, which writes to a file only for a loop device. In a PID namespace it has no number.
pub(crate) fn is_loop_worker(thread: u32) -> bool {
    thread == 0 || name(thread).starts_with("kworker/")
}

/// The process that a thread belongs to, the one that started it, and so on.
pub(crate) fn with_starters(thread: u32) -> impl Iterator<Item = u32> {
    let mut next = Some(thread);
    std::iter::from_fn(move || {
        let status = fs::read_to_string(format!("/proc/{}/status", next?)).ok()?;
        next = field(&status, "PPid:").filter(|parent| *parent > 1);
        field(&status, "Tgid:")
    })
    .take(STARTERS_MAX)
}

/// Is this one of the kernel's own threads? They say so since Linux 6.4.
pub(crate) fn is_of_kernel(thread: u32) -> bool {
    fs::read_to_string(format!("/proc/{thread}/status"))
        .is_ok_and(|status| field(&status, "Kthread:") == Some(1))
}

/// Is `gid` among the supplementary groups of a thread? False for a thread that csvfs cannot see.
pub(crate) fn is_in_group(thread: u32, gid: u32) -> bool {
    let status = fs::read_to_string(format!("/proc/{thread}/status")).unwrap_or_default();
    let groups: String = field(&status, "Groups:").unwrap_or_default();
    groups.split_whitespace().any(|group| group.parse() == Ok(gid))
}

/// Are all threads of a process being killed?
pub(crate) fn is_ending(pid: u32) -> bool {
    let threads: Vec<u32> =
        entries(Path::new(&format!("/proc/{pid}/task"))).filter_map(|name| name.parse().ok()).collect();
    !threads.is_empty() && threads.into_iter().all(is_dying)
}

/// Is this thread, named as csvfs sees it, being killed? All threads of a process that ends have SIGKILL pending, whatever the signal was
/// that ended it, and take it before they close their files.
pub(crate) fn is_dying(thread: u32) -> bool {
    Stat::from_file(format!("/proc/{thread}/stat")).is_ok_and(|stat| ends(&stat))
}

fn ends(stat: &Stat) -> bool {
    /// `PF_EXITING` in include/linux/sched.h.
    const EXITING: u32 = 4;
    const KILL: u64 = 1 << (Signal::KILL.as_raw() - 1);
    stat.flags & EXITING != 0 || stat.signal & KILL != 0
}

fn entries(dir: &Path) -> impl Iterator<Item = String> {
    fs::read_dir(dir).into_iter().flatten().flatten().filter_map(|entry| entry.file_name().into_string().ok())
}

fn field<T: std::str::FromStr>(text: &str, key: &str) -> Option<T> {
    text.lines().find_map(|line| line.strip_prefix(key)?.trim().parse().ok())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn this_process_is_found_by_what_it_has_open_and_by_its_threads() {
        let dir = tempfile::tempdir().unwrap();
        let dir = dir.path().canonicalize().unwrap();
        let file = fs::File::create(dir.join("f")).unwrap();
        let ino = std::os::unix::fs::MetadataExt::ino(&file.metadata().unwrap());
        let me = std::process::id();
        assert!(
            open_files(&dir)[&ino].contains(&OpenBy { pid: me, path: dir.join("f").display().to_string() })
        );
        drop(file);
        assert!(!open_files(&dir).contains_key(&ino));
        assert_eq!(with_starters(me).next(), Some(me));
        assert!(!name(me).is_empty());
        let of_thread = std::thread::scope(|scope| {
            let tid =
                || with_starters(rustix::thread::gettid().as_raw_nonzero().get().cast_unsigned()).next();
            scope.spawn(tid).join().unwrap()
        });
        assert_eq!(of_thread, Some(me));
    }

    #[test]
    fn only_death_counts() {
        let stat = |flags: u32, pending: u32| {
            let rest = format!(
                "S 1 7 7 0 -1 {flags} 9 0 0 0 0 0 0 0 20 0 1 0 5 9 9 99 1 1 1 1 1 {pending} 0 0 0 0 0 0\n"
            );
            Stat::from_read([&b"7 (a) \xff) "[..], rest.as_bytes()].concat().as_slice()).unwrap()
        };
        assert!(ends(&stat(4_194_304, 0x2102)), "SIGKILL beside others");
        assert!(ends(&stat(4_194_308, 0)), "it is closing its files");
        assert!(!ends(&stat(4_194_304, 0x2000)), "SIGALRM");
        assert!(!is_dying(u32::MAX), "a thread that is gone, or out of sight");
        assert!(!is_dying(std::process::id()) && !is_ending(std::process::id()));
    }
}
