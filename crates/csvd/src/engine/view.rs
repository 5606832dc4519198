//! What the manager of groups sees.

use super::Engine;
use crate::membership::manager;
use csv_cluster::groups::balance::{Trigger, balance};
use csv_cluster::groups::manager::GroupView;

/// See `request::BalanceDryRun`.
pub(crate) fn balance_dry_run(engine: &Engine) -> csv_cluster::groups::balance::Balance {
    balance(&engine.db.read(), &group_view(engine), Trigger::DryRun)
}

pub(crate) fn group_view(engine: &Engine) -> GroupView {
    manager::group_view(engine, &engine.consensus, &engine.reports, &engine.disk_witness)
}
