//! The agent of a libvirt guest. `qemu-agent-command` would mark the domain as tainted, so only libvirt's own commands are used.

use super::virsh::Virsh;
use crate::agent::{Channel, Error, FREEZE_LIMIT, THAW_LIMIT};
use std::sync::atomic::AtomicBool;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

const ANSWER_LIMIT: Duration = Duration::from_secs(8);

#[derive(Debug, Clone)]
pub(super) struct DomainAgent {
    pub(super) virsh: Virsh,
    pub(super) uuid: String,
}

impl DomainAgent {
    fn run(&self, command: &[&str], limit: Duration) -> Result<String, Error> {
        let args = [command, &["--domain", &self.uuid]].concat();
        self.virsh.order(&args, limit).map_err(|failure| classify(failure.to_string()))
    }
}

fn classify(why: String) -> Error {
    let has = |parts: &[&str]| parts.iter().any(|part| why.contains(part));
    if has(&["unable to execute QEMU agent command", "agent is not configured"]) {
        Error::Refused(why)
    } else if has(&["agent is not connected", "domain is not running"]) {
        Error::Unsent(why)
    } else {
        Error::Unanswered(why)
    }
}

impl Channel for DomainAgent {
    /// libvirt keeps the channel until the agent answers or closes it, whether or not virsh waits.
    fn set_frozen(&self, frozen: bool, _: &AtomicBool) -> Result<(), Error> {
        let (command, limit) = if frozen { ("domfsfreeze", FREEZE_LIMIT) } else { ("domfsthaw", THAW_LIMIT) };
        self.run(&[command], limit).map(drop)
    }

    /// libvirt has no query for this, but a frozen agent gives it as the reason for refusing another one.
    fn is_frozen(&self) -> Result<bool, Error> {
        match self.time() {
            Err(Error::Refused(why)) => Ok(why.contains("frozen")),
            other => other.map(|_| false),
        }
    }

    fn time(&self) -> Result<Option<SystemTime>, Error> {
        let seconds = self
            .run(&["domtime"], ANSWER_LIMIT)?
            .split_whitespace()
            .last()
            .and_then(|word| word.parse().ok());
        Ok(seconds.and_then(|seconds| UNIX_EPOCH.checked_add(Duration::from_secs(seconds))))
    }

    fn set_time(&self) -> Result<(), Error> {
        self.run(&["domtime", "--now"], ANSWER_LIMIT).map(drop)
    }
}
