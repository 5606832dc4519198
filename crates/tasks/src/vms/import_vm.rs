//! Imports a running libvirt guest of this node. The guest keeps running, whatever fails.

use super::usage;
use crate::config::edits;
use crate::config::edits::named_group;
use crate::node::names;
use crate::node::names::DOMAIN;
use crate::node::programs;
use crate::runner::kind::{Kind, Step};
use crate::runner::steps::Flow;
use crate::watch::pursuit::Pursuit;
use crate::{Backend, Result, Running};
use anyhow::bail;
use csv_api_client::model::{GroupSpec, Problem, ResourceSpec};
use csv_cluster::db::{Claim, ClusterDb, Command, ResourceChange};
use csv_file_helper::files::{Intent, Subject};
use csv_file_helper::libvirt::Domain;
use csv_types::NodeId;
use serde::{Deserialize, Serialize};
use serde_json::json;

const DESCRIBE_LIMIT_S: u32 = 120;

#[derive(Debug, Serialize, Deserialize)]
pub struct ImportVm {
    name: String,
    /// An existing group to join.
    group: Option<String>,
}

impl ImportVm {
    /// `typed` is the guest's name or UUID.
    pub fn new(node: &dyn Backend, db: &ClusterDb, typed: &str, group: Option<String>) -> Result<ImportVm> {
        let me = names::node_id(db, &node.config().node).map_err(Problem::conflict)?;
        if typed.contains(char::is_control) {
            return Err(Problem::invalid("the name of a guest has no control characters"));
        }
        let found = describe(node, typed, false)?;
        refuse_known(db, &found).map_err(Problem::conflict)?;
        group.iter().try_for_each(|group| refuse_elsewhere(db, group, me)).map_err(Problem::conflict)?;
        let import = ImportVm { name: found.name.clone(), group };
        edits::rehearse(db, &import.commands(node, db, &found)?)?;
        let files = found.disks.iter().chain([&found.definition]).cloned().collect();
        usage::users_of(node, Subject::Paths(files), Intent::Overwrite, &[])?.check().map(|()| import)
    }

    fn group(&self) -> &str {
        self.group.as_ref().unwrap_or(&self.name)
    }

    fn commands(&self, node: &dyn Backend, db: &ClusterDb, domain: &Domain) -> Result<Vec<Command>> {
        let group =
            edits::group_difference(db, self.group(), GroupSpec::default(), Some(self.group.is_some()))?;
        let spec = new_resource(domain, self.group(), &node.config().node);
        Ok([group, edits::resource_difference(db, &self.name, spec, Some(false))?].concat())
    }

    fn define(&mut self, task: &Running) -> Result<Flow> {
        let domain = describe(task, &self.name, true)?;
        task.commit_with(self.commands(task, &*task.node().fresh_db()?, &domain)?);
        Ok(Flow::Next)
    }

    fn adopt(&mut self, task: &Running) -> Result<Flow> {
        let (db, name) = (task.node().fresh_db()?, &self.name);
        task.set_result(json!({ "name": name }));
        let (group, only) = (named_group(&db, self.group())?, self.group.as_ref().map(|_| name.as_str()));
        let next = format!(
            "{name} was imported and keeps running, but cannot fail over yet. Run `csvctl vm start {name}`, then \
             `csvctl resource set {name} --possible ''`."
        );
        let adopted = Pursuit::switch(task, &db, group, only, true, String::new())
            .and_then(|start| start.follow(task, task));
        adopted.map_err(|problem| Problem { next, ..problem })?;
        let change = ResourceChange { possible: Some(Vec::new()), ..ResourceChange::default() };
        task.commit_with([Command::ResourceSet { name: name.clone(), change }]);
        Ok(Flow::Next)
    }
}

impl Kind for ImportVm {
    const NAME: &'static str = "import-vm";
    /// Only the guest's node can tell whether the guest still runs.
    const STEPS: &'static [Step<Self>] =
        &[Step::repeatable("define", Self::define).pinned(), Step::repeatable("adopt", Self::adopt).pinned()];

    fn joins(&self) -> bool {
        true
    }

    fn title(&self) -> String {
        format!("Import {}", self.name)
    }

    fn claims(&self) -> Vec<Claim> {
        vec![Claim::Vm(self.name.clone())]
    }
}

/// Refuses a guest whose name is taken.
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

fn describe(node: &dyn Backend, domain: &str, save: bool) -> Result<Domain> {
    let mut command = programs::csvctl(node);
    programs::report(
        command.arg("describe-domain").args(save.then_some("--save")).args(["--", domain]),
        DESCRIBE_LIMIT_S,
    )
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

#[cfg(test)]
mod tests {
    use super::*;
    use csv_requests::testbed::{Bed, n};
    use csv_resource_api::api::{ResourceType as _, check_properties};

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
    fn the_type_accepts_the_imported_properties() {
        let made = new_resource(&guest("web1"), "web1", "n1").properties;
        let made = made.into_iter().map(|(key, value)| (key, value.unwrap())).collect();
        let kind = csv_vm::libvirt::LibvirtDomain::default();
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
}
