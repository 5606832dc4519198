//! The shares, applications and other services that run from a volume, for the commands that would take it away.

use crate::files::OpenFiles;
use csv_cluster::db::{ClusterDb, Resource, ResourceState, VolumeState};
use csv_vm::files::Locator;
use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::sync::mpsc::{RecvTimeoutError, channel};
use std::time::{Duration, Instant};

/// For following the links in their paths, which may lead through a volume that hangs.
const LOOKUP_LIMIT: Duration = Duration::from_secs(10);

/// Each as `NAME on NODE`: the resources other than VMs whose paths lead to `volume`, or else the processes of resources that have
/// files `open` there. The volume itself is not read.
///
/// # Errors
/// None was found, but not all paths could be followed.
pub fn running_from(
    db: &ClusterDb,
    mount_dir: &Path,
    volume: &str,
    open: &OpenFiles,
) -> Result<BTreeSet<String>, String> {
    let running = |of: &Resource| {
        let owner = db.groups.get(&of.group).filter(|group| db.group_owner_stands(group))?.owner?;
        (!of.is_machine() && of.status.state == ResourceState::Online)
            .then(|| (format!("{} on {}", of.name, db.node_name(owner)), of.clone()))
    };
    let services = Vec::from_iter(db.resources.values().filter_map(running));
    let readable =
        |may_read: bool| {
            let volumes = db.volumes.values();
            BTreeMap::from_iter(volumes.map(|of| {
                (of.name.clone(), may_read && of.name != volume && of.state == VolumeState::Online)
            }))
        };
    // The first pass reads no volume, so a volume that hangs hides only the paths through it.
    let (passes, mount_dir, volume) = ([false, true].map(readable), mount_dir.to_owned(), volume.to_owned());
    let (sender, receiver) = channel();
    let follow = move || {
        for (volumes, (name, of)) in passes.iter().flat_map(|pass| services.iter().map(move |of| (pass, of)))
        {
            let reached = |other: &str| drop((other == volume).then(|| sender.send(name.clone())));
            Locator::new(&mount_dir, volumes, &reached).visit(&of.kind, &of.properties, &of.checkpoints);
        }
    };
    std::thread::Builder::new()
        .name("service-paths".into())
        .spawn(follow)
        .map_err(|error| error.to_string())?;
    let (deadline, mut found) = (Instant::now() + LOOKUP_LIMIT, BTreeSet::new());
    let end = loop {
        match receiver.recv_timeout(deadline.saturating_duration_since(Instant::now())) {
            Ok(name) => drop(found.insert(name)),
            Err(end) => break end,
        }
    };
    if found.is_empty() {
        let holders = open.holders.values().flatten().filter(|by| by.is_resource && by.guest.is_none());
        found.extend(holders.map(ToString::to_string));
    }
    if found.is_empty() && end == RecvTimeoutError::Timeout {
        return Err("a file system on their paths does not respond".to_owned());
    }
    Ok(found)
}

#[cfg(test)]
mod tests {
    use super::*;
    use csv_api_client::model::FileHolder;
    use csv_requests::testbed::Bed;

    #[test]
    fn running_services_are_found_by_their_paths_links_and_open_files() {
        let (mut bed, dir) = (Bed::nodes(2), tempfile::tempdir().unwrap());
        let mount_dir = dir.path().canonicalize().unwrap().join("cs");
        std::os::unix::fs::symlink(mount_dir.join("A/app"), dir.path().join("link")).unwrap();
        for volume in ["A", "B"] {
            bed.volume(volume, 1);
        }
        for (name, path) in [("docs", "cs/A/docs"), ("app", "link"), ("stopped", "cs/B/docs")] {
            bed.group(name, &[(name, "GenericApplication", "")]);
            let properties = &mut bed.db.resources.get_mut(name).unwrap().properties;
            properties.insert("path".into(), dir.path().join(path).display().to_string());
        }
        for name in ["docs", "app"] {
            bed.want(name);
            bed.assign(name, 2);
            bed.tell_online(name);
        }
        let mut open = OpenFiles::default();
        let found = |volume, open: &OpenFiles| {
            Vec::from_iter(running_from(&bed.db, &mount_dir, volume, open).unwrap())
        };
        assert_eq!(found("A", &open), ["app on n2", "docs on n2"]);
        assert!(found("B", &open).is_empty());
        let holder = |name: &str, is_resource| FileHolder {
            node: "n1".into(),
            name: name.into(),
            pid: Some(7),
            guest: None,
            is_resource,
        };
        open.holders.insert(1, vec![holder("less", false), holder("postgres", true)]);
        assert_eq!(found("B", &open), ["postgres (pid 7) on n1"]);
    }
}
