//! Formatting LUNs and adding them as volumes.

use super::disks;
use crate::call::Call;
use crate::{Result, names};
use csv_api_client::model::ProblemKind;
use csv_api_client::model::{Change, FileSystem, NewVolume, Problem, VolumeAdd, VolumeFormat, VolumeSpec};
use csv_api_client::text::word;
use csv_cluster::db::{Applied, ClusterDb, Command};
use csv_requests::request;

use csv_tasks::volumes::format::{Format, label_name};
use csv_types::config::LocalConfig;
use csv_types::input;
use std::path::Path;

pub(crate) fn format(call: &Call, spec: VolumeFormat) -> Result<Change> {
    let (db, name) = (call.node().fresh_db()?, call.name().to_owned());
    // A volume that has lost its label may need a name that a new one cannot have.
    if !spec.keep_data || input::check_name(&name, input::NAME_BYTES_MAX).is_err() {
        input::check_new_volume_name(&name).map_err(Problem::invalid)?;
    }
    input::check_not_taken("volume", db.volumes.keys(), &name).map_err(Problem::conflict)?;
    db.check_not_reserved(&name).map_err(crate::refusal)?;
    disks::check_node(call, &spec.lun, spec.lun_node.as_deref()).and(disks::absolute(&spec.lun))?;

    // The client waits, and not the node, so that an abandoned request overwrites nothing later.
    call.begin(&Format::only(name, spec)).map_err(|problem| {
        if problem.kind == ProblemKind::Conflict {
            Problem::new(
                ProblemKind::Busy,
                format!("a LUN is being formatted, possibly this one: {}", problem.detail),
                &problem.next,
            )
            .recognizing(problem.remedies.into_iter().map(|advice| advice.remedy))
        } else {
            problem
        }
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
    check_addition(call, db, &name, &format, &preferred)?;
    // A label of an earlier release may have a name that a new volume cannot get.
    input::check_new_volume_name(&name)
        .or_else(|why| label_name(&lun).map(drop).ok_or(why))
        .map_err(Problem::invalid)?;
    call.begin(&Format::and_add(name, format, preferred))
}

/// Checks everything before it formats the LUN, and never adds the data that is on it.
pub(crate) fn post(call: &Call, NewVolume { name, format, preferred }: NewVolume) -> Result<Change> {
    let db = call.fresh_db()?;
    if format.keep_data || format.clear_keys {
        return Err(Problem::invalid(
            "a new volume cannot keep data; format the LUN with keep_data, and then add it",
        ));
    }
    input::check_new_volume_name(&name).map_err(Problem::invalid)?;
    input::check_not_taken("volume", db.volumes.keys(), &name).map_err(Problem::conflict)?;
    db.check_not_reserved(&name).map_err(crate::refusal)?;
    disks::check_node(call, &format.lun, format.lun_node.as_deref())?;
    let lun = disks::device(&format.lun)?;
    check_addition(call, &db, &name, &format, &preferred)?;
    if !format.force
        && let Some(found) = disks::contents(call, vec![lun])?.pop().flatten()
    {
        let detail = format!("{} holds {found}", format.lun);
        return Err(Problem::refusal(
            ProblemKind::Conflict,
            detail,
            "Choose another LUN, or allow it to be overwritten.",
        ));
    }
    call.begin(&Format::new_volume(name, format, preferred))
}

/// Refuses a volume that could not be added after its LUN is formatted.
fn check_addition(
    call: &Call,
    db: &ClusterDb,
    name: &str,
    format: &VolumeFormat,
    preferred: &[String],
) -> Result<()> {
    let trial = Command::VolumeAdd {
        name: name.to_owned(),
        id: csv_types::VolumeId(uuid::Uuid::new_v4()),
        fs: word(format.fs.unwrap_or(FileSystem::Ext4)),
        preferred: names::node_ids(db, preferred).map_err(Problem::invalid)?,
        label_epoch: csv_types::Epoch(0),
    };
    csv_tasks::config::edits::rehearse(db, &[trial])?;
    check_findable(call.node().config(), name, format.lun.as_ref())
}

/// Refuses a LUN that this node would not use for the volume after formatting it.
fn check_findable(config: &LocalConfig, name: &str, lun: &Path) -> Result<()> {
    let why = match config.luns.get(name) {
        None if config.scan_luns => return Ok(()),
        None => "it does not scan its disks (scan_luns = false)".to_owned(),
        Some(device) if device.canonicalize().ok() == lun.canonicalize().ok() => return Ok(()),
        Some(device) => format!("its configuration assigns {} to that name", device.display()),
    };
    Err(Problem::refusal(
        ProblemKind::Conflict,
        format!("{} would not find volume {name} on {}: {why}", config.node, lun.display()),
        "Use the name that the device has in [local.luns] of csv.toml, or add the volume there and restart csvd.",
    ))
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
