//! `csvctl vm import` and `export`: guests of libvirt come into the cluster, and leave it again, while they run.

use super::power;
use crate::admin;
use crate::group::{self, ORDERED, Told};
use crate::output;
use crate::resource;
use crate::wait::{self, Goal, Watch};
use anyhow::{Context, bail};
use csv_admin::names::{self, DOMAIN, node_id, resources_of};
use csv_cluster::db::{
    Applied, ClusterDb, Command, GroupPolicy, NewResource, Resource, ResourceChange, ResourcePolicy,
    ResourceState,
};
use csv_resource::types::libvirt::{self, Definition};
use csv_types::NodeId;
use csv_types::config::LocalConfig;
use serde_json::json;
use std::path::{Path, PathBuf};

/// Arguments of `csvctl vm import`.
#[derive(Debug, clap::Args)]
pub(crate) struct ImportArgs {
    /// Name of a libvirt guest that is running on this node. The virtual machine keeps this name.
    #[arg(value_name = "DOMAIN")]
    domain: String,
    /// Existing group on this node to add it to [default: a new group with the guest's name].
    #[arg(long, value_name = "GROUP")]
    group: Option<String>,
}

/// Beside the disk, as all that belongs to a virtual machine.
fn definition_path(of: &Definition) -> anyhow::Result<PathBuf> {
    let disk = of.disks.first().with_context(|| {
        format!(
            "{} has no writable disk, so its definition cannot be stored next to one on a volume",
            of.name
        )
    })?;
    let mut path = disk.as_os_str().to_owned();
    path.push(".xml");
    Ok(path.into())
}

/// Is it in the cluster already, or something of it?
fn refuse_known(db: &ClusterDb, of: &Definition) -> anyhow::Result<()> {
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

fn new_resource(of: &Definition, definition: &Path, group: &str, me: NodeId) -> NewResource {
    let properties = [
        ("definition", definition.display().to_string()),
        ("memory_mib", of.memory_mib.max(1).to_string()),
        ("cpus", of.cpus.max(1).to_string()),
    ];
    NewResource {
        name: of.name.clone(),
        kind: DOMAIN.to_owned(),
        group: group.to_owned(),
        properties: properties.map(|(key, value)| (key.to_owned(), value)).into(),
        depends: String::new(),
        // Until it is the cluster's: no other node could take over what runs here.
        possible: vec![me],
        policy: ResourcePolicy::default(),
        checkpoints: Vec::new(),
        want_online: true,
    }
}

/// Takes a guest in. It runs on, whatever fails.
pub(super) fn import(config: &LocalConfig, args: &ImportArgs, json: bool) -> anyhow::Result<()> {
    let (definition, text) = libvirt::find_running(&args.domain, &config.mount_dir)
        .with_context(|| format!("cannot import {} into the cluster", args.domain))?;
    let name = &definition.name;
    let db = admin::database(config)?;
    let me = node_id(&db, &config.node)?;
    refuse_known(&db, &definition)?;
    if let Some(group) = &args.group {
        refuse_elsewhere(&db, group, me)?;
    }
    let path = definition_path(&definition)?;
    libvirt::write(&path, &text).with_context(|| format!("cannot write {}", path.display()))?;
    let group = args.group.as_ref().unwrap_or(name);
    if args.group.is_none() {
        let policy = GroupPolicy::default();
        admin::command(config, &Command::GroupAdd { name: group.clone(), policy })?;
    }
    let resource = new_resource(&definition, &path, group, me);
    if let Err(error) = admin::command(config, &Command::ResourceAdd { resource }) {
        if args.group.is_none() {
            // Its error would hide the first one; an empty group harms nobody.
            let _ = admin::command(config, &Command::GroupRemove { name: group.clone() });
        }
        return Err(error.context(format!("cannot import {name} into the cluster; the guest keeps running")));
    }
    let online = if args.group.is_none() {
        group::online(config, group, false, Told { json, machine: Some(name) })
    } else {
        resource::online(config, name, false, json)
    };
    online.with_context(|| {
        format!("{name} was imported but is not monitored yet; retry with `csvctl vm start {name}`")
    })?;
    let change = ResourceChange { possible: Some(Vec::new()), ..ResourceChange::default() };
    admin::command(config, &Command::ResourceSet { name: name.clone(), change }).with_context(|| {
        format!("{name} is restricted to this node; allow all nodes with `csvctl resource set {name} --possible ''`")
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

/// Gives a guest back to libvirt. It runs on.
pub(super) fn export(config: &LocalConfig, name: &str, json: bool) -> anyhow::Result<()> {
    let db = admin::database(config)?;
    let machine = names::machine(&db, name)?;
    let node = runs_on(&db, machine)?;
    let group = names::group(&db, &machine.group)?;
    let alone = resources_of(&db, &group.name).count() == 1;
    resource::ask(config, name, "give-back", json!({}))
        .with_context(|| format!("cannot export {name} to libvirt; it stays in the cluster"))?;
    let (order, goal) = if alone {
        let (name, reason) = (group.name.clone(), ORDERED.to_owned());
        (Command::GroupOffline { name, reason }, Goal::Offline)
    } else {
        (Command::ResourceOffline { name: name.to_owned() }, Goal::ResourceOffline(name.to_owned()))
    };
    let applied = admin::give(config, &order)?;
    wait::until(config, Watch::new(&db, group, goal, applied != Applied::Unchanged))?;
    power::take_out(config, name)?;
    output::result(
        json,
        &json!({ "name": name, "node": node }),
        &format!(
            "{name} was exported to libvirt and is running on {node}; run `virsh autostart {name}` there to start it at boot"
        ),
    );
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use csv_admin::testbed::{Bed, n};
    use csv_resource::api::check_properties;
    use std::collections::BTreeMap;

    fn guest(name: &str) -> Definition {
        Definition {
            name: name.into(),
            uuid: "5f1cda2c-0000-4000-8000-00000000000a".into(),
            memory_mib: 2048,
            cpus: 2,
            disks: vec![format!("/ClusterStorage/V/{name}.img").into()],
        }
    }

    #[test]
    fn the_type_takes_what_is_made() {
        let guest = guest("web1");
        let path = definition_path(&guest).unwrap();
        assert_eq!(path, Path::new("/ClusterStorage/V/web1.img.xml"));
        let made = new_resource(&guest, &path, "web1", n(1));
        let kind = csv_resource::types::find(DOMAIN, None).unwrap();
        check_properties(&kind.info(), &made.properties).unwrap();
        kind.check(&made.properties).unwrap();
        assert!(definition_path(&Definition { disks: Vec::new(), ..guest }).is_err());
    }

    #[test]
    fn what_the_cluster_has_is_not_taken_in_again() {
        let mut bed = Bed::nodes(2);
        bed.group("g", &[("web1", DOMAIN, ""), ("ip", "IPAddress", ""), ("vm", names::MACHINE, "")]);
        let error = |db: &ClusterDb, guest: &Definition| refuse_known(db, guest).unwrap_err().to_string();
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
