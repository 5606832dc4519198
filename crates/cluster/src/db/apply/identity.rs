//! The revisions of resources, and the IDs and names of VMs.

use super::{At, check_name, done, unchanged};
use crate::db::checkpoint::FileHead;
use crate::db::command::Answer;
use crate::db::{ClusterDb, EventKind, Refused, Resource};
use uuid::{Builder, Uuid};

impl ClusterDb {
    /// The permanent ID of a VM.
    #[must_use]
    pub fn vm_id(&self, vm: &Resource) -> Uuid {
        vm.id.unwrap_or_else(|| self.adopted_id(&vm.name))
    }

    #[must_use]
    pub fn vm_by_id(&self, id: Uuid) -> Option<&Resource> {
        self.resources.values().find(|of| of.is_machine() && self.vm_id(of) == id)
    }

    /// Gives the resources that `select` a revision that none has had before.
    pub(super) fn revise(&mut self, select: impl Fn(&Resource) -> bool) {
        if self.rules().has_identities {
            self.last_revision += 1;
            self.resources
                .values_mut()
                .filter(|of| select(of))
                .for_each(|of| of.revision = self.last_revision);
        }
    }

    /// The time keeps the ID unique after a backup was restored, which sets the revisions back.
    pub(super) fn new_vm_id(&self, at: At) -> Option<Uuid> {
        let mut rest = [0; 10];
        rest[..6].copy_from_slice(&self.id.as_bytes()[10..]);
        rest[6..].copy_from_slice(&self.last_revision.to_be_bytes()[4..]);
        self.rules().has_identities.then(|| Builder::from_unix_timestamp_millis(at, &rest).into_uuid())
    }

    fn need_vm(&self, name: &str) -> Result<&Resource, Refused> {
        let found = self.resources.get(name).filter(|of| of.is_machine());
        found.ok_or_else(|| Refused::NotFound { what: "virtual machine".into(), name: name.into() })
    }

    pub(super) fn vm_identify(&mut self, name: &str, id: Uuid) -> Answer {
        if self.vm_id(self.need_vm(name)?) == id {
            return unchanged();
        }
        if let Some(other) = self.vm_by_id(id) {
            let hint = format!(" as {}", other.name);
            return Err(Refused::Duplicate { what: "VM with ID".into(), name: id.to_string(), hint });
        }
        self.resources.entry(name.into()).and_modify(|vm| vm.id = Some(id));
        done()
    }

    pub(super) fn vm_rename(&mut self, at: At, from: &str, to: &str) -> Answer {
        let old = self.need_vm(from)?.clone();
        let taken =
            |what: &str| Refused::Duplicate { what: what.into(), name: to.into(), hint: String::new() };
        if self.resources.contains_key(to) {
            return Err(taken("resource"));
        }
        self.check_leaves_group(&old)?;
        let mut new = Resource { name: to.into(), id: Some(self.vm_id(&old)), ..old.clone() };
        self.check_resource(&new)?;
        let is_alone = self.resources.values().filter(|of| of.group == old.group).count() == 1;
        if old.group == from && is_alone {
            check_name("group", to)?;
            if self.groups.contains_key(to) {
                return Err(taken("group"));
            }
            if self.groups.get(from).is_some_and(|group| group.want_online || group.owner.is_some()) {
                return Err(Refused::Invalid(format!(
                    "{from} is not stopped; run `csvctl vm stop {from}` first"
                )));
            }
            self.rename_group(from, to);
            new.group = to.into();
        }
        for index in 0..old.checkpoints.len() {
            let saved = self.checkpoints.remove(&FileHead::key(from, index));
            self.checkpoints.extend(saved.map(|saved| (FileHead::key(to, index), saved)));
        }
        self.resources.remove(from);
        self.resources.insert(to.into(), new);
        self.revise(|of| of.name == to);
        self.emit(at, EventKind::VmRenamed, None, to, format!("virtual machine {from} was renamed to {to}"));
        done()
    }

    fn rename_group(&mut self, from: &str, to: &str) {
        if let Some(mut group) = self.groups.remove(from) {
            group.name = to.into();
            self.groups.insert(to.into(), group);
        }
        let earlier = self.groups.values_mut().flat_map(|group| &mut group.policy.start_after);
        earlier.filter(|name| *name == from).for_each(|name| *name = to.into());
    }
}
