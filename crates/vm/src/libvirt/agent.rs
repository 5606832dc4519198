//! The agent of a libvirt guest. `qemu-agent-command` would mark the domain as tainted, so only libvirt's own commands are used.

use super::virsh::Virsh;
use crate::agent::{Channel, DISABLED, Error, FREEZE_LIMIT, THAW_LIMIT};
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

fn is_closed_port(node: roxmltree::Node<'_, '_>) -> bool {
    node.attribute("name") == Some("org.qemu.guest_agent.0")
        && node.attribute("state") == Some("disconnected")
}

/// libvirt may translate its messages, but not the name of the agent's command. What is not recognised causes a thaw.
fn classify(why: String) -> Error {
    let has = |parts: &[&str]| parts.iter().any(|part| why.contains(part));
    if has(&["'guest-", "agent is not configured"]) {
        Error::Refused(why)
    } else if has(&["agent is not connected", "not available", "state change lock", "domain is not running"])
    {
        Error::Unsent(why)
    } else {
        Error::Unanswered(why)
    }
}

impl Channel for DomainAgent {
    /// libvirt keeps the channel until the agent answers or closes it, whether or not virsh waits.
    fn set_frozen(&self, frozen: bool, _: &AtomicBool) -> Result<(), Error> {
        let xml =
            self.virsh.ask(&["dumpxml", &self.uuid]).map_err(|failure| Error::Unsent(failure.to_string()))?;
        if super::xml::parse(&xml).is_ok_and(|live| live.descendants().any(is_closed_port)) {
            return Err(Error::Unsent("it is not running in the guest".to_owned()));
        }
        let (command, limit) = if frozen { ("domfsfreeze", FREEZE_LIMIT) } else { ("domfsthaw", THAW_LIMIT) };
        self.run(&[command], limit).map(drop)
    }

    /// libvirt has no query for this, but a frozen agent refuses other ones.
    fn is_frozen(&self) -> Result<bool, Error> {
        match self.time() {
            Err(Error::Refused(why)) => Ok(why.contains(DISABLED)),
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
