//! `csvctl cluster shutdown`.

use crate::api::Api;
use crate::output::Bar;
use anyhow::bail;
use csv_api_client::model::{Shutdown, ShutdownStage};
use serde_json::json;
use std::io::IsTerminal;
use std::time::{Duration, Instant};

const POLL: Duration = Duration::from_millis(200);
/// For a csvd that restarts during the shutdown to answer again.
const SILENCE_LIMIT: Duration = Duration::from_secs(10);

#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    /// Go ahead although guests that the cluster does not manage are running from its volumes.
    #[arg(long)]
    force: bool,
    /// Do not wait until the nodes have stopped.
    #[arg(long)]
    no_wait: bool,
}

pub(super) fn run(args: &Args, api: &Api) -> anyhow::Result<()> {
    api.attempt("POST", &format!("/v1/shutdown?force={}", args.force), &())?;
    if args.no_wait {
        return api
            .show(&json!({ "stage": ShutdownStage::Groups }), || "the cluster is shutting down".to_owned());
    }
    let done = follow(api)?;
    done.warnings.iter().rev().for_each(|warning| eprintln!("csvctl: warning: {warning}"));
    api.show(&done, || {
        "the cluster has shut down, and the hosts can be powered off; it starts again when they boot"
            .to_owned()
    })
}

fn follow(api: &Api) -> anyhow::Result<Shutdown> {
    let (bar, mut last, mut heard) = (Bar::new(), "the shutdown was ordered".to_owned(), Instant::now());
    loop {
        match api.get::<Shutdown>("/v1/shutdown") {
            Ok(progress) if progress.stage == ShutdownStage::Done => {
                bar.clear();
                return Ok(progress);
            }
            Ok(progress) if progress.stage != ShutdownStage::None => {
                let text = describe(&progress);
                // A UPS script's log has no progress bar.
                if text != last && !std::io::stderr().is_terminal() {
                    eprintln!("csvctl: {text}");
                }
                (last, heard) = (text, Instant::now());
                bar.show(last.clone(), None);
            }
            Ok(_) | Err(_) if heard.elapsed() < SILENCE_LIMIT => {}
            Ok(_) | Err(_) => {
                bar.clear();
                bail!(
                    "this node has left the shutdown without seeing its end (last: {last}); check with `systemctl status csvd` that \
                     every node has stopped before you cut the power"
                );
            }
        }
        std::thread::sleep(POLL);
    }
}

fn describe(progress: &Shutdown) -> String {
    let list = |names: &[String]| match names.split_at_checked(3).filter(|(_, rest)| !rest.is_empty()) {
        Some((first, rest)) => format!("{} and {} more", first.join(", "), rest.len()),
        None => names.join(", "),
    };
    match progress.stage {
        ShutdownStage::Groups if progress.stopping_groups.is_empty() => {
            format!("waiting for {}", list(&progress.waiting_groups))
        }
        ShutdownStage::Groups if progress.waiting_groups.is_empty() => {
            format!("stopping {}", list(&progress.stopping_groups))
        }
        ShutdownStage::Groups => {
            format!(
                "stopping {}; {} more to follow",
                list(&progress.stopping_groups),
                progress.waiting_groups.len()
            )
        }
        ShutdownStage::Programs => "waiting for other programs to close their files".to_owned(),
        ShutdownStage::Volumes | ShutdownStage::Done | ShutdownStage::None => {
            format!("unmounting the volumes on {}", list(&progress.nodes))
        }
    }
}
