//! `csvctl group move` and `csvctl vm move`.

use crate::api::{Api, action, path};
use csv_api_client::model::{Move, MoveHow};

/// Options of every command that moves a group.
#[derive(Debug, Clone, Default, clap::Args)]
pub(crate) struct MoveOptions {
    /// Destination node [default: the best other node].
    #[arg(long, value_name = "NODE")]
    pub(crate) to: Option<String>,
    #[command(flatten)]
    how: How,
    /// Do not wait for the move to finish.
    #[arg(long)]
    pub(crate) no_wait: bool,
}

#[derive(Debug, Clone, Copy, Default, clap::Args)]
#[group(multiple = false)]
struct How {
    /// Live-migrate virtual machines (default). Falls back to --quick if that is not possible.
    #[arg(long)]
    live: bool,
    /// Save virtual machines to a file and resume them on the destination.
    #[arg(long)]
    quick: bool,
    /// Shut down virtual machines and start them on the destination.
    #[arg(long)]
    shutdown: bool,
}

/// Moves a group or a VM, and then calls `report`.
pub(crate) fn run(
    api: &Api,
    collection: &str,
    name: &str,
    options: MoveOptions,
    report: fn(&Api, &str) -> anyhow::Result<()>,
) -> anyhow::Result<()> {
    let MoveOptions { to, how: How { live, quick, shutdown }, no_wait } = options;
    let how = live
        .then_some(MoveHow::Live)
        .or(quick.then_some(MoveHow::Quick))
        .or(shutdown.then_some(MoveHow::Shutdown));
    let change = api.order("POST", &action(collection, name, "move", no_wait), &Move { to, how })?;
    // For the API, a move to the owner is a success. For csvctl it is an error.
    if !change.changed && change.task.is_none() {
        let now: serde_json::Value = api.get(&path(collection, name, ""))?;
        let (group, node) = (now["group"].as_str().unwrap_or(name), now["node"].as_str().unwrap_or_default());
        anyhow::ensure!(
            !now["moving"].is_null(),
            "group {group} is already on {node}; `csvctl group candidates {group}` lists the other nodes"
        );
    }
    if no_wait { Ok(()) } else { report(api, name) }
}
