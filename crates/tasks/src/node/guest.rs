//! What the `status` verb of a VM reveals: changes that wait for a cold start, and whether a move has kept the guest running.

use super::names::resources_of;
use csv_api_client::model::PendingChange;
use csv_cluster::db::{ClusterDb, MoveKind, Resource, ResourceState};
use csv_vm::qemu;
use csv_vm::reply::GuestStatus;
use std::collections::BTreeMap;

/// The edits of `machine` that its guest does not run with. `None` if the status does not report its configuration.
#[must_use]
pub fn pending_changes(machine: &Resource, status: &GuestStatus) -> Option<Vec<PendingChange>> {
    let running = status.properties.as_ref()?;
    let change =
        |qemu::Difference { property, running, configured }| PendingChange { property, running, configured };
    Some(qemu::differences(running, &machine.properties).into_iter().map(change).collect())
}

/// Why a guest does not run although its resource is online.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Halt {
    /// With the reason.
    Paused(String),
    /// Its QEMU does no work, for this reason.
    Hung(String),
    /// It runs, but its writes wait for a thaw.
    Frozen,
    /// It has shut itself down, and is configured to stay off.
    ShutDown,
}

impl Halt {
    /// `None` if the guest runs, or is in a transition that the state of its resource will show.
    #[must_use]
    pub fn of(machine: &Resource, status: &GuestStatus) -> Option<Halt> {
        let reason = match (status.status.as_str(), status.why.as_deref()) {
            ("off", _) => return may_stay_off(machine).then_some(Halt::ShutDown),
            ("hung", why) => return Some(Halt::Hung(why.unwrap_or_default().to_owned())),
            ("running", _) if status.is_frozen => return Some(Halt::Frozen),
            ("paused", None | Some("user")) => {
                format!("paused on request; `csvctl vm control {} resume` resumes it", machine.name)
            }
            ("paused" | "io-error", why) => why.unwrap_or("a disk returned an error").to_owned(),
            ("suspended" | "pmsuspended", _) => "the guest has suspended itself".to_owned(),
            _ => return None,
        };
        Some(Halt::Paused(reason))
    }
}

/// Whether the resource stays online when its guest shuts itself down.
#[must_use]
pub fn may_stay_off(machine: &Resource) -> bool {
    machine.properties.get("on_guest_shutdown").is_some_and(|action| action == "stay")
}

/// Why a group with these resources cannot be live-migrated, so that a live move becomes a quick one.
pub fn live_obstacle<'a>(resources: impl IntoIterator<Item = &'a Resource>) -> Option<String> {
    resources.into_iter().find_map(|resource| {
        let (name, state) = (&resource.name, resource.status.state);
        if resource.is_machine() {
            let is_settled = matches!(state, ResourceState::Online | ResourceState::Offline);
            return (!is_settled).then(|| format!("virtual machine {name} is {state}"));
        }
        (state != ResourceState::Offline && resource.kind != csv_types::groups::VOLUME).then(|| {
            format!(
                "resource {name} ({}) can be on one node only, and the VMs depend on the other resources in their group",
                resource.kind
            )
        })
    })
}

/// The boot IDs of the guests that a move is to keep running, by VM.
#[derive(Debug, Default)]
pub struct Boots(BTreeMap<String, String>);

impl Boots {
    /// Queries the VMs of `group` before it is moved. `status` runs the verb.
    ///
    /// # Errors
    /// The move could only restart a guest.
    pub fn before_move(
        db: &ClusterDb,
        group: &str,
        how: MoveKind,
        status: impl Fn(&str) -> Option<GuestStatus>,
    ) -> Result<Boots, String> {
        let mut boots = Boots::default();
        // A VM that is being moved replies only afterwards.
        let at_rest = db.groups.get(group).is_some_and(|group| {
            db.group_owner_stands(group)
                && !matches!(group.state, csv_cluster::db::GroupState::Releasing { .. })
        });
        let running = |of: &&Resource| of.is_machine() && of.status.state == ResourceState::Online;
        for machine in resources_of(db, group).filter(running).filter(|_| how != MoveKind::Shutdown) {
            let name = &machine.name;
            if machine.kind == super::names::MACHINE {
                let boot = at_rest.then(|| boot_id(status(name))).flatten();
                boots.0.extend(boot.map(|boot| (name.clone(), boot)));
            } else if how == MoveKind::Quick {
                return Err(format!(
                    "{name} is a libvirt guest, which the cluster cannot save, so a quick move would restart it; use a live \
                     move, or a move with shutdown"
                ));
            } else if at_rest && let Some(why) = live_obstacle(resources_of(db, group)) {
                return Err(format!(
                    "group {group} cannot be live-migrated: {why}; {name} is a libvirt guest, which the cluster cannot save, so \
                     the move would restart it; use a move with shutdown, or take that resource offline first"
                ));
            }
        }
        Ok(boots)
    }

    /// The VMs that report another boot ID now.
    pub fn restarted(&self, status: impl Fn(&str) -> Option<GuestStatus>) -> Vec<&str> {
        let restarted =
            self.0.iter().filter(|(name, boot)| boot_id(status(name)).is_some_and(|now| now != **boot));
        restarted.map(|(name, _)| name.as_str()).collect()
    }

    /// Queries them again after the move.
    ///
    /// # Errors
    /// A guest has lost its memory.
    pub fn check(&self, status: impl Fn(&str) -> Option<GuestStatus>) -> Result<(), String> {
        let names = self.restarted(status);
        if names.is_empty() {
            return Ok(());
        }
        Err(format!(
            "the move is complete, but the memory of {} could not be saved or resumed, so the guest was started from its disks; \
             `csvctl events` shows why",
            names.join(", ")
        ))
    }
}

/// Earlier releases report none.
fn boot_id(status: Option<GuestStatus>) -> Option<String> {
    status?.boot_id().map(str::to_owned)
}

#[cfg(test)]
mod tests {
    use super::*;
    use csv_requests::testbed::Bed;
    use serde_json::json;

    #[test]
    fn a_move_that_restarts_a_guest_is_an_error() {
        let mut bed = Bed::nodes(2);
        bed.machine("vm", 1);
        let status = |boot: &'static str| {
            move |_: &str| crate::decode(json!({ "hardware": { "boot_id": boot } })).ok()
        };
        let boots = |db: &ClusterDb, how| Boots::before_move(db, "vm", how, status("first"));
        let quick = boots(&bed.db, MoveKind::Quick).unwrap();
        assert_eq!(quick.check(status("first")), Ok(()));
        assert!(quick.check(status("second")).unwrap_err().contains("memory of vm"));
        assert_eq!(boots(&bed.db, MoveKind::Shutdown).unwrap().check(status("second")), Ok(()));
        bed.db.resources.get_mut("vm").unwrap().kind = crate::node::names::DOMAIN.to_owned();
        assert!(boots(&bed.db, MoveKind::Quick).is_err() && boots(&bed.db, MoveKind::Live).is_ok());
        let address =
            Resource { name: "ip".into(), kind: "IPAddress".into(), ..bed.db.resources["vm"].clone() };
        bed.db.resources.insert("ip".into(), address);
        assert!(boots(&bed.db, MoveKind::Live).unwrap_err().contains("resource ip"));
        assert!(boots(&bed.db, MoveKind::Shutdown).is_ok());
    }

    #[test]
    fn a_halted_guest_is_recognised_with_its_reason() {
        let mut bed = csv_requests::testbed::Bed::nodes(1);
        bed.machine("web", 1);
        let mut web = bed.db.resources["web"].clone();
        let halt = |web: &Resource, status: &str, why: Option<&str>| {
            Halt::of(web, &crate::decode(json!({ "status": status, "why": why })).unwrap())
        };
        assert_eq!(halt(&web, "io-error", Some("no space")), Some(Halt::Paused("no space".into())));
        assert!(matches!(halt(&web, "paused", None), Some(Halt::Paused(why)) if why.contains("web resume")));
        assert_eq!([halt(&web, "running", None), halt(&web, "off", None)], [None, None]);
        web.properties.insert("on_guest_shutdown".into(), "stay".into());
        assert_eq!(halt(&web, "off", None), Some(Halt::ShutDown));
    }
}
