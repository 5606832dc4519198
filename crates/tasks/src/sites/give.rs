//! The part of a handover at the site that has the VM. Each function can be repeated, and so can the whole handover.

use super::{replicas, transfer};
use crate::config::edits;
use crate::config::site_records::{Origin, VmRecord};
use crate::config::{custody, guards};
use crate::node::paths;
use crate::snapshots;
use crate::snapshots::replica_set::place_of;
use crate::snapshots::sets;
use crate::snapshots::sets::{Inventory, Part, Wanted};
use crate::snapshots::stamp;
use crate::vms::vm_disks::Guest;
use crate::vms::vm_snapshots;
use crate::vms::vm_snapshots::Policies;
use crate::{Backend, Result, Running};
use csv_api_client::model::{Problem, ProblemKind};
use csv_cluster::db::{ClusterDb, Resource};
use csv_file_helper::replication::{self, Status};
use csv_types::snapshot::{Label, VmLabel, VmPart};
use std::collections::{BTreeMap, BTreeSet};
use uuid::Uuid;

/// Where a VM goes.
#[derive(Debug, Clone, Default)]
pub struct Destination {
    pub host: String,
    /// Gets all files.
    pub volume: Option<String>,
    /// The volumes that the other site has requested, by those here.
    pub volumes: BTreeMap<String, String>,
    /// This is the VM's first site, and keeps its copy.
    pub is_failover: bool,
}

/// One pass: the snapshots, by their volume here and there.
#[derive(Debug, Clone)]
pub struct Sent {
    pub set: Uuid,
    parts: BTreeMap<(String, String), Part>,
}

impl Destination {
    pub fn parse(to: &str) -> Result<Destination> {
        let has_volume = to.contains(':') && !to.ends_with(']');
        let typed = if has_volume { to.to_owned() } else { format!("{to}:Volume") };
        let replication::Destination { host, volume } = typed.parse().map_err(|_| {
            Problem::invalid(format!("{to:?} is not a site; write HOST, USER@HOST or HOST:VOLUME"))
        })?;
        Ok(Destination {
            host: host.unwrap_or_default(),
            volume: has_volume.then_some(volume),
            ..Destination::default()
        })
    }

    /// The volume there for a file here.
    fn volume_of(
        &self,
        task: &Running,
        db: &ClusterDb,
        vm: Uuid,
        (volume, path): (&String, &str),
    ) -> Option<String> {
        let scheduled = || {
            let plan = guards::schedules(db, vm)
                .find(|plan| guards::second_site(plan).as_ref() == Some(&self.host))?;
            Some(plan.definition.spec.destination(volume)?.parse::<replication::Destination>().ok()?.volume)
        };
        // A VM that was created here goes where the replicas on its volume have come from.
        let replicated = || {
            let parts = Inventory::read(task, db, Some(volume), "", false).parts;
            let received =
                parts.iter().map(Part::label).filter(|label| label.is_received).filter_map(place_of);
            let mut sources = BTreeSet::from_iter(received.map(|place| place.volume.clone()));
            sources.pop_first().filter(|_| sources.is_empty())
        };
        let origin = Origin::of(db, vm).unwrap_or_default();
        let known =
            self.volume.as_ref().or(self.volumes.get(volume)).or(origin.first_volume(volume, path)).cloned();
        known.or_else(scheduled).or(self.volumes.values().next().cloned()).or_else(replicated)
    }

    /// The VM's paths, by their volume here and there.
    fn parts_of(
        &self,
        task: &Running,
        db: &ClusterDb,
        (id, label): (Uuid, &VmLabel),
    ) -> Result<BTreeMap<(String, String), Vec<String>>> {
        let mut parts = BTreeMap::<_, Vec<_>>::new();
        for file in label.captured() {
            let (volume, path) = paths::locate(task, db, file)?;
            let there = self.volume_of(task, db, id, (&volume, &path)).ok_or_else(|| {
                let detail = format!("it is not known which volume of {} is to get {file}", self.host);
                Problem::new(
                    ProblemKind::Conflict,
                    detail,
                    "Run `csvctl site failback --to HOST:VOLUME` at the VM's site.",
                )
            })?;
            parts.entry((volume, there)).or_default().push(path);
        }
        Ok(parts)
    }
}

/// Sends a snapshot of the VM's files for each of their volumes there. After an `earlier` pass, nothing is listed at either site.
pub fn send(task: &Running, vm: &Resource, to: &Destination, earlier: Option<&Sent>) -> Result<Sent> {
    let db = task.node().fresh_db()?;
    let (id, (label, is_running)) = (db.vm_id(vm), vm_snapshots::describe(task, &db, vm)?);
    custody::check_held(&db, vm)?;
    if !edits::is_active(&db, vm) {
        Guest::fresh(task, &vm.name)?.check_not_saved()?;
    }
    let (parts, mut sent) =
        (to.parts_of(task, &db, (id, &label))?, Sent { set: Uuid::new_v4(), parts: BTreeMap::new() });
    let kind = if to.is_failover { "failover" } else { "failback" };
    let name = format!(
        "{}{kind}-{}-{}",
        snapshots::prefix(&vm.name),
        stamp(task.view()?.now_unix_ms),
        &sent.set.to_string()[..4]
    );
    let is_mixed = is_running && parts.len() > 1;
    for (at, (volumes, paths)) in parts.into_iter().enumerate() {
        let (here, there) = &volumes;
        let link = replicas::link(task, &format!("[{}]:{there}", to.host))?;
        let (status, bases) = match earlier.and_then(|earlier| earlier.parts.get(&volumes)) {
            Some(base) => {
                (Status { snapshots: [base.label().id].into(), ..Status::default() }, vec![base.clone()])
            }
            None => (
                transfer::status(task, link.clone())?,
                Inventory::read(task, &db, Some(here), "", false).parts,
            ),
        };
        let volume = if to.is_failover { here } else { there }.clone();
        let part = Some(VmPart { set: sent.set, volume, root: String::new(), is_failback: true, is_mixed });
        let name = if at == 0 { name.clone() } else { format!("{name}+{}", at + 1) };
        let label = Label {
            name,
            owner: Some(task.person()),
            vm: Some(VmLabel { part, ..label.clone() }),
            ..Label::default()
        };
        let wanted = Wanted { label, is_successor: true };
        let taken = sets::take(task, &wanted, &[(here.clone(), paths)].into(), &mut (), &task.report())?
            .swap_remove(0);
        transfer::push(task, (&taken, bases), (link, status), None)?;
        sent.parts.insert(volumes, taken);
    }
    Ok(sent)
}

/// Gives up a stopped VM, which the task has claimed since before it sent `last`. The claim does not cover the VM's group.
pub fn release(task: &Running, name: &str, to: &Destination, last: &Sent) -> Result<()> {
    let sent = last.parts.values().find_map(|part| Policies::in_label(part.label().vm.as_ref()?));
    let commands = |db: &ClusterDb| {
        let vm = edits::named_vm(db, name)?;
        edits::check_stopped(db, vm).and(custody::check_held(db, vm))?;
        if sent != Some(Policies::of(db, vm)) {
            return Err(Problem::new(
                ProblemKind::Conflict,
                "its policies were edited during the move",
                "Repeat the move.",
            ));
        }
        Ok(custody::releasing(db, db.vm_id(vm), &to.host, (last.set, to.is_failover)))
    };
    crate::config::edits::apply(task, commands).map(drop)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_site_is_a_host_with_an_optional_volume() {
        let parse =
            |text| Destination::parse(text).ok().map(|site| format!("{} {:?}", site.host, site.volume));
        let found = ["root@a", "a:V", "[fd00::1]", "[fd00::1]:V", "-oX", "", "a:"].map(parse);
        let expected = ["root@a None", "a Some(\"V\")", "fd00::1 None", "fd00::1 Some(\"V\")"]
            .map(|text| Some(text.to_owned()));
        assert_eq!((&found[..4], &found[4..]), (&expected[..], &[None, None, None][..]));
    }
}
