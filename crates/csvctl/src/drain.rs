//! `csvctl node pause`, `resume` and `drain`, by the API.

use crate::api::Api;
use csv_admin::model::{Change, NodeSpec, NodeUse, PlannedMove};
use csv_admin::rest::segment;

/// Prints what a drain would move.
pub(crate) fn plan(api: &Api, node: &str) -> anyhow::Result<()> {
    let moves: Vec<PlannedMove> = api.get(&format!("/v1/nodes/{}/drain-plan", segment(node)))?;
    api.print(moves, ["KIND", "NAME", "TO", "NOTE"], |one| [one.kind, one.name, one.to.join(","), one.note])
}

/// Says what a node is used for. A drain goes on whether or not somebody waits for it.
pub(crate) fn set_use(api: &Api, node: &str, state: NodeUse, waits: bool) -> anyhow::Result<()> {
    let (path, spec) = (format!("/v1/nodes/{}", segment(node)), NodeSpec { state });
    if waits {
        api.order("PUT", &path, &spec).map(drop)
    } else {
        api.call::<Change>("PUT", &path, &spec).map(drop)
    }
}
