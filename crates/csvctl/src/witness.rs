//! `csvctl quorum set --disk` and `--node`, `csvctl cluster start --force`: the witness, and the way out when quorum is lost for good.

use crate::admin;
use crate::output;
use anyhow::bail;
use csv_admin::request;
use csv_types::config::LocalConfig;
use serde_json::json;
use std::io::{BufRead, IsTerminal, Write};
use std::net::IpAddr;
use std::path::{Path, PathBuf};

/// How long the token of a witness node is good.
const TOKEN_VALID_S: u64 = 3600;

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

/// Makes a disk witness.
pub(crate) fn set_disk(
    config: &LocalConfig,
    device: &Path,
    name: &str,
    force: bool,
    json: bool,
) -> anyhow::Result<()> {
    // csvd opens it, and has another directory.
    let device: PathBuf = std::path::absolute(device)?;
    let bar = crate::cluster::waiting("creating the disk witness");
    let request = request::MakeDiskWitness { device: device.clone(), name: name.to_owned(), force };
    let made = admin::ask_cluster(config, request);
    bar.finish_and_clear();
    let warnings = made?;
    output::result(
        json,
        &json!({ "name": name, "device": device.to_string_lossy() }),
        &format!("{} is now the disk witness {name}", device.display()),
    );
    for warning in &warnings {
        eprintln!("WARNING: {warning}");
    }
    if !warnings.is_empty() {
        eprintln!(
            "a node that cannot see the witness LUN cannot use it to keep quorum: give the node a path to \
             the LUN, or set its device as \"{name}\" in [local.luns] of its /etc/csv/csv.toml and \
             restart its csvd"
        );
    }
    Ok(())
}

/// Names a witness node and prints its token.
pub(crate) fn set_node(config: &LocalConfig, addr: IpAddr, name: &str, json: bool) -> anyhow::Result<()> {
    let request = request::SetWitnessNode { name: name.to_owned(), addr, valid_s: TOKEN_VALID_S };
    let token = admin::ask_cluster(config, request)?;
    output::result(
        json,
        &json!({ "name": name, "address": addr, "join_token": token }),
        &format!(
            "the witness node is {name} ({addr}). On that host, set node = \"{name}\" and addr = \"{addr}\" \
         in /etc/csv/csv.toml, then run:\n  csvd --witness\n  csvctl cluster join {token}"
        ),
    );
    Ok(())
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
    admin::ask_cluster(config, request::ForceStart { name: name.clone() })?;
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
