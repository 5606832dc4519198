//! What the suites about membership need besides a lab: csvd alone, raw requests, and a machine that joins by itself.

use crate::lab::{Lab, VOLUME};
use crate::wait;
use anyhow::{Context as _, ensure};
use csv_net::{
    CallError, JoinError, JoinGrant, JoinOptions, JoinRequest, PeerAddr, Peers, PeersOptions, Secrets, Token,
};
use csv_types::NodeId;
use nix::sched::{CloneFlags, setns};
use serde_json::Value;
use std::collections::BTreeMap;
use std::fs::File;
use std::io::{BufRead as _, BufReader, Write as _};
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::Arc;
use std::time::Duration;

const DEADLINE: Duration = Duration::from_secs(60);

/// Ends csvfs of a node by a script, and waits until another one does I/O there.
///
/// # Errors
/// None does in time.
pub fn replace_csvfs(lab: &Lab, node: &str, script: &str) -> anyhow::Result<()> {
    let pid = || lab.sh(node, &format!("cat /run/csv/{VOLUME}.pid"));
    let before = pid()?;
    lab.sh(node, script)?;
    wait::until(&format!("another csvfs on {node}"), DEADLINE, || {
        let row = lab.state(node)?;
        let works = !matches!(row.mode.as_str(), "paused" | "unavailable") && row.epoch > 0;
        Ok((works && pid()? != before).then_some(()))
    })
}

/// Waits until so many nodes vote that one may fail. `node` is asked.
///
/// # Errors
/// That does not happen in time.
pub fn wait_votes(lab: &Lab, node: &str) -> anyhow::Result<()> {
    wait::until("one node to be dispensable", DEADLINE, || {
        let quorum: Value = serde_json::from_str(&lab.ctl(node, &["--json", "quorum", "show"])?)?;
        Ok((quorum["tolerates"] == 1).then_some(()))
    })
}

/// Kills csvd of a node, and nothing else of it.
///
/// # Errors
/// It does not end.
pub fn kill_csvd(lab: &Lab, node: &str) -> anyhow::Result<()> {
    // A node is a PID namespace of its own.
    lab.sh(node, "pkill -KILL -x csvd")?;
    wait::until(&format!("csvd of {node} to end"), DEADLINE, || {
        Ok(lab.sh(node, "pgrep -x csvd || true")?.trim().is_empty().then_some(()))
    })
}

/// Starts csvd of a node, and waits until it answers.
///
/// # Errors
/// It does not.
pub fn start_csvd(lab: &Lab, node: &str) -> anyhow::Result<()> {
    let csvd = lab.csvctl().with_file_name("csvd");
    let log = lab.dir().join(node).join("log/csvd.log");
    let script = format!(
        "setsid --fork {} --config /etc/csv/csv.toml </dev/null >>{} 2>&1",
        csvd.display(),
        log.display()
    );
    lab.sh(node, &script)?;
    wait::until(&format!("csvd of {node} to answer"), DEADLINE, || {
        Ok(lab.ctl(node, &["events", "--local"]).is_ok().then_some(()))
    })
}

/// Sends csvd of a node a request as JSON, and gives its answer.
///
/// # Errors
/// It cannot be asked, or refuses.
pub fn ask(lab: &Lab, node: &str, request: &Value) -> anyhow::Result<Value> {
    let answer = answer(lab, node, request)?;
    ensure!(answer["answer"] != "error", "{request}: {answer}");
    Ok(answer)
}

/// As [`ask`], with the answer that it refuses, too.
///
/// # Errors
/// It cannot be asked.
pub fn answer(lab: &Lab, node: &str, request: &Value) -> anyhow::Result<Value> {
    let pid = std::fs::read_to_string(lab.dir().join(node).join("holder.pid"))?;
    let socket = format!("/proc/{}/root/run/csv/csvd.sock", pid.trim());
    let mut stream = UnixStream::connect(&socket).with_context(|| format!("connecting to {socket}"))?;
    stream.set_read_timeout(Some(DEADLINE))?;
    writeln!(stream, "{request}")?;
    let mut line = String::new();
    BufReader::new(stream).read_line(&mut line)?;
    serde_json::from_str(&line).with_context(|| format!("answer: {line}"))
}

/// Names and numbers of all nodes, as one has them.
///
/// # Errors
/// csvctl fails or prints something else.
pub fn numbers(lab: &Lab, from: &str) -> anyhow::Result<BTreeMap<String, u64>> {
    let nodes: Vec<Value> = serde_json::from_str(&lab.ctl(from, &["node", "list", "--json"])?)?;
    nodes
        .iter()
        .map(|node| {
            let name = node["name"].as_str().context("a node without name")?;
            Ok((name.to_owned(), node["id"].as_u64().context("a node without number")?))
        })
        .collect()
}

/// State of a node, as another one has it; empty when it is none.
///
/// # Errors
/// csvctl fails or prints something else.
pub fn state_of(lab: &Lab, from: &str, node: &str) -> anyhow::Result<String> {
    let nodes: Vec<Value> = serde_json::from_str(&lab.ctl(from, &["node", "list", "--json"])?)?;
    let found = nodes.iter().find(|row| row["name"] == node);
    Ok(found.and_then(|row| row["state"].as_str()).unwrap_or_default().to_owned())
}

/// The volume as `csvctl volume list` shows it; `None` when there is none.
///
/// # Errors
/// n1 cannot tell, because its csvd does not answer.
pub fn volume_row(lab: &Lab) -> anyhow::Result<Option<Value>> {
    let mut rows: Vec<Value> = serde_json::from_str(&lab.ctl("n1", &["volume", "list", "--json"])?)?;
    Ok(rows.pop())
}

/// Waits until the volume is `Online`, `Offline` ...
///
/// # Errors
/// It is not in time, or there is none.
pub fn wait_volume(lab: &Lab, state: &str) -> anyhow::Result<()> {
    wait::until(&format!("{VOLUME} to be {state}"), DEADLINE, || {
        let row = volume_row(lab)?.context("no volume")?;
        ensure!(row["state"] == state, "it is {row}");
        Ok(Some(()))
    })
}

/// Waits until a node is in that state.
///
/// # Errors
/// Not in time.
pub fn wait_state(lab: &Lab, from: &str, node: &str, state: &str) -> anyhow::Result<()> {
    wait::until(&format!("{node} to be {state}"), DEADLINE, || {
        let now = state_of(lab, from, node)?;
        ensure!(now == state, "it is {now}");
        Ok(Some(()))
    })
}

/// Asks to join as a machine on the network of `node`, saying what the request says.
///
/// # Errors
/// The network cannot be entered. What the cluster answers is in the result.
pub fn join_as(
    lab: &Lab,
    node: &str,
    token: &Token,
    request: JoinRequest,
    options: &JoinOptions,
) -> anyhow::Result<Result<JoinGrant, JoinError>> {
    on_network(lab, node, || csv_net::join(token, request, options))
}

/// Calls csvd of a node as another one does, with these secrets, on the network of `node`.
///
/// # Errors
/// The network cannot be entered. What the call came to is in the result.
pub fn call_with(
    lab: &Lab,
    node: &str,
    secrets: Secrets,
    there: (NodeId, PeerAddr),
) -> anyhow::Result<Result<Vec<u8>, CallError>> {
    on_network(lab, node, || async {
        let (id, peers) = (there.0, Peers::new(Arc::new(secrets), PeersOptions::default()));
        peers.set(&[there].into());
        peers.admin(id, r#"{"node-request":"ping"}"#.into(), DEADLINE).await.map(|answer| answer.to_vec())
    })
}

fn on_network<T: Send, F: Future<Output = T>>(
    lab: &Lab,
    node: &str,
    does: impl FnOnce() -> F + Send,
) -> anyhow::Result<T> {
    let namespace = File::open(format!("/run/netns/csv-{}-{node}", lab.name()))?;
    // A thread enters the namespace and ends with it; the runtime stays on that thread.
    std::thread::scope(|scope| {
        let asked = scope.spawn(|| {
            setns(&namespace, CloneFlags::CLONE_NEWNET).context("entering the network namespace")?;
            let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
            Ok(runtime.block_on(does()))
        });
        asked.join().map_err(|_| anyhow::anyhow!("the thread on that network panicked"))?
    })
}

/// A small file system in memory in place of a directory of a node that is down. What was in the directory is copied
/// there, and back at the end.
#[derive(Debug)]
pub struct Small {
    dir: PathBuf,
}

impl Small {
    /// `size` as tmpfs takes it.
    ///
    /// # Errors
    /// It cannot be mounted, or is too small for what is there.
    pub fn under(dir: &Path, size: &str) -> anyhow::Result<Small> {
        let at = dir.display();
        let script = format!(
            "mv {at} {at}.kept; mkdir -m 700 {at}; mount -t tmpfs -o size={size},mode=700 csv-test {at}; cp -a {at}.kept/. {at}/"
        );
        let small = Small { dir: dir.to_owned() };
        wait::run(Command::new("sh").args(["-ec", &script]), DEADLINE)?.ok(&script)?;
        Ok(small)
    }
}

impl Drop for Small {
    fn drop(&mut self) {
        let at = self.dir.display();
        let script =
            format!("rm -rf {at}.kept; cp -a {at} {at}.kept; umount -l {at}; rm -rf {at}; mv {at}.kept {at}");
        let ended = wait::run(Command::new("sh").args(["-ec", &script]), DEADLINE);
        if let Err(error) = ended.and_then(|ended| ended.ok(&script)) {
            println!("taking the small file system at {at} away: {error:#}");
        }
    }
}

/// The API on a node's socket.
pub fn api(lab: &Lab, node: &str) -> anyhow::Result<csv_api_client::rest::Client> {
    let pid = std::fs::read_to_string(lab.dir().join(node).join("holder.pid"))?;
    Ok(csv_api_client::rest::Client::local(format!("/proc/{}/root/run/csv", pid.trim()).as_ref()))
}
