//! Stops the resources that no group on this node manages; drives [`csv_cluster::groups::leftovers`].

use super::Caller;
use super::driver::Driver;
use super::spec::{resources_of, spec_of};
use csv_cluster::db::EventKind;
use csv_cluster::groups::leftovers::{Next, Step};
use csv_resource_host::protocol::{Entry, Outcome, not_open};
use std::collections::BTreeSet;

impl Driver {
    pub(super) fn anything_left(&self) -> bool {
        self.hosts
            .open_resources()
            .any(|resource| !self.paused.is_paused(resource) && !self.is_incoming(resource))
            || !self.leftovers.is_empty()
    }

    pub(super) fn stop_leftovers(&mut self) {
        if !self.knows_what_is_driven() {
            return;
        }
        if !self.leftovers.all_found() {
            let notes = self.find_notes();
            self.leftovers.find(notes);
        }
        self.leftovers.forget_closed(|resource| self.hosts.is_open(resource));
        let driven: BTreeSet<&str> = self
            .driven
            .values()
            .filter_map(|driven| driven.config.as_ref())
            .flat_map(|config| config.resources.keys())
            .chain(self.incoming.values().flat_map(|incoming| incoming.resources.iter()))
            .map(String::as_str)
            .collect();
        let open = self.hosts.open_resources().cloned().collect();
        let begun = self.leftovers.begin(self.node.clock.boot_ms(), &open, |resource| {
            driven.contains(resource) || self.paused.contains(resource)
        });
        for (resource, step) in begun {
            tracing::info!(resource, "stopping a resource that no group on this node manages");
            self.ask_leftover(&resource, step);
        }
    }

    /// The resources for which a host has left a state file.
    fn find_notes(&self) -> BTreeSet<String> {
        let db = self.node.db.read();
        let run_dir = &self.node.config.run_dir;
        let noted = |name: &&String| csv_resource_host::host::state_file(run_dir, name).exists();
        db.resources.keys().filter(|name| !self.paused.contains(name)).filter(noted).cloned().collect()
    }

    fn ask_leftover(&mut self, resource: &str, step: Step) {
        match step {
            Step::Open => self.open_leftover(resource),
            Step::Terminate => self.hosts.call(resource, Entry::Terminate, Caller::Leftover(step)),
            Step::Close => self.hosts.close(resource, Caller::Leftover(step)),
        }
    }

    fn open_leftover(&mut self, resource: &str) {
        let spec = {
            let db = self.node.db.read();
            db.resources.get(resource).and_then(|of| {
                let group = db.groups.get(&of.group)?;
                let resources = resources_of(&db, &of.group);
                Some(spec_of(group, group.generation, &resources, &db.types, of))
            })
        };
        match spec {
            Some(spec) => {
                let lease_ms = self.lease_ms();
                self.hosts.open(spec, false, false, lease_ms, &self.info, Caller::Leftover(Step::Open));
            }
            // It was removed, which requires it to be offline.
            None => self.leftovers.spare(resource),
        }
    }

    pub(super) fn leftover_answered(&mut self, resource: &str, step: Step, outcome: &Outcome) {
        let is_done = matches!(outcome, Outcome::Done(_));
        match self.leftovers.answered(resource, step, is_done, self.node.clock.boot_ms()) {
            Next::Ask(step) => self.ask_leftover(resource, step),
            Next::Ended => self.hosts.left(resource),
            // The host has finished a close that the previous csvd asked for.
            Next::Failed if matches!(outcome, Outcome::Failed { why, .. } if *why == not_open(resource)) => {
                self.hosts.left(resource);
            }
            Next::Failed => {
                let why = if let Outcome::Failed { why, .. } = outcome { why } else { "" };
                let text = format!("cannot clean up resource {resource} on this node: {why}; retrying");
                self.event(resource, EventKind::ResourceWarning, text);
            }
            Next::Nothing => {}
        }
    }
}
