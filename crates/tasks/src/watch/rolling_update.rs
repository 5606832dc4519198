//! The claim of a rolling update, which csvctl drives because it runs the administrator's command. The claim lasts while that csvctl
//! renews it. It renews before each drain, so one that has lost the claim goes no further.

use crate::runner::kind::{Kind, Step};
use crate::runner::steps::Flow;
use crate::{Backend, LOOK_EVERY, Result, Running};
use csv_api_client::model::Problem;
use csv_api_client::model::ProblemKind;
use csv_cluster::db::{Claim, Command};
use serde::{Deserialize, Serialize};
use std::time::{Duration, Instant};

/// Holds the client's ID and a value that changes with each renewal.
const KEY: &str = "rolling-update";
const ENDED: &str = "ended";
const LEASE: Duration = Duration::from_secs(30);

#[derive(Debug, Serialize, Deserialize)]
pub struct RollingUpdate {
    /// Chosen by the client.
    pub client: String,
}

impl RollingUpdate {
    fn write(&self, node: &dyn Backend, value: &str) -> Result<bool> {
        node.order(Command::Property { key: KEY.to_owned(), value: Some(format!("{} {value}", self.client)) })
    }

    /// The caller has the claim.
    pub fn renew(&self, node: &dyn Backend) -> Result<()> {
        self.write(node, &uuid::Uuid::new_v4().to_string()).map(drop)
    }

    /// Returns false if this client does not have the claim.
    pub fn release(&self, node: &dyn Backend) -> Result<bool> {
        let is_own = node
            .fresh_db()?
            .properties
            .get(KEY)
            .and_then(|value| value.rsplit_once(' '))
            .is_some_and(|(client, state)| client == self.client && state != ENDED);
        Ok(is_own && self.write(node, ENDED)?)
    }

    fn hold(&mut self, task: &Running) -> Result<Flow> {
        let mut last = (task.property(KEY), Instant::now());
        while last.1.elapsed() < LEASE {
            task.check_wanted()?;
            match task.property(KEY) {
                Some(value) if value == format!("{} {ENDED}", self.client) => return Ok(Flow::Next),
                now if now != last.0 => last = (now, Instant::now()),
                _ => std::thread::sleep(LOOK_EVERY / 4),
            }
        }
        let next = "Unless it is still waiting for a node, check `csvctl node list` for a paused node, and repeat the update.";
        Err(Problem::new(
            ProblemKind::Conflict,
            "the csvctl that runs the update has stopped reporting",
            next,
        ))
    }
}

impl Kind for RollingUpdate {
    const NAME: &'static str = "rolling-update";
    const STEPS: &'static [Step<Self>] = &[Step::repeatable("hold", Self::hold)];

    fn joins(&self) -> bool {
        true
    }

    fn title(&self) -> String {
        "Rolling update".to_owned()
    }

    fn claims(&self) -> Vec<Claim> {
        vec![Claim::activity("the maintenance of nodes")]
    }
}
