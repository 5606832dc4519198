//! `csvctl volume renew`: the installed csvfs replaces the running one. The successor gets ready, the volume is handed over if it is
//! coordinated here, the old csvfs exits, and the successor serves.
//!
//! The other nodes see a planned move from this node to itself, without a fence. A failure before the old csvfs exits leaves it running.

use super::volume_requests::{STATE_LIMIT, VolumeRequests};
use crate::volumes::LocalVolume;
use anyhow::{Context, ensure};
use csv_cluster::db::{Command, Volume, VolumeState};
use csv_types::admin::{Answer, Request, RoleKind, RoleStatus};
use std::thread;
use std::time::{Duration, Instant};

/// For each step, which may wait for a busy disk or host.
const STEP_LIMIT: Duration = Duration::from_secs(60);
const CHECK_EVERY: Duration = Duration::from_millis(20);

fn wait(trouble: &str, is_over: impl Fn() -> bool) -> anyhow::Result<()> {
    let deadline = Instant::now() + STEP_LIMIT;
    while !is_over() {
        let limit_s = STEP_LIMIT.as_secs();
        ensure!(Instant::now() < deadline, "{trouble} after {limit_s} s: see csvctl events --local");
        thread::sleep(CHECK_EVERY);
    }
    Ok(())
}

impl VolumeRequests {
    /// Returns when the new csvfs answers.
    pub(super) fn renew(&self, name: &str, request: &Request) -> anyhow::Result<Answer> {
        let local = self.find(name)?;
        let node = &self.host_name;
        ensure!(
            self.node.is_up(),
            "{node} is not up in the cluster, so a new csvfs cannot start there: see csvctl node list"
        );
        local.csvfs.start_successor().with_context(|| {
            format!(
                "csvfs of {name} was not restarted because the version installed on {node} cannot take over \
                 from it; drain the node, then run `csvctl node stop` and `systemctl start csvd`"
            )
        })?;
        let before = local.csvfs.pid();
        if let Err(error) = self.end_present(&local, request) {
            local.csvfs.dismiss_successor();
            local.agent.wake();
            return Err(error);
        }
        let state = Request::State { volume: Some(name.to_owned()) };
        wait(&format!("the new csvfs of {name} on {node} is not responding"), || {
            local.csvfs.pid() != before && local.csvfs.ask(&state, STATE_LIMIT).is_ok()
        })?;
        Ok(Answer::Ok)
    }

    fn end_present(&self, local: &LocalVolume, request: &Request) -> anyhow::Result<()> {
        let (name, node) = (&local.name, &self.host_name);
        wait(&format!("csvd on {node} could not start a new csvfs of {name}"), || local.agent.is_settled())?;
        let status = || local.csvfs.role_status();
        let owns = |status: &RoleStatus| matches!(status.role, RoleKind::Owner { .. });
        // A csvfs that cannot hand the volume over refuses the request itself.
        if status().is_some_and(|status| owns(&status) && status.outlives)
            && let Some(release) = self.release(name)
        {
            self.node.runtime.block_on(self.view.consensus.order(release, STATE_LIMIT))?;
            // While there is a successor csvd gives the present one no volume.
            wait(&format!("csvfs of {name} on {node} has not handed the volume over"), || {
                status().is_some_and(|status| !owns(&status))
            })?;
        }
        self.pass_on(name, request).map(drop)
    }

    /// The command that moves the volume from this node to itself.
    fn release(&self, name: &str) -> Option<Command> {
        let db = self.node.db.read();
        let is_here =
            |volume: &&Volume| volume.owner == Some(self.node.me()) && volume.state == VolumeState::Online;
        let volume = db.volumes.get(name).filter(is_here);
        volume.map(|volume| Command::VolumeRelease {
            name: name.to_owned(),
            epoch: volume.epoch,
            to: volume.owner,
            reason: "another csvfs takes over".into(),
        })
    }
}
