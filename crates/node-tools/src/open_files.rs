//! Programs that use volumes on this node and do not belong to the cluster: they would lose their files when the node stops. What
//! resources have started is ended, or moves away, before.

use crate::terminal::Bar;
use anyhow::bail;
use csv_cluster::db::ClusterDb;
use csv_cluster::db::volume::health::move_refusal;
use csv_resource_api::holders::{self, Holder};
use csv_sys::proc::Process;
use csv_types::admin::{Answer, Request};
use csv_types::config::LocalConfig;
use csv_types::mount_point;
use csv_types::{ModeKind, Reason};
use csv_vm::libvirt;
use std::collections::BTreeSet;
use std::os::unix::fs::MetadataExt as _;

use std::path::Path;
use std::time::{Duration, Instant};

const ASK_LIMIT: Duration = Duration::from_secs(15);
const LOOK_EVERY: Duration = Duration::from_millis(200);

/// Applications on all nodes would lose a volume that no other node can mount.
fn refuse_with_immovable_volume(config: &LocalConfig) -> anyhow::Result<()> {
    // A node without a database owns nothing, and must be able to stop.
    let Ok(db) = crate::node::database(config) else { return Ok(()) };
    let Some(me) = db.node_by_name(&config.node) else { return Ok(()) };
    for volume in db.volumes.values().filter(|volume| volume.owner == Some(me.id) && volume.want_online) {
        if let Some(why) = move_refusal(&db, volume) {
            bail!(
                "this node owns {}, which cannot be moved: {why}. Use --force to stop the node anyway",
                volume.name
            );
        }
        refuse_as_only_path(config, &db, &volume.name)?;
    }
    Ok(())
}

/// Guests and services on other nodes cannot do without the only node that reaches their LUN.
fn refuse_as_only_path(config: &LocalConfig, db: &ClusterDb, volume: &str) -> anyhow::Result<()> {
    let state = csv_api_client::client::ask_socket(
        &crate::node::socket(config),
        &Request::State { volume: Some(volume.to_owned()) },
        ASK_LIMIT,
    );
    let Ok(Answer::State { rows }) = state else { return Ok(()) };
    let lacks_path = |reason: &Reason| {
        matches!(reason, Reason::NoDiskConnectivity | Reason::WrongDisk(_) | Reason::PathFailed(_))
    };
    let others =
        || rows.iter().filter(|row| row.node != config.node && row.mode.kind != ModeKind::Unavailable);
    if others().next().is_none() || !others().all(|row| lacks_path(&row.mode.reason)) {
        return Ok(());
    }
    let open = crate::node::ask(
        config,
        csv_requests::request::OpenFiles { volume: volume.to_owned(), limit: ASK_LIMIT },
    )?;
    // This node's own guests move to those nodes, or lose the volume here.
    let guests =
        BTreeSet::from_iter(open.guests().map(|(guest, holder)| format!("{guest} on {}", holder.node)));
    let (kind, guests) = if guests.is_empty() {
        let services = csv_file_helper::services::running_from(db, &config.mount_dir, volume, &open).map_err(|why| {
            anyhow::anyhow!(
                "only this node reaches the LUN of {volume}, and services may be running from it: {why}. Try again, or use --force"
            )
        });
        ("services", services?)
    } else {
        ("guests", guests)
    };
    if guests.is_empty() {
        return Ok(());
    }
    bail!(
        "only this node reaches the LUN of {volume}, so these running {kind} would lose their storage: {}. Restore another \
         node's path or shut them down; use --force to stop the node anyway",
        holders::list(guests.into_iter().collect())
    )
}

/// Refuses a file on a volume that is open on any node. Unlike QEMU's locks, this also finds a guest of Proxmox VE.
pub fn refuse_if_open(config: &LocalConfig, file: &Path) -> anyhow::Result<()> {
    let (real, root) = (file.canonicalize()?, config.mount_dir.canonicalize().unwrap_or_default());
    let entry = real.strip_prefix(root).ok().and_then(|rest| rest.iter().next());
    let Some(volume) = entry.and_then(|entry| mount_point::volume_at(&config.mount_dir, entry)) else {
        return Ok(());
    };
    let mut open = crate::node::ask(config, csv_requests::request::OpenFiles { volume, limit: ASK_LIMIT })?;
    if let Some(users) = open.holders.remove(&real.metadata()?.ino()) {
        let users = holders::list(users.iter().map(ToString::to_string).collect());
        bail!("it is in use by {users}; stop its guest, or use `csvctl vm resize-disk` or Proxmox VE");
    }
    match open.unknown_nodes.first() {
        Some(silent) => bail!(
            "it may be in use on {}, which did not report its open files: {}",
            silent.node,
            silent.reason
        ),
        None => Ok(()),
    }
}

/// Whether a process belongs to the smbd that csvfs runs for other nodes. Their connections outlast a handover of the volume.
fn is_own_smbd(pid: u32, state_dir: &Path) -> bool {
    // Samba may rename its workers, but they stay in the group of the main process.
    let group = Process(pid).stat().map_or(0, |stat| stat.pgrp.cast_unsigned());
    // The group is 0, and has no directory, if its leader is in another PID namespace.
    let mut words = Process(group).arguments().into_iter().map(std::path::PathBuf::from);
    words.any(|word| word == Path::new("--configfile"))
        && words.next().is_some_and(|file| file.starts_with(state_dir.join("smb")))
}

/// Waits until nobody would lose files.
pub fn wait(config: &LocalConfig, wait_s: u64, force: bool) -> anyhow::Result<()> {
    if !force {
        refuse_with_immovable_volume(config)?;
    }
    let deadline = Instant::now() + Duration::from_secs(wait_s);
    let bar = Bar::new();
    loop {
        // libvirt runs the cluster's guests, no resource host.
        let guests = libvirt::processes(&config.run_dir);
        let is_own = |pid: u32| {
            pid == std::process::id() || guests.contains(&pid) || is_own_smbd(pid, &config.state_dir)
        };
        let is_stranger = |holder: &Holder| !holder.is_resource && !is_own(holder.pid);
        let disks = csv_lun::disk::Disk::all(None)?.into_iter().map(|disk| disk.node());
        let places = disks.chain([config.mount_dir.clone()]);
        let strangers = places.flat_map(|place| holders::processes(&place)).filter(is_stranger);
        let strangers: Vec<String> = strangers.map(|holder| holder.to_string()).collect();
        if strangers.is_empty() {
            return Ok(());
        }
        let strangers = holders::list(strangers);
        if Instant::now() >= deadline {
            bar.clear();
            if force {
                eprintln!("csvctl: these processes lose access to their open files: {strangers}");
                return Ok(());
            }
            bail!(
                "this node still uses volumes: {strangers}. Stop these processes or move them to other \
                 nodes, then try again; with --force they lose access to their open files"
            );
        }
        bar.show(format!("waiting for {strangers}"), None);
        std::thread::sleep(LOOK_EVERY);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::io::{BufRead as _, BufReader};
    use std::os::unix::process::CommandExt as _;
    use std::process::{Command, Stdio};

    #[test]
    fn workers_of_the_own_smbd_are_recognised() {
        let mut main = Command::new("sh")
            .args(["-c", "sh -c 'echo $$; read line'; true", "smbd", "--configfile", "/state/smb/V/smb.conf"])
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .process_group(0)
            .spawn()
            .unwrap();
        let worker = BufReader::new(main.stdout.take().unwrap()).lines().next().unwrap().unwrap();
        assert!(is_own_smbd(worker.parse().unwrap(), Path::new("/state")));
        assert!(!is_own_smbd(worker.parse().unwrap(), Path::new("/other")));
        assert!(!is_own_smbd(std::process::id(), Path::new("/state")));
        main.wait().unwrap();
    }
}
