//! Converts the properties with which a cluster below feature level 10 recorded its disk moves and formats.

use crate::kinds::move_disk::MoveDisk;
use crate::runner::{self, Requester};
use crate::{Backend, Result, machine};
use csv_api_client::model::ProblemKind;
use csv_api_client::model::{Problem, Role};
use csv_cluster::db::{Batch, Claim, ClusterDb, Command, OperationChange};
use csv_vm::disk_move::Plan;
use serde::Deserialize;

const PREFIXES: [&str; 2] = ["disk-move.", "formatting."];

#[derive(Debug, Deserialize)]
struct Move {
    vm: String,
    plan: Plan,
}

fn leftovers(db: &ClusterDb) -> impl Iterator<Item = (&String, &String)> {
    PREFIXES.iter().flat_map(|prefix| db.properties_with(prefix))
}

fn is_adopted(db: &ClusterDb, key: &str) -> bool {
    db.operations.holder(None, |claim| *claim == Claim::activity(key)).is_some()
}

pub(crate) fn is_pending(db: &ClusterDb) -> bool {
    leftovers(db).next().is_some()
}

/// Until its conversion, no claim protects the files of an interrupted move.
pub(crate) fn check_done(db: &ClusterDb) -> Result<()> {
    if !leftovers(db).any(|(key, _)| key.starts_with(PREFIXES[0]) && !is_adopted(db, key)) {
        return Ok(());
    }
    Err(Problem::new(
        ProblemKind::Conflict,
        "the interrupted tasks of an earlier release are being converted",
        "Repeat the command.",
    ))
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
            (record.stage.step, record.stage.can_cancel) = (machine::UNDO.to_owned(), false);
            commands.push(Command::Operation(Box::new(OperationChange::Begin(record))));
        }
        let expect_properties = [(key.clone(), Some(value.clone()))].into();
        node.order(Command::Batch(Batch { expect_properties, commands, ..Batch::default() }))?;
    }
    Ok(())
}
