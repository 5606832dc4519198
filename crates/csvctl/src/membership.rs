//! The commands by which this host enters or leaves a cluster. They go to its own csvd, and need neither quorum nor the API.

use crate::output::{self, during};
use crate::target::Target;
use anyhow::bail;
use csv_node_tools::node;
use csv_requests::request::{self, Ask};
use csv_types::config::LocalConfig;
use csv_types::input::Unit;
use serde_json::json;
use std::io::{BufRead, IsTerminal, Write};
use std::net::IpAddr;
use std::time::Duration;

/// For a graceful stop. csvd bounds its own waits by the guests' shutdown timeouts, each of which can be a day.
pub(crate) const STOP_LIMIT: Duration = Duration::from_secs(7 * 86_400);

#[derive(Debug, Clone, Copy, clap::Args)]
pub(crate) struct OpenFiles {
    /// Seconds to wait for processes to close their files on volumes.
    #[arg(long, default_value_t = 10, value_parser = Unit::Seconds.parser_within(0, 3600))]
    wait_s: u64,
    /// Stop anyway after the wait, even if this node owns a volume that no other can take. Processes with open files get I/O
    /// errors.
    #[arg(long)]
    force: bool,
}

impl OpenFiles {
    pub(crate) fn wait(self, config: &LocalConfig) -> anyhow::Result<()> {
        csv_node_tools::open_files::wait(config, self.wait_s, self.force)
    }
}

/// Sends a request that may wait until this node's groups are offline.
pub(crate) fn ask<R: Ask>(config: &LocalConfig, doing: &str, request: R) -> anyhow::Result<R::Answer> {
    during(doing, || node::ask_socket(&node::socket(config), request, STOP_LIMIT))
}

/// Changes this host's membership. The request is built on the node, because it may read standard input.
pub(crate) fn change<R: Ask>(
    target: &Target,
    json: bool,
    [doing, done]: [&str; 2],
    request: impl FnOnce(&LocalConfig) -> anyhow::Result<R>,
) -> anyhow::Result<()> {
    let config = target.enter()?;
    ask(&config, doing, request(&config)?)?;
    output::result(json, &json!({ "node": config.node }), done);
    Ok(())
}

/// `csvctl cluster reconnect`.
pub(crate) fn reconnect(config: &LocalConfig, addrs: &[IpAddr], json: bool) -> anyhow::Result<()> {
    let found = ask(config, "contacting the nodes", request::Reconnect { addrs: addrs.to_vec() })?;
    let (mut nodes, mut lines, mut failures) = (Vec::new(), Vec::new(), Vec::new());
    for (addr, node) in addrs.iter().zip(found) {
        match node {
            Ok(name) => {
                lines.push(format!("found {name} at {addr}"));
                nodes.push(json!({ "node": name, "addr": addr }));
            }
            Err(why) => failures.push(format!("cannot reconnect to {addr}: {why}")),
        }
    }
    if !nodes.is_empty() {
        output::result(json, &json!(nodes), &lines.join("\n"));
    }
    if !failures.is_empty() {
        bail!("{}; check the address and that csvd runs there, then repeat the command", failures.join("; "));
    }
    Ok(())
}

/// Arguments of `csvctl cluster start`.
#[derive(Debug, clap::Args)]
pub(crate) struct StartArgs {
    /// Start this node alone, without quorum.
    #[arg(long, required = true)]
    force: bool,
    /// Confirm with the cluster name instead of at the prompt.
    #[arg(long, value_name = "CLUSTER")]
    yes_i_know: Option<String>,
}

const WARNING: &str = "\
FORCED START. This node will form the cluster alone.

  * Changes that the other nodes committed and this node has not received are LOST.
  * If another node of the cluster is running, or starts before this one can reach it, TWO clusters will compete for
    the same LUNs (split brain). Make sure that every other node is powered off or disconnected from the storage.
  * The other nodes rejoin automatically when they start and reach this node. A node that has committed changes in
    the meantime stops instead, and must rejoin with `csvctl cluster rejoin`.
";

/// Starts this node without quorum, after a warning.
pub(crate) fn start(config: &LocalConfig, args: &StartArgs, json: bool) -> anyhow::Result<()> {
    debug_assert!(args.force);
    eprintln!("{WARNING}");
    let name = match &args.yes_i_know {
        Some(name) => name.clone(),
        None => ask_name()?,
    };
    node::ask(config, request::ForceStart { name: name.clone() })?;
    output::result(
        json,
        &json!({ "name": name }),
        &format!("starting {name} on this node alone; see `csvctl cluster status`"),
    );
    Ok(())
}

fn ask_name() -> anyhow::Result<String> {
    if !std::io::stdin().is_terminal() {
        bail!("cannot ask for confirmation without a terminal; to confirm, repeat with --yes-i-know CLUSTER");
    }
    eprint!("Type the name of the cluster to continue: ");
    std::io::stderr().flush()?;
    let mut line = String::new();
    std::io::stdin().lock().read_line(&mut line)?;
    Ok(line.trim().to_owned())
}
