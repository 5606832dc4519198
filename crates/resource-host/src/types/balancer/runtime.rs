//! HAProxy's runtime API.

use super::config::POOL;
use super::pool::{Admin, Server, Servers};
use crate::api::Failure;
use std::collections::BTreeMap;
use std::io::{self, Read, Write};
use std::os::unix::net::UnixStream;
use std::path::PathBuf;
use std::time::Duration;

const REPLY_LIMIT: Duration = Duration::from_secs(5);
const REPLY_BYTES_MAX: u64 = 4 << 20;
/// Bits of `srv_admin_state` and `srv_check_state` in `show servers state`.
const MAINTENANCE: u64 = 0x01;
const DRAIN: u64 = 0x08;
const CHECK_ENABLED: u64 = 0x04;

/// The path of the admin socket.
#[derive(Debug)]
pub(super) struct Runtime(pub(super) PathBuf);

impl Runtime {
    pub(super) fn run(&self, command: &str) -> Result<String, Failure> {
        let exchange = || {
            let mut socket = UnixStream::connect(&self.0)?;
            socket.set_read_timeout(Some(REPLY_LIMIT))?;
            socket.write_all(format!("{command}\n").as_bytes())?;
            io::read_to_string(socket.take(REPLY_BYTES_MAX))
        };
        exchange().map_err(|error| {
            Failure::new(format!("haproxy does not respond on {}: {error}", self.0.display()))
        })
    }

    /// The statistics alone do not show whether an unhealthy server is being drained.
    pub(super) fn servers(&self) -> Result<Servers, Failure> {
        let (states, statistics) = (self.run(&format!("show servers state {POOL}"))?, self.run("show stat")?);
        parse(&states, &statistics).ok_or_else(|| Failure::new("the status of haproxy is not understood"))
    }
}

/// The rows after a header line that starts with `#`.
fn table(text: &str, separator: char) -> Option<Vec<BTreeMap<&str, &str>>> {
    let (head, rows) = text.split_once("# ")?.1.split_once('\n')?;
    let rows = rows.lines().filter(|row| !row.is_empty());
    Some(rows.map(|row| head.split(separator).zip(row.split(separator)).collect()).collect())
}

fn parse(states: &str, statistics: &str) -> Option<Servers> {
    let statistics = table(statistics, ',')?;
    let server = |state: &BTreeMap<&str, &str>| {
        let name = state.get("srv_name")?;
        let counted = statistics.iter().find(|row| row.get("svname") == Some(name))?;
        let number = |key| state.get(key).or(counted.get(key))?.parse::<u64>().ok();
        let server = Server {
            id: number("srv_id")?.try_into().ok()?,
            admin: match number("srv_admin_state")? {
                bits if bits & MAINTENANCE != 0 => Admin::Maintenance,
                bits if bits & DRAIN != 0 => Admin::Drain,
                _ => Admin::Ready,
            },
            is_checked: number("srv_check_state")? & CHECK_ENABLED != 0,
            is_healthy: number("srv_op_state")? != 0,
            check: describe(counted.get("check_status")?, counted.get("check_code")?),
            connections: number("scur")?,
            total: number("stot")?,
        };
        Some(((*name).to_owned(), server))
    };
    table(states, ' ')?.iter().map(server).collect()
}

fn describe(status: &str, code: &str) -> String {
    // A star marks a check in progress.
    match status.trim_start_matches(['*', ' ']) {
        "L4OK" => "connected".to_owned(),
        "L4CON" => "connection failed".to_owned(),
        "L4TOUT" => "connection timed out".to_owned(),
        "L7OK" | "L7STS" => format!("HTTP status {code}"),
        "L7TOUT" => "response timed out".to_owned(),
        "L7RSP" => "invalid HTTP response".to_owned(),
        "" | "INI" | "UNK" => "not checked".to_owned(),
        other => other.to_owned(),
    }
}
