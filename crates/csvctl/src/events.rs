//! `csvctl events`: the cluster's log, or with `--local` what this node's csvd and csvfs decided or saw.

use crate::api::Api;
use crate::output::{self, dash, or_dash, rfc3339};
use crate::target::Target;
use csv_api_client::client;
use csv_api_client::model::Event;
use csv_api_client::text::word;
use csv_node_tools::node;
use csv_types::admin::{self, Answer, Request};
use csv_types::config::LocalConfig;
use csv_types::input::one_line;
use serde_json::{Value, json};
use std::io::{ErrorKind, Write, stdout};
use std::time::Duration;

/// How often new events are asked for with `--follow`.
const FOLLOW_EVERY: Duration = Duration::from_millis(500);

/// Arguments of `csvctl events`.
#[derive(Debug, clap::Args)]
pub(crate) struct EventsArgs {
    /// Show this node's local log, which has more detail and needs no quorum.
    #[arg(long)]
    local: bool,
    /// Keep printing new events as they occur.
    #[arg(long, short)]
    follow: bool,
    /// Show only events with a number greater than this.
    #[arg(long, default_value_t = 0)]
    after: u64,
}

struct Entry {
    number: u64,
    object: Value,
    line: String,
}

/// Prints events, oldest first; with `json` an array, or one object per line when following.
pub(crate) fn run(args: &EventsArgs, target: &Target, json: bool) -> anyhow::Result<()> {
    let (api, mut after) = (target.api(json)?, args.after);
    let local = args.local.then(|| target.enter()).transpose()?;
    loop {
        let news = local.as_ref().map_or_else(|| of_cluster(&api, after), |config| of_node(config, after))?;
        after = news.last().map_or(after, |entry| entry.number);
        if json && !args.follow {
            return output::json(&news.into_iter().map(|entry| entry.object).collect::<Value>());
        }
        let line = |entry: Entry| one_line(&if json { entry.object.to_string() } else { entry.line }) + "\n";
        write_out(&news.into_iter().map(line).collect::<String>())?;
        if !args.follow {
            return Ok(());
        }
        std::thread::sleep(FOLLOW_EVERY);
    }
}

fn of_cluster(api: &Api, after: u64) -> anyhow::Result<Vec<Entry>> {
    let entry = |Event { number, code, at_unix_ms, severity, node, node_id, subject, message, .. }| {
        let (at, level, node) = (rfc3339(at_unix_ms), word(severity).to_uppercase(), or_dash(node.as_ref()));
        let object = json!({
            "number": number, "id": code, "at_unix_ms": at_unix_ms, "node": node_id,
            "subject": subject, "level": severity, "message": message,
        });
        Entry { number, object, line: format!("{number} {at} {level} {code} {node} {subject}: {message}") }
    };
    Ok(api.get::<Vec<Event>>(&format!("/v1/events?after={after}"))?.into_iter().map(entry).collect())
}

fn of_node(config: &LocalConfig, after: u64) -> anyhow::Result<Vec<Entry>> {
    let answer = client::ask_socket(&node::socket(config), &Request::Events { after }, client::LIMIT)?;
    let Answer::Events { events } = answer else {
        anyhow::bail!(
            "unexpected response from csvd (expected events); csvctl and csvd must be the same version"
        );
    };
    let entry = |of: admin::Event| Entry {
        number: of.seq,
        object: json!(of),
        line: format!("{} {} {} {}: {}", rfc3339(of.unix_ms), of.node, dash(of.volume), of.kind, of.message),
    };
    Ok(events.into_iter().map(entry).collect())
}

/// A reader that has gone (`| head`) is no error; it ends the command.
fn write_out(text: &str) -> anyhow::Result<()> {
    match stdout().write_all(text.as_bytes()).and_then(|()| stdout().flush()) {
        Err(e) if e.kind() == ErrorKind::BrokenPipe => std::process::exit(0),
        other => Ok(other?),
    }
}
