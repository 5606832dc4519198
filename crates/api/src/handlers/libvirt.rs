//! Importing libvirt guests into the cluster and exporting them again, while they run.

use super::{groups, resources, vms};
use crate::call::Call;
use crate::names::{self, DOMAIN};
use crate::pursuit::Pursuit;
use crate::tasks::Cancel;
use crate::{Backend, Result, programs, vm_disks};
use anyhow::bail;
use csv_admin::model::{Change, GroupSpec, Problem, ResourceSpec, VmImport};
use csv_cluster::db::{ClusterDb, Command, Resource, ResourceChange, ResourceState};
use csv_host::libvirt::Domain;
use csv_types::NodeId;
use serde_json::json;
use std::path::Path;

const DESCRIBE_LIMIT_S: u32 = 120;

/// Is it in the cluster already, or something of it?
fn refuse_known(db: &ClusterDb, of: &Domain) -> anyhow::Result<()> {
    let name = &of.name;
    if let Some(known) = db.resources.get(name) {
        if known.kind == DOMAIN {
            bail!("{name} is already in the cluster; see `csvctl vm show {name}`");
        }
        bail!(
            "the cluster already has a resource {name} ({}); shut down the guest and rename it with `virsh domrename`",
            known.kind
        );
    }
    for known in names::machines(db) {
        // Options stand behind a comma.
        let has = |disk: &Path| {
            known
                .properties
                .values()
                .any(|value| Path::new(value.split(',').next().unwrap_or_default()) == disk)
        };
        if let Some(disk) = of.disks.iter().find(|disk| has(disk)) {
            bail!("the disk {} of {name} already belongs to virtual machine {}", disk.display(), known.name);
        }
    }
    Ok(())
}

/// A group that is there has to be where the guest runs: it would be ended here, and started there.
fn refuse_elsewhere(db: &ClusterDb, group: &str, me: NodeId) -> anyhow::Result<()> {
    let here = db.node_name(me);
    let of = names::group(db, group)?;
    if of.want_online && of.owner == Some(me) {
        return Ok(());
    }
    match of.owner {
        Some(owner) => bail!(
            "group {group} is on {}, but the guest runs on {here}; move the group with `csvctl group move \
             {group} --to {here}`",
            db.node_name(owner)
        ),
        None => {
            bail!("group {group} is offline; bring it online on {here} first (`csvctl group online {group}`)")
        }
    }
}

/// Nodes of an earlier release refuse to start a guest with a TPM.
fn check_level(db: &ClusterDb, of: &Domain) -> Result<()> {
    if !of.has_tpm {
        return Ok(());
    }
    vm_disks::check_level(db).map_err(|problem| Problem {
        detail: format!("cannot import {} with its TPM: {}", of.name, problem.detail),
        ..problem
    })
}

fn describe(node: &dyn Backend, domain: &str, save: bool) -> Result<Domain> {
    let mut command = programs::csvctl(node, DESCRIBE_LIMIT_S);
    programs::report(command.arg("describe-domain").args(save.then_some("--save")).args(["--", domain]))
}

fn new_resource(of: &Domain, group: &str, node: &str) -> ResourceSpec {
    let properties = [
        ("definition", of.definition.display().to_string()),
        ("memory_mib", of.memory_mib.max(1).to_string()),
        ("cpus", of.cpus.max(1).to_string()),
    ];
    ResourceSpec {
        kind: Some(DOMAIN.to_owned()),
        group: Some(group.to_owned()),
        properties: properties.map(|(key, value)| (key.to_owned(), Some(value))).into(),
        // Until the cluster has adopted the guest, no other node may start it.
        possible: Some(vec![node.to_owned()]),
        ..ResourceSpec::default()
    }
}

/// The guest keeps running, whatever fails.
pub(crate) fn import(call: &Call, VmImport { group }: VmImport) -> Result<Change> {
    let (node, db, reason) = (call.node(), call.node().fresh_db()?, call.reason());
    let me = names::node_id(&db, &node.config().node).map_err(Problem::conflict)?;
    if call.name().contains(char::is_control) {
        return Err(Problem::invalid("the name of a guest has no control characters"));
    }
    let found = describe(node, call.name(), false)?;
    refuse_known(&db, &found).map_err(Problem::conflict)?;
    check_level(&db, &found)?;
    group.iter().try_for_each(|group| refuse_elsewhere(&db, group, me)).map_err(Problem::conflict)?;
    let domain = call.name().to_owned();
    call.single_task(format!("Import {domain}"), Cancel::Impossible, move |api, task| {
        let (node, joins) = (&*api.node, group.is_some());
        let domain = describe(node, &domain, true)?;
        let (name, group) = (domain.name.as_str(), group.as_ref().unwrap_or(&domain.name));
        let mut commands = groups::difference(&db, group, GroupSpec::default(), Some(joins))?;
        commands.extend(resources::difference(&db, name, new_resource(&domain, group, &node.config().node), Some(false))?);
        node.order_all(&db, commands)?;
        task.set_result(json!({ "name": name }));
        let adopt = || {
            let db = node.fresh_db()?;
            Pursuit::switch(node, &db, groups::named(&db, group)?, joins.then_some(name), true, reason)?.follow(node, task)?;
            let change = ResourceChange { possible: Some(Vec::new()), ..ResourceChange::default() };
            node.order(Command::ResourceSet { name: name.to_owned(), change }).map(drop)
        };
        let next = format!("{name} was imported and keeps running, but cannot fail over yet. Run `csvctl vm start {name}`, then `csvctl resource set {name} --possible ''`.");
        adopt().map_err(|problem| Problem { next, ..problem })
    })
}

/// Where a guest runs that can be given back.
fn runs_on(db: &ClusterDb, of: &Resource) -> anyhow::Result<String> {
    let name = &of.name;
    if of.kind != DOMAIN {
        bail!("{name} is a native virtual machine of the cluster ({}), not a libvirt guest", of.kind);
    }
    let owner = names::group(db, &of.group)?.owner.filter(|_| of.status.state == ResourceState::Online);
    let Some(owner) = owner else {
        bail!(
            "{name} is not running ({}); start it first with `csvctl vm start {name}`, or remove it with \
             `csvctl vm remove {name}` and define it in libvirt with `virsh define {}`",
            of.status.state,
            of.properties.get("definition").map_or("FILE", String::as_str)
        );
    };
    Ok(db.node_name(owner))
}

pub(crate) fn export(call: &Call) -> Result<Change> {
    let (db, reason) = (call.node().fresh_db()?, call.reason());
    let machine = vms::named(&db, call)?.clone();
    let owner = runs_on(&db, &machine).map_err(Problem::conflict)?;
    call.single_task(format!("Export {}", machine.name), Cancel::Impossible, move |api, task| {
        let (node, name, group) = (&*api.node, machine.name.as_str(), groups::named(&db, &machine.group)?);
        let only = (names::resources_of(&db, &group.name).count() > 1).then_some(name);
        node.control(name, "give-back")?;
        Pursuit::switch(node, &db, group, only, false, reason)?.follow(node, task)?;
        let db = node.fresh_db()?;
        vms::take_out(node, &db, resources::named(&db, name)?)?;
        task.set_result(json!({ "name": name, "node": owner }));
        Ok(())
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use csv_host::testbed::{Bed, n};
    use csv_resource::api::check_properties;
    use std::collections::BTreeMap;

    fn guest(name: &str) -> Domain {
        Domain {
            name: name.into(),
            definition: format!("/ClusterStorage/V/{name}.img.xml").into(),
            memory_mib: 2048,
            cpus: 2,
            has_tpm: false,
            disks: vec![format!("/ClusterStorage/V/{name}.img").into()],
        }
    }

    #[test]
    fn a_tpm_needs_all_nodes_upgraded() {
        let (mut db, with_tpm) = (Bed::nodes(1).db, Domain { has_tpm: true, ..guest("web1") });
        db.feature_level = vm_disks::DEVICES_LEVEL - 1;
        assert!(check_level(&db, &guest("web1")).is_ok() && check_level(&db, &with_tpm).is_err());
        db.feature_level += 1;
        assert!(check_level(&db, &with_tpm).is_ok());
    }

    #[test]
    fn the_type_accepts_the_imported_properties() {
        let made = new_resource(&guest("web1"), "web1", "n1").properties;
        let made = made.into_iter().map(|(key, value)| (key, value.unwrap())).collect();
        let kind = csv_resource::types::find(DOMAIN, None).unwrap();
        check_properties(&kind.info(), &made).unwrap();
        kind.check(&made).unwrap();
    }

    #[test]
    fn what_the_cluster_has_is_not_taken_in_again() {
        let mut bed = Bed::nodes(2);
        bed.group("g", &[("web1", DOMAIN, ""), ("ip", "IPAddress", ""), ("vm", names::MACHINE, "")]);
        let error = |db: &ClusterDb, guest: &Domain| refuse_known(db, guest).unwrap_err().to_string();
        assert!(error(&bed.db, &guest("web1")).contains("already in the cluster"));
        assert!(error(&bed.db, &guest("ip")).contains("IPAddress"));
        assert!(refuse_known(&bed.db, &guest("web2")).is_ok());
        let disk = "/ClusterStorage/V/web2.img,bus=scsi".to_owned();
        bed.db.resources.get_mut("vm").unwrap().properties = BTreeMap::from([("disk".to_owned(), disk)]);
        assert!(error(&bed.db, &guest("web2")).contains("virtual machine vm"));
    }

    #[test]
    fn a_group_has_to_be_where_the_guest_runs() {
        let mut bed = Bed::nodes(2);
        bed.machine("vm", 1);
        bed.group("off", &[]);
        assert!(refuse_elsewhere(&bed.db, "vm", n(1)).is_ok());
        let error = |group: &str| refuse_elsewhere(&bed.db, group, n(2)).unwrap_err().to_string();
        assert!(error("vm").contains("csvctl group move vm --to n2"));
        assert!(error("off").contains("offline"));
    }

    #[test]
    fn only_a_guest_of_libvirt_that_runs_goes_back() {
        let mut bed = Bed::nodes(1);
        bed.machine("vm", 1);
        bed.group("g", &[("web1", DOMAIN, "")]);
        let error =
            |bed: &Bed, name: &str| runs_on(&bed.db, &bed.db.resources[name]).unwrap_err().to_string();
        assert!(error(&bed, "vm").contains("not a libvirt guest"));
        assert!(error(&bed, "web1").contains("virsh define"));
        bed.want("g");
        bed.assign("g", 1);
        bed.tell_online("g");
        assert_eq!(runs_on(&bed.db, &bed.db.resources["web1"]).unwrap(), "n1");
    }
}
