//! Templates, and deployments from them.

use super::batches::{self, Batch, Selection};
use super::vms;
use crate::Result;
use crate::call::Call;
use csv_api_client::model::{Change, Deployment, Problem, ProblemKind, Remedy, TemplateSpec};
use csv_cluster::db::{ClusterDb, FLEET_LEVEL, Resource};
use csv_tasks::kinds::clone_vm::{CloneVm, Deployed};
use csv_tasks::kinds::make_template::MakeTemplate;
use csv_tasks::snapshots::vm;
use csv_tasks::templates::{self, Settings};
use csv_tasks::{edits, paths};
use csv_vm::qemu::cloud_init;
use std::collections::BTreeMap;

const CLONES_AT_A_TIME: usize = 8;
const STARTS_AT_A_TIME: usize = 32;

pub(crate) fn put(call: &Call, TemplateSpec { template }: TemplateSpec) -> Result<Change> {
    let db = call.fresh_db()?;
    if vms::named(&db, call)?.is_template() == template {
        return Ok(false.into());
    }
    call.node().check_level(FLEET_LEVEL)?;
    call.begin(&MakeTemplate::new(&db, call.name(), template)?)
}

/// The directory in which each VM gets its own, and whether that is on the volume of all the template's files.
fn parent(call: &Call, db: &ClusterDb, template: &Resource, typed: Option<&str>) -> Result<(String, bool)> {
    let (node, files) = (call.node(), vm::paths(call.node(), db, template)?);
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
fn rehearse(call: &Call, db: &ClusterDb, template: &Resource, vms: &[(String, Settings)]) -> Result<()> {
    let Some((name, settings)) = vms.iter().find(|(name, _)| !db.resources.contains_key(name)) else {
        return Err(Problem::new(
            ProblemKind::Conflict,
            format!("{} already exists", vms[0].0),
            "Choose other names.",
        ));
    };
    let mut properties = template.properties.clone();
    properties.retain(|key, _| !key.starts_with(cloud_init::PREFIX));
    properties.extend(settings.clone());
    cloud_init::check_edit(&Settings::new(), &properties).map_err(Problem::invalid)?;
    call.rehearsal(vec![name.clone()])
        .order_all(db, edits::definition(db, name, &template.kind, properties)?)
        .map(drop)
}

struct Plan {
    template: String,
    parent: String,
    vms: BTreeMap<String, Settings>,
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
                settings: self.vms[name].clone(),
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
    let vms = templates::deployment(&db, template, &order)?;
    rehearse(call, &db, template, &vms)?;
    let (parent, shares_blocks) = parent(call, &db, template, order.volume.as_deref())?;
    let names = Vec::from_iter(vms.iter().map(|(name, _)| name.clone()));
    let title = format!("Deploy {} VMs from {}", names.len(), template.name);
    let plan = Plan { template: template.name.clone(), parent, vms: vms.into_iter().collect() };
    batches::in_phases(call, title, names.clone(), move |batch| {
        let (mut rest, mut source) = (names.as_slice(), &plan.template);
        // On another volume, one VM gets a copy, and the others share its blocks.
        while let Some((first, others)) =
            rest.split_first().filter(|_| !shares_blocks && *source == plan.template)
        {
            plan.create(batch, std::slice::from_ref(first), source);
            (rest, source) = (others, if batch.has_failed(first) { source } else { first });
        }
        plan.create(batch, rest, source);
        if order.start == Some(true) {
            batch.phase(&Selection::of(&names, STARTS_AT_A_TIME, "starting"), &vms::start);
        }
        Ok(())
    })
}
