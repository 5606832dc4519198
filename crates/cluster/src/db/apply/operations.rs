//! Commands about operations, the check of their claims, and batches of commands.

use super::{At, done, unchanged};
use crate::db::claim::Claim;
use crate::db::command::{Answer, Applied, Batch, Command};
use crate::db::operation::{Ending, OperationChange, Operations};
use crate::db::{ClusterDb, DirectoryChange, EventKind, Node, Refused, Resource};
use csv_types::NodeId;

impl ClusterDb {
    /// Whether a node is up; `None` if it was removed.
    #[must_use]
    pub fn presence(&self, node: NodeId) -> Option<bool> {
        self.nodes.get(&node).map(Node::is_up)
    }

    /// Refuses a command that needs something claimed by one of `operations` other than `holder`. The manager's commands and
    /// stops need nothing.
    #[expect(clippy::wildcard_enum_match_arm, reason = "claims do not restrict the other commands")]
    pub fn check_claims(
        &self,
        operations: &Operations,
        holder: Option<&str>,
        command: &Command,
    ) -> Result<(), Refused> {
        let vm = |name: &str| operations.check_free(holder, |claim| claim.vm() == Some(name));
        let group_is_wanted = |name: &str| self.groups.get(name).is_some_and(|group| group.want_online);
        let is_wanted = |of: &Resource| of.want_online && group_is_wanted(&of.group);
        match command {
            _ if operations.running.is_empty() => Ok(()),
            Command::Batch(batch) => {
                let holder = batch.hold.as_ref().map(|hold| hold.id.as_str()).or(holder);
                batch.commands.iter().try_for_each(|command| self.check_claims(operations, holder, command))
            }
            Command::ResourceAdd { resource } => vm(&resource.name),
            Command::GroupAdd { name, .. }
            | Command::ResourceSet { name, .. }
            | Command::ResourceRemove { name }
            | Command::VmIdentify { name, .. } => vm(name),
            Command::VmRename { from, to } => vm(from).and(vm(to)),
            Command::ResourceOnline { name } if !self.resources.get(name).is_some_and(is_wanted) => vm(name),
            Command::GroupOnline { name } if !group_is_wanted(name) => {
                let mut started = self.resources.values().filter(|of| of.group == *name && of.want_online);
                started.try_for_each(|of| vm(&of.name))
            }
            Command::VolumeRemove { name } => {
                operations.check_free(holder, |claim| claim.volume() == Some(name))
            }
            Command::VolumeDirectory { name, change: DirectoryChange::DropFormer { .. } } => operations
                .check_free(holder, |claim| matches!(claim, Claim::Path { volume, .. } if volume == name)),
            _ => Ok(()),
        }
    }

    /// Cancels the operations other than `holder` that would undo this command, if it is a stop, by starting a VM again.
    /// Returns true if there were any.
    #[expect(clippy::wildcard_enum_match_arm, reason = "the other commands stop nothing")]
    pub fn yield_to_stop(
        &self,
        operations: &mut Operations,
        holder: Option<&str>,
        command: &Command,
    ) -> bool {
        let stops = |vm: &String| match command {
            Command::ResourceOffline { name } => name == vm,
            Command::GroupOffline { name, .. } => self.resources.get(vm).is_some_and(|of| of.group == *name),
            _ => false,
        };
        let mut has_cancelled = false;
        for operation in operations
            .running
            .values_mut()
            .filter(|other| Some(other.id.as_str()) != holder && !other.is_cancelled)
        {
            operation.is_cancelled =
                operation.stage.claims.iter().any(|claim| matches!(claim, Claim::Restart(vm) if stops(vm)));
            has_cancelled |= operation.is_cancelled;
        }
        has_cancelled
    }

    /// Applies a command for the operation `holder`, or for none.
    pub(super) fn apply_for(
        &mut self,
        holder: Option<&str>,
        (at, by): (At, NodeId),
        command: &Command,
    ) -> Answer {
        self.check_claims(&self.operations, holder, command)?;
        let applied = self.carry_out(at, by, command)?;
        let mut operations = std::mem::take(&mut self.operations);
        let has_cancelled = self.yield_to_stop(&mut operations, holder, command);
        self.operations = operations;
        if has_cancelled { done() } else { Ok(applied) }
    }

    pub(super) fn batch(&mut self, stamp: (At, NodeId), batch: &Batch) -> Answer {
        let Batch { hold, expect, expect_properties, commands } = batch;
        if commands.iter().any(|command| matches!(command, Command::Batch(_) | Command::Init(_))) {
            return Err(Refused::Invalid("a batch cannot contain a batch, or create the cluster".into()));
        }
        hold.as_ref().map(|hold| self.operations.held(hold)).transpose()?;
        for (name, revision) in expect {
            if self.resources.get(name).is_none_or(|resource| resource.revision != *revision) {
                return Err(Refused::Changed { name: name.clone() });
            }
        }
        for (key, value) in expect_properties {
            if self.properties.get(key) != value.as_ref() {
                return Err(Refused::Changed { name: key.clone() });
            }
        }
        let holder = hold.as_ref().map(|hold| hold.id.as_str());
        if let [only] = commands.as_slice() {
            return self.apply_for(holder, stamp, only);
        }
        let (mut after, mut is_changed) = (self.clone(), false);
        for command in commands {
            is_changed |= after.apply_for(holder, stamp, command)? != Applied::Unchanged;
        }
        *self = after;
        if is_changed { done() } else { unchanged() }
    }

    pub(super) fn operation(&mut self, at: At, change: &OperationChange) -> Answer {
        if let OperationChange::Begin(new) = change {
            self.room_for(0, new.title.len() + new.stage.state.len(), &new.id)?;
        }
        let nodes = &self.nodes;
        if !self.operations.apply(change, &|node| nodes.get(&node).map(Node::is_up))? {
            return unchanged();
        }
        let has_ended = matches!(change, OperationChange::End { .. } | OperationChange::Abandon { .. });
        let failed =
            self.operations.ended.back().filter(|last| has_ended && last.ending == Some(Ending::Failed));
        if let Some(failed) = failed {
            let why = failed.stage.failure.as_ref().map_or("", |failure| &failure.detail);
            let message = format!("the task \"{}\" of {} has failed: {why}", failed.title, failed.user);
            self.emit(at, EventKind::TaskFailed, Some(failed.driver), &failed.id.clone(), message);
        }
        done()
    }
}
