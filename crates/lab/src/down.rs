//! `csvctl lab down`: removes a lab, in whatever state it is.
//!
//! It relies on the kernel's word and not on the lab's notes: processes are found by their network namespace, loop
//! devices by their backing file, namespaces by name. Every step is tried even if an earlier one failed; the registry
//! entry stays until all have succeeded, so the command can be repeated.

use super::spec::{self, Lab, RegistryLock};
use super::sys::wait_until;
use super::{array, fuse, lun, net};
use anyhow::{Context, bail};
use csv_sys::proc::Process;
use rustix::process::{Pid, PidfdFlags, Signal, pidfd_open, pidfd_send_signal};
use std::fs;
use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::time::Duration;

/// Time for killed processes to be gone.
const KILL_LIMIT: Duration = Duration::from_secs(30);

/// Removes the lab of that name.
pub(crate) fn run(name: &str) -> anyhow::Result<()> {
    spec::check_name(name)?;
    let lock = RegistryLock::take()?;
    let namespaces = net::namespaces(name);
    let dir = match spec::dir_of(name) {
        Ok(dir) => dir,
        Err(e) if namespaces.is_empty() && !is_lab_dir(&spec::default_dir(name)) => {
            lock.unregister(name)?;
            return Err(e);
        }
        Err(_) => spec::default_dir(name),
    };
    let mut failures = Vec::new();
    // A process cannot be killed while its I/O is stalled. Most labs have no array.
    _ = array::ask(&dir, array::Request::Heal);
    failures.extend(kill_all(&namespaces).err());
    for device in lun::attached(&dir) {
        failures.extend(lun::detach(&device, &dir).err());
    }
    // The bridge's namespace last: its links go with the nodes'.
    for ns in namespaces.iter().rev() {
        failures.extend(net::remove(ns).err());
    }
    if failures.is_empty() {
        failures.extend(remove_dir(&dir).err());
    }
    if failures.is_empty() {
        return lock.unregister(name);
    }
    let failures: Vec<String> = failures.iter().map(|e| format!("{e:#}")).collect();
    bail!(
        "lab {name} was not completely removed; repeat `csvctl lab down --name {name}`:\n  {}",
        failures.join("\n  ")
    )
}

/// Processes in any of the namespaces, this one left out.
fn members(inodes: &[u64]) -> Vec<Pid> {
    let own = rustix::process::getpid();
    Process::all()
        .filter_map(|process| Pid::from_raw(process.0.cast_signed()))
        .filter(|pid| *pid != own && is_member(*pid, inodes))
        .collect()
}

fn is_member(pid: Pid, inodes: &[u64]) -> bool {
    fs::metadata(Process::from(pid).path("ns/net")).is_ok_and(|meta| inodes.contains(&meta.ino()))
}

/// Is it the first process of a node?
fn is_first(pid: Pid) -> bool {
    let numbers: Option<String> = Process::from(pid).status("NSpid");
    numbers.is_some_and(|numbers| numbers.split_whitespace().skip(1).last() == Some("1"))
}

fn kill_all(namespaces: &[String]) -> anyhow::Result<()> {
    let inodes: Vec<u64> = namespaces.iter().filter_map(|ns| net::inode(ns)).collect();
    let mut connections: Vec<u32> =
        members(&inodes).iter().flat_map(|pid| fuse::connections(pid.as_raw_nonzero().get())).collect();
    connections.sort_unstable();
    connections.dedup();
    let kill = || {
        let members = members(&inodes);
        // The first processes of the nodes last: what ends together with its mount namespace may hang
        // (decision 041).
        let (first, others): (Vec<Pid>, Vec<Pid>) = members.iter().partition(|pid| is_first(**pid));
        for pid in if others.is_empty() { &first } else { &others } {
            // Held first, then checked again, so a number given out anew is never killed.
            if let Ok(held) = pidfd_open(*pid, PidfdFlags::empty())
                && is_member(*pid, &inodes)
            {
                let _ = pidfd_send_signal(held, Signal::KILL);
            }
        }
        members.is_empty()
    };
    let gone = wait_until(KILL_LIMIT, kill);
    fuse::abort(&connections);
    // The abort releases processes that waited for a volume, and only then is it the turn of the first ones.
    if !gone && !wait_until(KILL_LIMIT, kill) {
        let pids: Vec<String> = members(&inodes).iter().map(|pid| pid.as_raw_nonzero().to_string()).collect();
        bail!("cannot kill processes {}; they are blocked in the kernel", pids.join(", "));
    }
    Ok(())
}

fn is_lab_dir(dir: &Path) -> bool {
    dir.join("lab.json").exists()
}

/// Only a directory that a lab made is ever removed.
fn remove_dir(dir: &Path) -> anyhow::Result<()> {
    if dir.exists() && !is_lab_dir(dir) {
        // Not more than the empty directory of a lab that failed before its first file.
        return fs::remove_dir(dir).with_context(|| {
            format!("{} does not look like a lab directory; remove it manually", dir.display())
        });
    }
    array::remove(dir);
    match fs::remove_dir_all(dir) {
        Err(e) if e.kind() != io::ErrorKind::NotFound => {
            Err(e).with_context(|| format!("cannot remove {}", dir.display()))
        }
        Err(_) | Ok(()) => Ok(()),
    }
}

/// Removes every lab of this machine.
pub(crate) fn run_all() -> anyhow::Result<()> {
    for name in spec::names()? {
        run(&name)?;
    }
    Ok(())
}

/// Is anything of the lab running? For `lab list`.
pub(crate) fn running_nodes(lab: &Lab) -> usize {
    lab.nodes.iter().filter(|node| super::node::running(lab, node).is_some()).count()
}
