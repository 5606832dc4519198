//! Formatting LUNs and adding them as volumes. mkfs runs in a child process, under the cluster-wide formatting lock.

use super::{disks, volumes};
use crate::call::Call;
use crate::tasks::{Cancel, Running};
use crate::{Backend, Result, formatting, names, programs};
use csv_admin::model::{Change, FileSystem, Problem, VolumeAdd, VolumeFormat, VolumeSpec};
use csv_admin::text::word;
use csv_cluster::db::{Applied, ClusterDb, Command, VolumeState};
use csv_host::request;
use csv_types::config::LocalConfig;
use csv_types::input;
use std::path::Path;

const MOUNT_LIMIT_S: u32 = 150;

fn run_format(node: &dyn Backend, name: &str, spec: &VolumeFormat, task: &Running) -> Result<()> {
    let switches = [
        ("--xfs-exchange", spec.xfs_exchange),
        ("--keep-data", spec.keep_data),
        ("--clear-keys", spec.clear_keys),
        ("--force", spec.force),
        ("--skip-fence-test", spec.skip_fence_test && !spec.keep_data),
        ("--reflink", !spec.keep_data && crate::snapshots::check_level(&*node.db()?).is_ok()),
    ];
    let mut command = programs::csvctl(node, formatting::LIMIT_S);
    command.args([
        "volume",
        "create",
        "--name",
        name,
        "--lun",
        &spec.lun,
        "--cluster-id",
        &node.db()?.id.to_string(),
    ]);
    command
        .args(spec.fs.map(|fs| format!("--fs={}", word(fs))))
        .args(switches.iter().filter_map(|(flag, on)| on.then_some(flag)));
    task.show(format!("writing to {}", spec.lun), None);
    task.set_result(programs::report::<serde_json::Value>(&mut command)?);
    Ok(())
}

pub(crate) fn format(call: &Call, spec: VolumeFormat) -> Result<Change> {
    let (db, name) = (call.node().fresh_db()?, call.name().to_owned());
    // A volume that has lost its label may need a name that a new one cannot have.
    if !spec.keep_data || input::check_name(&name, input::NAME_BYTES_MAX).is_err() {
        input::check_new_volume_name(&name).map_err(Problem::invalid)?;
    }
    input::check_not_taken("volume", db.volumes.keys(), &name).map_err(Problem::conflict)?;
    db.check_not_reserved(&name).map_err(crate::refusal)?;
    disks::check_node(call, &spec.lun, spec.lun_node.as_deref()).and(disks::absolute(&spec.lun))?;
    call.task(format!("Format {} as {name}", spec.lun), Cancel::Impossible, move |api, task| {
        api.formatting.at_once(&*api.node, || run_format(&*api.node, &name, &spec, task))
    })
}

pub(crate) fn add(call: &Call, VolumeAdd { lun, preferred }: VolumeAdd) -> Result<Change> {
    let (config, typed) = (call.node().config(), call.name());
    let configured = || Some(config.luns[input::find(config.luns.keys(), typed)?].clone());
    let lun = lun.as_deref().map(disks::absolute).transpose()?.or_else(configured);
    let labelled = lun.as_deref().and_then(label_name);
    let name = input::find(&labelled, typed).unwrap_or(typed);
    let applied = call.node().ask(request::AddVolume { name: name.to_owned(), preferred, lun })?;
    let warning = (!config.scan_luns && !config.luns.contains_key(name)).then(|| {
        format!(
            "warning: this node will not find the LUN of {name} (scan_luns = false), and the volume stays offline unless \
             another node does; set its device in [local.luns] of csv.toml and restart csvd"
        )
    });
    Ok(Change::from(applied != Applied::Unchanged).with_notes(warning))
}

/// Formats and adds. After a failure in between, the same request finds the label and goes on from there.
pub(super) fn create(call: &Call, db: &ClusterDb, spec: VolumeSpec) -> Result<Change> {
    let (name, preferred) = (call.name().to_owned(), spec.preferred.unwrap_or_default());
    let lun = spec.lun.ok_or_else(|| {
        Problem::not_found(format!("there is no volume \"{name}\", and no LUN was specified to create it"))
    })?;
    let format = VolumeFormat { lun, lun_node: spec.lun_node, fs: spec.fs, ..VolumeFormat::default() };
    disks::check_node(call, &format.lun, format.lun_node.as_deref())?;
    if spec.online == Some(false) {
        return Err(Problem::invalid("a new volume cannot be created offline"));
    }
    let lun = disks::device(&format.lun)?;
    let trial = Command::VolumeAdd {
        name: name.clone(),
        id: csv_types::VolumeId(uuid::Uuid::new_v4()),
        fs: word(spec.fs.unwrap_or(FileSystem::Ext4)),
        preferred: names::node_ids(db, &preferred).map_err(Problem::invalid)?,
        label_epoch: csv_types::Epoch(0),
    };
    db.clone().apply(&trial.by(csv_types::NodeId(0), 0)).map_err(crate::refusal)?;
    check_findable(call.node().config(), &name, &lun)?;
    // A label of an earlier release may have a name that a new volume cannot get.
    input::check_new_volume_name(&name)
        .or_else(|why| label_name(&lun).map(drop).ok_or(why))
        .map_err(Problem::invalid)?;
    call.single_task(format!("Create volume {name}"), Cancel::Impossible, move |api, task| {
        let node = &*api.node;
        task.show("waiting for other volumes to be created".to_owned(), None);
        api.formatting.in_turn(node, || {
            if label_name(&lun).is_some() { Ok(()) } else { run_format(node, &name, &format, task) }
        })?;
        node.ask(request::AddVolume { name: name.clone(), preferred, lun: Some(lun) })?;
        volumes::until(node, &name, task, |volume| volume.state == VolumeState::Online)?;
        programs::run(programs::csvctl(node, MOUNT_LIMIT_S).args(["volume", "wait", &name]), &()).map(drop)
    })
}

/// Refuses a LUN that this node would not use for the volume after formatting it.
fn check_findable(config: &LocalConfig, name: &str, lun: &Path) -> Result<()> {
    let why = match config.luns.get(name) {
        None if config.scan_luns => return Ok(()),
        None => "it does not scan its disks (scan_luns = false)".to_owned(),
        Some(device) if device.canonicalize().ok() == lun.canonicalize().ok() => return Ok(()),
        Some(device) => format!("its configuration assigns {} to that name", device.display()),
    };
    Err(Problem::new(
        409,
        format!("{} would not find volume {name} on {}: {why}", config.node, lun.display()),
        "Use the name that the device has in [local.luns] of csv.toml, or add the volume there and restart csvd. Nothing was changed.",
    ))
}

/// The name of the volume on a LUN.
fn label_name(device: &Path) -> Option<String> {
    let lun = csv_lun::Lun::open(device, csv_lun::LunOptions { read_only: true, ..Default::default() });
    Some(csv_lun::read_label(&lun.ok()?).ok()??.name)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_lun_that_would_not_be_found_is_not_formatted() {
        let is_found = |scan_luns, name, lun: &str| {
            let luns = [("spare".to_owned(), "/dev/null".into())].into();
            check_findable(&LocalConfig { scan_luns, luns, ..Default::default() }, name, lun.as_ref()).is_ok()
        };
        assert!(is_found(true, "new", "/dev/null") && is_found(false, "spare", "/dev/../dev/null"));
        assert!(!is_found(false, "new", "/dev/null") && !is_found(true, "spare", "/dev/zero"));
    }
}
