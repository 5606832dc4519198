//! Templates, and deployments from them.

use super::batches::{self, Batch, Selection};
use super::{vm_devices, vms};
use crate::Result;
use crate::call::Call;
use csv_api_client::model::{
    BatchOutcome, Change, Deployment, DiskKind, Problem, ProblemKind, Remedy, TemplateSpec, VmDiskSpec,
};
use csv_cluster::db::{ClusterDb, Resource};
use csv_tasks::config::deployment;
use csv_tasks::config::deployment::NewVm;
use csv_tasks::config::edits;
use csv_tasks::node::paths;
use csv_tasks::vms::clone_vm::{CloneVm, Deployed};
use csv_tasks::vms::make_template::MakeTemplate;
use csv_tasks::vms::vm_snapshots;
use std::cmp::Ordering;
use std::collections::BTreeMap;

const CLONES_AT_A_TIME: usize = 8;
const STARTS_AT_A_TIME: usize = 32;

pub(crate) fn put(call: &Call, TemplateSpec { template }: TemplateSpec) -> Result<Change> {
    let db = call.fresh_db()?;
    if vms::named(&db, call)?.is_template() == template {
        return Ok(false.into());
    }
    call.begin(&MakeTemplate::new(&db, call.name(), template)?)
}

/// The directory in which each VM gets its own, and whether that is on the volume of all the template's files.
fn parent(call: &Call, db: &ClusterDb, template: &Resource, typed: Option<&str>) -> Result<(String, bool)> {
    let (node, files) = (call.node(), vm_snapshots::paths(call.node(), db, template)?);
    let own = paths::by_volume(node, db, &files)?;
    let default = own.keys().next().map(|volume| db.volumes[volume].directory().as_str());
    let name = typed.or(default).unwrap_or_default();
    let (volume, subvolume) = db
        .find_directory(name)
        .ok_or_else(|| Problem::invalid(format!("there is no volume {name:?}; see `csvctl volume list`")))?;
    let directory =
        node.config().mount_dir.join(subvolume.unwrap_or(volume.directory())).display().to_string();
    paths::locate_file(node, db, &directory)?;
    Ok((directory, own.keys().all(|other| *other == volume.name)))
}

/// Checks the settings before anything is copied.
fn rehearse(
    call: &Call,
    db: &ClusterDb,
    template: &Resource,
    NewVm { name, settings, .. }: &NewVm,
) -> Result<()> {
    let properties = deployment::properties(template, settings);
    csv_vm::qemu::cloud_init::check_edit(&BTreeMap::new(), &properties).map_err(Problem::invalid)?;
    call.rehearsal(vec![name.clone()])
        .order_all(db, edits::definition(db, name, &template.kind, properties)?)
        .map(drop)
}

/// The name of the template's first disk, if that has to grow to `size_mib`.
fn disk_to_grow(call: &Call, size_mib: u32) -> Result<Option<String>> {
    let first =
        vm_devices::disks(call)?.into_iter().find(|disk| disk.kind == DiskKind::Disk && !disk.readonly);
    let first = first.ok_or_else(|| Problem::invalid(format!("{} has no disk to grow", call.name())))?;
    match first.size_bytes.map(|bytes| (bytes, bytes.cmp(&(u64::from(size_mib) << 20)))) {
        Some((bytes, Ordering::Greater)) => Err(Problem::invalid(format!(
            "the first disk of {} has {} MiB, and cannot shrink to {size_mib}",
            call.name(),
            bytes.div_ceil(1 << 20)
        ))),
        Some((_, Ordering::Equal)) => Ok(None),
        Some((_, Ordering::Less)) | None => Ok(Some(first.name)),
    }
}

struct Plan {
    template: String,
    parent: String,
    vms: BTreeMap<String, NewVm>,
    disks_mib: Vec<u32>,
}

impl Plan {
    fn create(&self, batch: &mut Batch<'_>, vms: &[String], source: &str) {
        let is_from_template = source == self.template;
        // A VM that is the source is claimed by one clone at a time.
        let selection = Selection::of(vms, if is_from_template { CLONES_AT_A_TIME } else { 1 }, "creating");
        batch.phase(&selection, &|call| {
            let (db, name) = (call.fresh_db()?, call.name());
            let deployed = Deployed {
                directory: format!("{}/{name}", self.parent),
                settings: self.vms[name].settings.clone(),
                // The first VM has them already.
                disks_mib: if is_from_template { self.disks_mib.clone() } else { Vec::new() },
                lineage: Some(self.vms[name].lineage.clone()),
                is_from_template,
            };
            call.begin(&CloneVm::new(call.node(), &db, source, name.to_owned(), None)?.deployed(deployed))
        });
    }
}

pub(crate) fn deploy(call: &Call, order: Deployment) -> Result<Change> {
    let db = call.fresh_db()?;
    let template = vms::named(&db, call)?;
    if !template.is_template() {
        return Err(Problem::new(
            ProblemKind::Conflict,
            format!("{} is not a template", template.name),
            "To make it one, {}.",
        )
        .with_remedy(Remedy::Convert { vm: template.name.clone(), to_template: true }));
    }
    let deployment::Plan { names, new, existing } = deployment::plan(&db, template, &order)?;
    new.first().map_or(Ok(()), |first| rehearse(call, &db, template, first))?;
    let grown = order.disk_size_mib.map_or(Ok(None), |mib| disk_to_grow(call, mib))?;
    let (parent, shares_blocks) = parent(call, &db, template, order.volume.as_deref())?;
    let title = format!("Deploy {} VMs from {}", names.len(), template.name);
    // An interrupted deployment is completed, but a VM that has been in use is not touched.
    let is_unused = |name: &&String| {
        let group = db.resources.get(*name).and_then(|vm| db.groups.get(&vm.group));
        existing.get(*name) != Some(&false)
            && group.is_none_or(|group| group.owner.or(group.last_owner).is_none())
    };
    let unused = Vec::from_iter(names.iter().filter(is_unused).cloned());
    if new.is_empty() && (unused.is_empty() || grown.is_none() && order.start != Some(true)) {
        return Ok(false.into());
    }
    let missing = Vec::from_iter(new.iter().map(|vm| vm.name.clone()));
    let vms = new.into_iter().map(|vm| (vm.name.clone(), vm)).collect();
    let plan = Plan { template: template.name.clone(), parent, vms, disks_mib: order.disks_mib };
    batches::in_phases(call, title, names, move |batch| {
        for (vm, _) in existing.iter().filter(|(_, is_same)| !**is_same) {
            let warning = Some("it was deployed earlier with other settings, and keeps those".to_owned());
            batch.adopt(vm, BatchOutcome { vm: vm.clone(), error: None, warning });
        }
        let (mut rest, mut source) = (missing.as_slice(), &plan.template);
        // On another volume, one VM gets a copy, and the others share its blocks.
        while let Some((first, others)) =
            rest.split_first().filter(|_| !shares_blocks && *source == plan.template)
        {
            plan.create(batch, std::slice::from_ref(first), source);
            (rest, source) = (others, if batch.has_failed(first) { source } else { first });
        }
        plan.create(batch, rest, source);
        if let Some(disk) = grown {
            batch.phase(&Selection::of(&unused, CLONES_AT_A_TIME, "growing the disks of"), &|call| {
                let call = Call { names: vec![call.name().to_owned(), disk.clone()], ..call.clone() };
                vm_devices::put_disk(
                    &call,
                    VmDiskSpec { size_mib: order.disk_size_mib, iops: None, mibps: None },
                )
            });
        }
        if order.start == Some(true) {
            batch.phase(&Selection::of(&unused, STARTS_AT_A_TIME, "starting"), &vms::start);
        }
        Ok(())
    })
}
