//! What the manager of groups sees.

use super::Engine;
use crate::node::clock::unix_ms;
use csv_cluster::groups::balance::{Trigger, balance};
use csv_cluster::groups::manager::GroupView;

/// What the manager of groups sees.
pub(crate) fn group_view(engine: &Engine) -> GroupView {
    let offset_s = jiff::Zoned::now().offset().seconds();
    GroupView {
        now_unix_ms: engine.proposer.cluster_ms(),
        wall_unix_ms: unix_ms(),
        utc_offset_min: offset_s / 60,
        me: engine.me(),
        reports: engine.reports.all(engine.incarnation()),
        quorum_age_ms: Some(engine.quorum.quorum_age_ms()),
        alone_ms: engine.disk_witness.alone_ms(),
        led_ms: None,
    }
}

/// See `request::BalanceDryRun`.
pub(crate) fn balance_dry_run(engine: &Engine) -> csv_cluster::groups::balance::Balance {
    balance(&engine.db.read(), &group_view(engine), Trigger::DryRun)
}
