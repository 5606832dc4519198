//! The properties that wait for their conversion by `migrate`.

use crate::Result;
use csv_api_client::model::{Problem, ProblemKind};
use csv_cluster::db::{Claim, ClusterDb};

const PREFIXES: [&str; 2] = ["disk-move.", "formatting."];

pub(crate) fn leftovers(db: &ClusterDb) -> impl Iterator<Item = (&String, &String)> {
    PREFIXES.iter().flat_map(|prefix| db.properties_with(prefix))
}

pub(crate) fn is_adopted(db: &ClusterDb, key: &str) -> bool {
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
