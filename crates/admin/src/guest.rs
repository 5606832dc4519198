//! What the `status` verb of a VM reveals: changes that wait for a cold start, and whether a move has kept the guest running.

use crate::model::PendingChange;
use crate::names::resources_of;
use csv_cluster::db::{ClusterDb, MoveKind, Resource, ResourceState};
use csv_resource::types::vm;
use serde_json::Value;
use std::collections::BTreeMap;

/// The verb. It changes nothing.
pub const STATUS: &str = "status";

/// The edits of `machine` that its guest does not run with. `None` if the status does not report its configuration.
#[must_use]
pub fn pending_changes(machine: &Resource, status: &Value) -> Option<Vec<PendingChange>> {
    let running = serde_json::from_value(status["properties"].clone()).ok()?;
    let change =
        |vm::Difference { property, running, configured }| PendingChange { property, running, configured };
    Some(vm::differences(&running, &machine.properties).into_iter().map(change).collect())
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
        status: impl Fn(&str) -> Option<Value>,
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
            if machine.kind == crate::names::MACHINE {
                let boot = at_rest.then(|| boot_id(status(name))).flatten();
                boots.0.extend(boot.map(|boot| (name.clone(), boot)));
            } else if how == MoveKind::Quick {
                return Err(format!(
                    "{name} is a libvirt guest, which the cluster cannot save, so a quick move would restart it; use a live \
                     move, or a move with shutdown"
                ));
            }
        }
        Ok(boots)
    }

    /// Queries them again after the move.
    ///
    /// # Errors
    /// A guest has lost its memory.
    pub fn check(&self, status: impl Fn(&str) -> Option<Value>) -> Result<(), String> {
        let restarted =
            self.0.iter().filter(|(name, boot)| boot_id(status(name)).is_some_and(|now| now != **boot));
        let names: Vec<&str> = restarted.map(|(name, _)| name.as_str()).collect();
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
fn boot_id(status: Option<Value>) -> Option<String> {
    status?["hardware"]["boot_id"].as_str().map(str::to_owned)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testbed::Bed;
    use serde_json::json;

    #[test]
    fn a_move_that_restarts_a_guest_is_an_error() {
        let mut bed = Bed::nodes(2);
        bed.machine("vm", 1);
        let status = |boot: &'static str| move |_: &str| Some(json!({ "hardware": { "boot_id": boot } }));
        let boots = |db: &ClusterDb, how| Boots::before_move(db, "vm", how, status("first"));
        let quick = boots(&bed.db, MoveKind::Quick).unwrap();
        assert_eq!(quick.check(status("first")), Ok(()));
        assert!(quick.check(status("second")).unwrap_err().contains("memory of vm"));
        assert_eq!(boots(&bed.db, MoveKind::Shutdown).unwrap().check(status("second")), Ok(()));
        bed.db.resources.get_mut("vm").unwrap().kind = crate::names::DOMAIN.to_owned();
        assert!(boots(&bed.db, MoveKind::Quick).is_err() && boots(&bed.db, MoveKind::Live).is_ok());
    }
}
