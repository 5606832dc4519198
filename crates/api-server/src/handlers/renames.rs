//! Renames a volume, and drops its old paths.

use crate::call::Call;
use crate::{Backend, Result};
use csv_api_client::model::ProblemKind;
use csv_api_client::model::{Change, Problem, VolumeRename};
use csv_cluster::db::{ClusterDb, Command, DirectoryChange, Resource, Volume};
use csv_file_helper::files::{OldPaths, Operation};
use csv_tasks::config::edits;
use csv_tasks::node::paths::readable;
use csv_tasks::node::worker::in_helper;
use csv_tasks::volumes;
use csv_types::mount_point;
use csv_vm::reply::GuestStatus;
use csv_vm::verb::Verb;
use std::path::Path;
use std::time::{Duration, Instant};

const HELPER_LIMIT_S: u32 = 60;
const LINK_LIMIT: Duration = Duration::from_secs(10);
const LINK_POLL: Duration = Duration::from_millis(10);

/// Waits until the entry `name` of this node's mount directory leads to `target`. Returns a note if it does not.
pub(super) fn await_path(node: &dyn Backend, name: &str, target: impl AsRef<Path>) -> Option<String> {
    let (dir, began) = (&node.config().mount_dir, Instant::now());
    while mount_point::follow(dir, &dir.join(name)) != dir.join(&target) {
        if began.elapsed() > LINK_LIMIT {
            return Some(format!(
                "this node has not updated {} yet; see `csvctl events`",
                dir.join(name).display()
            ));
        }
        std::thread::sleep(LINK_POLL);
    }
    None
}

pub(crate) fn rename(call: &Call, VolumeRename { to }: VolumeRename) -> Result<Change> {
    let (node, db) = (call.node(), call.node().fresh_db()?);
    let (volume, dir) = (volumes::named(&db, call.name())?, &node.config().mount_dir);
    let (from, mount_dir) = (volume.directory().clone(), dir.display().to_string());
    let note = format!(
        "{} keeps working until `csvctl volume drop-old-paths {to}`. Before that, update libvirt definitions, Proxmox VE \
         storages, backing files and scripts that use it",
        dir.join(&from).display()
    );
    let change = DirectoryChange::Rename { from, to: to.clone(), mount_dir };
    let changed =
        node.order_all(&db, vec![Command::VolumeDirectory { name: volume.name.clone(), change }])?;
    Ok(Change::from(changed).with_notes(changed.then_some(note).into_iter().chain(await_path(
        node,
        &to,
        volume.mount_name(),
    ))))
}

pub(crate) fn drop_old_paths(call: &Call) -> Result<Change> {
    let (node, db) = (call.node(), call.node().fresh_db()?);
    let volume = volumes::named(&db, call.name())?;
    if volume.directories.kept().next().is_none() {
        return Ok(false.into());
    }
    check_unused(node, &db, volume)?;
    let change = DirectoryChange::DropFormer { current: volume.directory().clone() };
    let changed = node.order(Command::VolumeDirectory { name: volume.name.clone(), change })?;
    let late = volume.names().find_map(|name| await_path(node, name, name));
    Ok(Change::from(changed).with_notes(late))
}

fn check_unused(node: &dyn Backend, db: &ClusterDb, volume: &Volume) -> Result<()> {
    let mut all = Vec::new();
    for resource in db.resources.values() {
        let is_active = edits::is_active(db, resource);
        all.push((resource.clone(), is_active));
        // An edited VM still runs with its earlier disks.
        if is_active && resource.is_machine() {
            let status: GuestStatus = node.verb(&resource.name, Verb::Status)?;
            let running = [status.properties.as_ref(), status.live_disks()].into_iter().flatten().cloned();
            all.extend(running.map(|properties| (Resource { properties, ..resource.clone() }, true)));
        }
    }
    let of_proxmox = csv_tasks::vms::proxmox::used_paths(node, db);
    let unknown = of_proxmox.as_ref().err().map(|why| format!("Proxmox VE cannot be checked ({why})"));
    let old = OldPaths {
        names: volume.directories.kept().cloned().collect(),
        resources: all,
        unmanaged: of_proxmox.unwrap_or_default(),
        volumes: readable(db),
    };
    let mut obstacles: Vec<String> =
        in_helper(node, &volume.name, Operation::CheckOldPaths(old), HELPER_LIMIT_S)?;
    obstacles.extend(unknown);
    if obstacles.is_empty() {
        return Ok(());
    }
    let list = crate::names::told(obstacles.iter().map(String::as_str));
    let detail = format!("cannot drop the old paths of {}: {list}", volume.directory());
    Err(Problem::refusal(
        ProblemKind::Conflict,
        detail,
        "Stop the volume's VMs and resources, and correct their paths and storages.",
    ))
}
