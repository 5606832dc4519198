//! Drives [`csv_cluster::groups::paused`].

use super::driver::Driver;
use super::{Caller, Reply};
use csv_cluster::db::EventKind;
use csv_resource_host::protocol::{Entry, Outcome, PAUSE_VERB};
use csv_vm::verb::Verb;
use serde_json::json;
use std::collections::BTreeSet;

impl Driver {
    /// Takes the guests out of their groups, which are about to be stopped.
    pub(super) fn pause_guests(&mut self) {
        // A transfer would wait for the paused QEMU, and the guest's resumption for the transfer.
        self.cancel_moves();
        let me = self.node.me();
        let running: BTreeSet<String> =
            self.hosts.open_resources().filter(|name| !self.is_incoming(name)).cloned().collect();
        let guests = self.paused.hold(&self.node.db.read(), me, |name| running.contains(name));
        let has_guest = self.paused.groups();
        let configs = self.driven.values().filter_map(|driven| driven.config.as_ref());
        self.interrupted.extend(
            configs
                .filter(|of| has_guest.contains_key(&of.group.name))
                .flat_map(|of| of.resources.keys().cloned()),
        );
        for (resource, generation) in guests {
            for driven in self.driven.values_mut() {
                driven.local.let_go(&resource);
                if let Some(config) = &mut driven.config {
                    config.resources.remove(&resource);
                }
            }
            self.leftovers.spare(&resource);
            let entry = Entry::control(PAUSE_VERB, json!(generation));
            self.hosts.call(&resource, entry, Caller::Pause);
        }
    }

    pub(super) fn pause_answered(&mut self, resource: &str, outcome: &Outcome) {
        self.paused.answered(resource, matches!(outcome, Outcome::Done(_)));
        self.stale = true;
        if let Outcome::Failed { why, .. } = outcome {
            self.event(
                resource,
                EventKind::ResourceNote,
                format!("{resource} is being stopped, because it cannot be paused: {why}"),
            );
        }
    }

    pub(super) fn review_paused(&mut self) {
        let (me, db) = (self.node.me(), self.node.db.read());
        let stale = self.paused.release_stale(&db, me);
        self.hosts.pausable = self.paused.for_lease(&db, me);
        drop(db);
        for resource in stale {
            let text = format!(
                "the paused instance of {resource} is being ended, because the cluster has stopped or reassigned the VM"
            );
            self.event(&resource, EventKind::ResourceWarning, text);
        }
    }

    /// A verb for a held guest, which needs no quorum.
    pub(super) fn ask_paused(&mut self, resource: &str, entry: Entry, reply: Reply) {
        if matches!(&entry, Entry::Control { verb, .. } if verb == Verb::Kill.name()) {
            self.paused.release(resource);
            self.stale = true;
            let _gone = reply.send(Ok(json!({})));
        } else {
            self.hosts.call(resource, entry, Caller::External(reply));
        }
    }
}
