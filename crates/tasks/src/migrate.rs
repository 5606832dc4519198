//! Converts the properties with which a cluster below feature level 10 recorded its disk moves and formats.

use crate::runner;
use crate::runner::Requester;
use crate::runner::leftovers::{is_adopted, leftovers};
use crate::runner::steps;
use crate::vms::move_disk::MoveDisk;
use crate::{Backend, Result};
use csv_api_client::model::Role;
use csv_cluster::db::{Batch, ClusterDb, Command, OperationChange};
use csv_vm::disk_move::Plan;
use serde::Deserialize;

#[derive(Debug, Deserialize)]
struct Move {
    vm: String,
    plan: Plan,
}

/// Replaces the property of each move with an operation that is in its undo step. Adoption then drives it like any other.
pub(crate) fn convert(node: &dyn Backend, db: &ClusterDb) -> Result<()> {
    for (key, value) in leftovers(db) {
        let mut commands = vec![Command::Property { key: key.clone(), value: None }];

        if let Ok(Move { vm, plan }) = serde_json::from_str(value)
            && !is_adopted(db, key)
        {
            let by = Requester {
                has_effects: false,
                user: "the cluster".to_owned(),
                needs: Role::Administer,
                expect: Default::default(),
            };
            let mut record = runner::new_record(node, &by, &MoveDisk::interrupted(node, db, vm, plan))?;
            (record.stage.step, record.stage.can_cancel) = (steps::UNDO.to_owned(), false);
            commands.push(Command::Operation(Box::new(OperationChange::Begin(record))));
        }
        let expect_properties = [(key.clone(), Some(value.clone()))].into();
        node.order(Command::Batch(Batch { expect_properties, commands, ..Batch::default() }))?;
    }
    Ok(())
}
