//! The forced start: a node whose cluster has lost quorum for good continues alone. What the others decided without it is lost.
//!
//! The request is recorded in a file. csvd restarts, makes this node the only voter and removes the file; a crash in between repeats that.
//! The command that is written with the new membership takes every volume from its owner, has all other keys fenced, including unknown
//! ones, and raises epochs and generations far (`csv_cluster`, `apply/restore.rs`). So one side wins on each LUN even if the others still
//! run.

use crate::node::{Identity, identity, unix_ms};
use anyhow::{Context, Result};
use csv_cluster::db::Command;
use csv_raft::RaftNode;
use csv_types::config::LocalConfig;
use std::fs::{self, File};
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::time::Duration;

const ANSWER_TIME: Duration = Duration::from_millis(300);

fn path(state_dir: &Path) -> PathBuf {
    identity::dir(state_dir).join("force-start")
}

pub(crate) fn note(state_dir: &Path) -> Result<()> {
    let path = path(state_dir);
    let write = || -> std::io::Result<()> {
        File::create(&path)?.sync_all()?;
        File::open(identity::dir(state_dir))?.sync_all()
    };
    write().with_context(|| format!("cannot write {}", path.display()))
}

/// Replaces this process with a new csvd, after a moment for csvctl to get its reply. csvfs keeps running.
pub(crate) fn restart_csvd() {
    std::thread::spawn(|| {
        std::thread::sleep(ANSWER_TIME);
        let args = std::env::args_os().skip(1);
        let error = match std::env::current_exe() {
            Ok(program) => std::process::Command::new(program).args(args).exec(),
            Err(error) => error,
        };
        tracing::error!(%error, "csvd cannot restart itself; start it manually");
        std::process::exit(1);
    });
}

/// Executes a recorded request, before the database is opened.
pub(super) fn execute(config: &LocalConfig, identity: &Identity, me: csv_raft::Identity) -> Result<()> {
    let path = path(&config.state_dir);
    if !path.exists() {
        return Ok(());
    }
    let addr = config.addr.map(|addr| std::net::SocketAddr::new(addr, config.cluster_port).to_string());
    let node = RaftNode { name: identity.name.clone(), addr: addr.unwrap_or_default() };
    let now_unix_ms = unix_ms();
    let command = Command::ForceStart { node: identity.node }.by(identity.node, now_unix_ms).encode();
    csv_raft::storage::force::sole_voter(
        &identity::raft_dir(&config.state_dir),
        me,
        node,
        &command,
        now_unix_ms,
    )?;
    tracing::warn!("cluster {} was started by force on this node alone", identity.cluster_name);
    fs::remove_file(&path)
        .and_then(|()| File::open(identity::dir(&config.state_dir))?.sync_all())
        .with_context(|| format!("cannot remove {}", path.display()))
}
