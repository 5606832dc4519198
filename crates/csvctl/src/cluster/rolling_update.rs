//! `csvctl cluster rolling-update`: executes the steps that [`RollingUpdate`] decides on.

use crate::api::{Api, path};
use crate::args::{Names, duration_text, names};
use crate::output::{self, Bar, columns, dash, either};
use anyhow::{Context, Result, anyhow, ensure};
use csv_api_client::model::ProblemKind;
use csv_api_client::model::{ClusterStatus, NodeSpec, NodeUse, Output, PlannedMove, Problem};
use csv_node_tools::rolling_update::{Observation, Options, RollingUpdate, Step};
use csv_types::input::Unit;
use serde_json::json;
use std::collections::BTreeMap;
use std::time::{Duration, Instant};

const PLACEHOLDER: &str = "{node}";
const POLL_EVERY: Duration = Duration::from_millis(500);
/// Before anything has changed, only a brief disturbance is waited out.
const FIRST_CHECK_LIMIT: Duration = Duration::from_secs(10);
const RENEW_EVERY: Duration = Duration::from_secs(5);
/// The claim of an update that was interrupted ends sooner.
const CLAIM_LIMIT: Duration = Duration::from_secs(40);

#[derive(Debug, clap::Args)]
pub(crate) struct RollingUpdateArgs {
    /// Nodes to update, in this order, except that the node that handles the requests comes last
    /// [default: all].
    #[arg(long, value_name = "A,B", value_parser = names)]
    nodes: Option<Names>,
    /// Limit for each wait, such as for a node to come back. The drain and the command are not limited.
    #[arg(long, value_name = "DURATION", default_value = "30m", value_parser = Unit::Seconds.parser_within(1, 604_800))]
    timeout: u64,
    /// After the command, wait until the node has rebooted or its csvd was stopped and started. Use this if
    /// the command returns before the node goes down.
    #[arg(long)]
    wait_for_restart: bool,
    /// Update a cluster of two nodes that has no witness. It loses quorum if a node fails meanwhile, or does
    /// not stop gracefully.
    #[arg(long)]
    without_witness: bool,
    /// Update nodes on which guests of Proxmox VE run. Use this if the command migrates them or does not disturb them.
    #[arg(long)]
    with_proxmox_guests: bool,
    /// Only check the cluster, and show the order and the commands.
    #[arg(long)]
    dry_run: bool,
    /// Command to run on this host for each node. `{node}` is replaced by the node's name, which is also in
    /// the variable `CSV_NODE`.
    #[arg(last = true, required = true)]
    command: Vec<String>,
}

pub(super) fn run(api: &Api, args: &RollingUpdateArgs) -> Result<()> {
    let nodes = args.nodes.clone().map(|names| names.0);
    ensure!(nodes != Some(Vec::new()), "--nodes is empty; name the nodes, or omit it to update all");
    let options = Options {
        nodes: nodes.unwrap_or_default(),
        wait_for_restart: args.wait_for_restart,
        without_witness: args.without_witness,
        with_proxmox_guests: args.with_proxmox_guests,
    };
    let seen = observe(api, None)?;
    let mut driver = Driver {
        claim: path("rolling-updates", &uuid::Uuid::new_v4().to_string(), ""),
        api,
        args,
        update: RollingUpdate::plan(options, &seen)?,
    };
    if !args.command.iter().any(|word| word.contains(PLACEHOLDER)) {
        eprintln!(
            "csvctl: warning: the command has no {PLACEHOLDER}; it runs on this host, and must use CSV_NODE"
        );
    }
    let outcome = driver
        .check_all()
        .and_then(|()| if args.dry_run { Ok(()) } else { driver.update_under_claim(&seen.api_node) });
    driver.print(outcome.as_ref().err())?;
    outcome.map_err(|error| anyhow!("{error:#}\n{}", driver.update.advice()))
}

/// With a node, the observation includes its drain plan.
fn observe(api: &Api, node: Option<&str>) -> Result<Observation> {
    let ClusterStatus { node: api_node, quorum, .. } = api.get("/v1/status")?;
    // Only the database has the incarnations. The rest of it is not parsed, because the command may upgrade csvd.
    let nodes = api.get::<Output>("/v1/database")?.output["nodes"].take();
    let nodes: BTreeMap<u32, _> =
        serde_json::from_value(nodes).context("the list of nodes is not understood")?;
    let moves = node.map(|node| drain_plan(api, node)).transpose()?.unwrap_or_default();
    Ok(Observation {
        api_node,
        quorum,
        nodes: nodes.into_values().collect(),
        rebooting: api
            .get::<Vec<csv_api_client::model::Node>>("/v1/nodes")?
            .into_iter()
            .filter(|node| node.reboot_pending)
            .map(|node| node.name)
            .collect(),
        volumes: api.get("/v1/volumes")?,
        moves,
    })
}

fn drain_plan(api: &Api, node: &str) -> Result<Vec<PlannedMove>> {
    api.get(&path("nodes", node, "/drain-plan"))
}

/// Takes or renews the claim.
fn hold(api: &Api, claim: &str) -> Result<bool> {
    api.call::<serde_json::Value>("PUT", claim, &()).map(|_| true)
}

fn set_use(api: &Api, node: &str, state: NodeUse) -> Result<()> {
    api.order("PUT", &path("nodes", node, ""), &NodeSpec { state }).map(drop)
}

/// Repeats `attempt` until it returns true. Errors are retried until `limit`, because csvd may be restarting.
fn retry(limit: Duration, mut attempt: impl FnMut() -> Result<bool>) -> Result<()> {
    let (start, bar) = (Instant::now(), Bar::new());
    let is_denied =
        |problem: &Problem| matches!(problem.kind, ProblemKind::NotSignedIn | ProblemKind::Forbidden);
    let outcome = loop {
        match attempt() {
            Ok(true) => break Ok(()),
            Ok(false) => bar.show("checking".to_owned(), None),
            Err(error) if error.downcast_ref().is_some_and(is_denied) => break Err(error),
            Err(error) if start.elapsed() >= limit => {
                break Err(
                    error.context(format!("timed out after {}", duration_text(limit.as_secs() * 1000)))
                );
            }
            Err(error) => bar.show(format!("waiting: {error:#}"), None),
        }
        std::thread::sleep(POLL_EVERY);
    };
    bar.clear();
    outcome
}

struct Driver<'a> {
    api: &'a Api,
    args: &'a RollingUpdateArgs,
    update: RollingUpdate,
    /// The path of this update's claim.
    claim: String,
}

impl Driver<'_> {
    fn limit(&self) -> Duration {
        Duration::from_secs(self.args.timeout)
    }

    fn command(&self, node: &str) -> Vec<String> {
        self.args.command.iter().map(|word| word.replace(PLACEHOLDER, node)).collect()
    }

    /// Finds what would stop the update at a later node, before anything is changed.
    fn check_all(&self) -> Result<()> {
        let check = || {
            let mut seen = observe(self.api, None)?;
            for update in self.update.nodes() {
                seen.moves = drain_plan(self.api, &update.node)?;
                self.update.can_spare(&update.node, &seen)?;
            }
            Ok(true)
        };
        retry(self.limit().min(FIRST_CHECK_LIMIT), check).context("the rolling update cannot start")
    }

    fn update_under_claim(&mut self, api_node: &str) -> Result<()> {
        let (api, claim) = (self.api, self.claim.clone());
        retry(self.limit().min(CLAIM_LIMIT), || hold(api, &claim))
            .context("the rolling update cannot start")?;
        let outcome = std::thread::scope(|threads| {
            let (_running, ended) = std::sync::mpsc::channel::<()>();
            let claim = &claim;
            threads.spawn(move || {
                while ended.recv_timeout(RENEW_EVERY) == Err(std::sync::mpsc::RecvTimeoutError::Timeout) {
                    let _checked_before_each_drain = hold(api, claim);
                }
            });
            self.update_all(api_node)
        });
        let _expires_otherwise = api.call::<serde_json::Value>("DELETE", &claim, &());
        outcome
    }

    fn update_all(&mut self, api_node: &str) -> Result<()> {
        while let Some((node, step)) = self.update.current().map(|(node, step)| (node.to_owned(), step)) {
            let activity = match step {
                Step::Check => "checking that the cluster can spare it",
                Step::Drain => "draining",
                Step::Confirm => "checking again after the drain",
                Step::Run => "running the command",
                Step::Recover => "waiting until it is up and can use its volumes",
                Step::Resume => "resuming",
            };
            eprintln!("{node}: {activity}");
            let resumes =
                self.update.nodes().iter().any(|update| update.node == node && !update.stays_paused);
            if step == Step::Run && resumes && self.api.local.is_some() && node == api_node {
                eprintln!(
                    "{node}: if the command reboots this host, run `csvctl node resume {node}` afterwards"
                );
            }
            self.execute(&node, step)
                .with_context(|| format!("the rolling update stopped at {node} while {activity}"))?;
        }
        Ok(())
    }

    fn execute(&mut self, node: &str, step: Step) -> Result<()> {
        match step {
            Step::Check | Step::Confirm | Step::Recover => {
                return retry(self.limit(), || {
                    let seen = observe(self.api, Some(node)).inspect_err(|_| self.update.lose_contact())?;
                    Ok(self.update.observe(&seen)?)
                });
            }
            Step::Drain => {
                retry(self.limit(), || hold(self.api, &self.claim))?;
                set_use(self.api, node, NodeUse::Drained)?;
            }
            Step::Run => self.run_command(node)?,
            Step::Resume => retry(self.limit(), || set_use(self.api, node, NodeUse::Active).map(|()| true))?,
        }
        self.update.advance();
        Ok(())
    }

    fn run_command(&self, node: &str) -> Result<()> {
        let words = self.command(node);
        let (program, arguments) = words.split_first().context("the command is empty")?;
        let mut command = std::process::Command::new(program);
        command.args(arguments).env("CSV_NODE", node);
        if self.api.json {
            command.stdout(std::io::stderr());
        }
        let status = command.status().with_context(|| format!("cannot run {program}"))?;
        ensure!(status.success(), "{program} failed with {status}");
        Ok(())
    }

    fn print(&self, error: Option<&anyhow::Error>) -> Result<()> {
        let nodes = self.update.nodes();
        if self.api.json {
            let nodes = nodes
                .iter()
                .map(|of| output::merged(json!(of), json!({ "command": self.command(&of.node) })));
            let failure = error.zip(self.update.current()).map(|(error, (node, step))| {
                json!({ "node": node, "step": step, "error": format!("{error:#}"), "next": self.update.advice() })
            });
            return output::json(&json!({ "nodes": Vec::from_iter(nodes), "failure": failure }));
        }
        let rows = nodes.iter().map(|of| {
            let note = dash(either(of.stays_paused, "stays paused", ""));
            [of.node.clone(), either(of.updated, "yes", "no"), note, self.command(&of.node).join(" ")]
        });
        print!("{}", columns(["NODE", "UPDATED", "NOTE", "COMMAND"], rows));
        Ok(())
    }
}
