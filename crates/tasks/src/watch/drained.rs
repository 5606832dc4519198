//! Finds the guests that a drain has restarted although their groups' policies move them with their memory.

use super::wait::{Goal, Look, Verdict, Watch};
use crate::node::guest::Boots;
use crate::node::names;
use csv_cluster::db::{ClusterDb, MoveKind, Resource, ResourceState};
use csv_types::NodeId;
use csv_vm::reply::GuestStatus;
use std::collections::BTreeMap;
use std::sync::mpsc;
use std::time::{Duration, Instant};

/// A drain is often the response to a node that hangs, so it waits only this long for the replies of all its VMs.
const REPLIES_LIMIT: Duration = Duration::from_secs(2);

/// The status of each running VM of `node` that replies in time. `status` runs that verb.
pub fn replies(
    db: &ClusterDb,
    node: NodeId,
    status: impl Fn(&str) -> Option<GuestStatus> + Send + 'static,
) -> BTreeMap<String, GuestStatus> {
    let is_there = |vm: &&Resource| {
        vm.kind == names::MACHINE
            && vm.status.state == ResourceState::Online
            && db.groups.get(&vm.group).is_some_and(|group| group.owner == Some(node))
    };
    let vms: Vec<String> = names::machines(db).filter(is_there).map(|vm| vm.name.clone()).collect();
    let (sender, receiver) = mpsc::channel();
    let ask = move || vms.into_iter().try_for_each(|name| sender.send((status(&name), name)).ok());
    // Without the thread there are no replies, and the drain only cannot report restarts.
    let _detached = std::thread::Builder::new().name("drain-status".into()).spawn(ask);
    let end = Instant::now() + REPLIES_LIMIT;
    std::iter::from_fn(|| receiver.recv_timeout(end.saturating_duration_since(Instant::now())).ok())
        .filter_map(|(status, name)| Some((name, status?)))
        .collect()
}

/// The guests that ran on a node before its drain.
#[derive(Debug)]
pub struct Guests {
    /// Their groups, until these have started or failed elsewhere.
    arriving: Vec<Watch>,
    names: Vec<String>,
    boots: Vec<Boots>,
    /// libvirt guests that cannot be live-migrated. The cluster cannot save them.
    unsaved: Vec<String>,
}

impl Guests {
    /// The guests of a drain whose task was lost, and with it their boot IDs.
    pub fn resumed(db: &ClusterDb, names: &[String]) -> Guests {
        let known: Vec<&Resource> = names::machines(db).filter(|vm| names.contains(&vm.name)).collect();
        let groups = db.groups.values().filter(|group| known.iter().any(|vm| vm.group == group.name));
        Guests {
            arriving: groups.map(|group| Watch::new(db, group, Goal::Online, false)).collect(),
            names: known.iter().map(|vm| vm.name.clone()).collect(),
            boots: Vec::new(),
            unsaved: Vec::new(),
        }
    }

    pub fn names(&self) -> Vec<String> {
        self.names.clone()
    }

    /// `status` runs that verb of a VM.
    pub fn before_drain(
        db: &ClusterDb,
        node: NodeId,
        status: impl Fn(&str) -> Option<GuestStatus>,
    ) -> Guests {
        let mut guests =
            Guests { arriving: Vec::new(), names: Vec::new(), boots: Vec::new(), unsaved: Vec::new() };
        for group in db.groups.values().filter(|group| group.owner == Some(node)) {
            let is_running = |of: &&Resource| of.is_machine() && of.status.state == ResourceState::Online;
            let running: Vec<&Resource> = names::resources_of(db, &group.name).filter(is_running).collect();
            let how = group.policy.move_kind;
            if running.is_empty() || how == MoveKind::Shutdown {
                continue;
            }
            guests.arriving.push(Watch::new(db, group, Goal::Online, false));
            guests.names.extend(running.iter().map(|of| of.name.clone()));
            if let Ok(boots) = Boots::before_move(db, &group.name, how, &status) {
                guests.boots.push(boots);
            } else {
                let domains = running.iter().filter(|of| of.kind == names::DOMAIN);
                guests.unsaved.extend(domains.map(|of| of.name.clone()));
            }
        }
        guests
    }

    /// The groups that are still starting, `at` that time after the node became empty.
    pub fn arriving(&mut self, db: &ClusterDb, at: Duration) -> Vec<&str> {
        self.arriving
            .retain_mut(|watch| watch.look(Look { db, waits: None, moving: None, at }) == Verdict::Wait);
        self.arriving.iter().map(|watch| watch.group.as_str()).collect()
    }

    /// Describes the guests that did not keep running, once no group is arriving.
    pub fn interrupted(
        &self,
        db: &ClusterDb,
        status: impl Fn(&str) -> Option<GuestStatus>,
    ) -> Option<String> {
        let has_failed =
            |name: &&str| db.resources.get(*name).is_some_and(|of| of.status.state == ResourceState::Failed);
        let failed: Vec<&str> = self.names.iter().map(String::as_str).filter(has_failed).collect();
        let restarted = self.boots.iter().flat_map(|boots| boots.restarted(&status)).collect();
        let is_online =
            |name: &&str| db.resources.get(*name).is_some_and(|of| of.status.state == ResourceState::Online);
        let unsaved = self.unsaved.iter().map(String::as_str).filter(is_online).collect();
        let lists: [(&str, Vec<&str>); 3] = [
            ("were restarted from their disks, because their memory could not be moved", restarted),
            ("were restarted, because they are libvirt guests that could not be live-migrated", unsaved),
            ("have failed", failed),
        ];
        let lists = lists.iter().filter(|(_, names)| !names.is_empty());
        let texts: Vec<String> =
            lists.map(|(what, names)| format!("these VMs {what}: {}", names.join(", "))).collect();
        (!texts.is_empty()).then(|| texts.join("; "))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use csv_cluster::db::GroupState;
    use csv_requests::testbed::{Bed, n};
    use serde_json::json;

    fn status(boot: &'static str) -> impl Fn(&str) -> Option<GuestStatus> {
        move |_| crate::decode(json!({ "hardware": { "boot_id": boot } })).ok()
    }

    fn bed(how: MoveKind, kind: &str) -> (Bed, Guests) {
        let mut bed = Bed::nodes(2);
        bed.machine("vm", 1);
        bed.db.groups.get_mut("vm").unwrap().policy.move_kind = how;
        kind.clone_into(&mut bed.db.resources.get_mut("vm").unwrap().kind);
        let guests = Guests::before_drain(&bed.db, n(1), status("first"));
        (bed, guests)
    }

    #[test]
    fn a_restart_is_reported_unless_the_policy_asks_for_it() {
        let after = |how, kind, boot| {
            let (bed, guests) = bed(how, kind);
            guests.interrupted(&bed.db, status(boot))
        };
        assert_eq!(after(MoveKind::Live, names::MACHINE, "first"), None);
        assert!(after(MoveKind::Quick, names::MACHINE, "second").unwrap().ends_with("moved: vm"));
        assert_eq!(after(MoveKind::Shutdown, names::MACHINE, "second"), None);
        assert_eq!(after(MoveKind::Live, names::DOMAIN, "first"), None);
        assert!(after(MoveKind::Quick, names::DOMAIN, "first").unwrap().ends_with("live-migrated: vm"));
    }

    #[test]
    fn a_guest_that_hangs_does_not_hold_up_the_drain() {
        let mut bed = Bed::nodes(2);
        for (name, node) in [("a", 1), ("b", 2), ("c", 1)] {
            bed.machine(name, node);
        }
        let (_release, released) = mpsc::channel::<GuestStatus>();
        let status =
            move |name: &str| if name == "c" { released.recv().ok() } else { Some(GuestStatus::default()) };
        assert_eq!(Vec::from_iter(replies(&bed.db, n(1), status).into_keys()), ["a"]);
    }

    #[test]
    fn a_guest_is_judged_when_its_group_has_started_or_failed() {
        let (mut bed, mut guests) = bed(MoveKind::Quick, names::MACHINE);
        bed.db.groups.get_mut("vm").unwrap().state = GroupState::Pending;
        assert_eq!(guests.arriving(&bed.db, Duration::ZERO), ["vm"]);
        bed.db.groups.get_mut("vm").unwrap().state = GroupState::Online;
        assert!(guests.arriving(&bed.db, Duration::ZERO).is_empty());
        bed.db.resources.get_mut("vm").unwrap().status.state = ResourceState::Failed;
        assert_eq!(guests.interrupted(&bed.db, |_| None).unwrap(), "these VMs have failed: vm");
    }
}
