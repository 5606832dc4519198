//! The devices of a VM of either type, running or stopped: listing and changing them.

use super::usage;
use crate::config::edits::is_active;
use crate::node::names;
use crate::node::paths::readable;
use crate::node::worker::in_helper;
use crate::{Backend, Result};
use csv_api_client::model::ProblemKind;
use csv_api_client::model::{Problem, Remedy, VmDisk};
use csv_cluster::db::{ClusterDb, Command, GroupState, Resource, ResourceChange, ResourceState, Volume};
use csv_file_helper::files::{DiskJob, DiskStep, Intent, Operation};
use csv_vm::devices::{Change, Devices, Growth};
use csv_vm::qemu;
use csv_vm::reply::{DeviceChanged, GuestStatus};
use csv_vm::verb::Verb;
use serde::Serialize;
use serde::de::DeserializeOwned;
use serde_json::Value;
use std::collections::BTreeMap;
use std::sync::Arc;

/// Allocating a large image takes a while.
const HELPER_LIMIT_S: u32 = 600;
/// Clients poll for the list of devices, so their helpers must not pile up while a volume hangs.
const LIST_LIMIT_S: u32 = 10;

/// True if `typed` is the disk's name or path.
#[must_use]
pub fn is_named(disk: &VmDisk, typed: &str) -> bool {
    disk.name.eq_ignore_ascii_case(typed) || disk.path.as_deref() == Some(typed)
}

/// A VM as the database has it at one moment.
pub struct Guest<'a> {
    pub node: &'a dyn Backend,
    pub db: Arc<ClusterDb>,
    pub vm: Resource,
}

impl std::fmt::Debug for Guest<'_> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_tuple("Guest").field(&self.vm.name).finish()
    }
}

impl<'a> Guest<'a> {
    pub fn of(node: &'a dyn Backend, db: Arc<ClusterDb>, name: &str) -> Result<Guest<'a>> {
        let vm = names::machine(&db, name).map_err(Problem::not_found)?.clone();
        Ok(Guest { node, db, vm })
    }

    pub fn fresh(node: &'a dyn Backend, name: &str) -> Result<Guest<'a>> {
        Guest::of(node, node.fresh_db()?, name)
    }

    /// The same VM after a change.
    pub fn again(&self) -> Result<Guest<'a>> {
        Guest::fresh(self.node, &self.vm.name)
    }

    pub fn is_built_in(&self) -> bool {
        self.vm.kind == names::MACHINE
    }

    /// False if it is stopped and nothing is about to start it. Fails in any state between.
    pub fn is_running(&self) -> Result<bool> {
        let group = names::group(&self.db, &self.vm.group).map_err(Problem::not_found)?;
        let is_wanted = group.want_online && self.vm.want_online;
        if !is_wanted && !is_active(&self.db, &self.vm) {
            return Ok(false);
        }
        let is_moving = matches!(group.state, GroupState::Releasing { .. });
        if self.vm.status.state == ResourceState::Online && self.db.group_owner_stands(group) && !is_moving {
            return Ok(true);
        }
        let detail = format!("{} is starting, stopping, moving or has failed", self.vm.name);
        Err(Problem::new(ProblemKind::Conflict, detail, "Try again when it is running, or {}.")
            .with_remedy(Remedy::StopVm { vm: self.vm.name.clone() }))
    }

    pub(crate) fn operation(&self, step: DiskStep) -> Operation {
        Operation::VmDisks(Box::new(DiskJob { vm: self.vm.clone(), volumes: readable(&self.db), step }))
    }

    /// Runs a step that needs the volumes.
    pub fn on_volumes<T: DeserializeOwned>(&self, step: DiskStep) -> Result<T> {
        in_helper(self.node, "", self.operation(step), HELPER_LIMIT_S)
    }

    pub(crate) fn control(&self, verb: Verb, arguments: impl Serialize) -> Result<Value> {
        self.node.call(&self.vm.name, verb, arguments)
    }

    pub fn devices(&self) -> Result<Devices> {
        if self.is_built_in() {
            qemu::devices(&self.vm.properties).map_err(Problem::conflict)
        } else {
            in_helper(self.node, "", self.operation(DiskStep::List), LIST_LIMIT_S)
        }
    }

    /// The disks that the guest has now, which differ from the configured ones while changes are pending.
    pub fn running_disks(&self) -> Result<Vec<VmDisk>> {
        if !self.is_running()? {
            return Ok(Vec::new());
        }
        let status: GuestStatus = self.node.verb(&self.vm.name, Verb::Status)?;
        if self.is_built_in() {
            let properties = status.properties.unwrap_or_default();
            return Ok(qemu::devices(&properties).unwrap_or_default().disks);
        }
        let sources = status.live_disks().cloned().unwrap_or_default();
        let disk = |(name, path): (String, String)| VmDisk {
            path: Some(path),
            ..VmDisk::new(&name, csv_api_client::model::DiskKind::Disk)
        };
        Ok(sources.into_iter().map(disk).collect())
    }

    /// A running guest keeps the paths from before a volume was renamed.
    fn is_same_file(&self, one: &VmDisk, other: &VmDisk) -> bool {
        let mount_dir = self.node.config().mount_dir.to_string_lossy();
        let path = |disk: &VmDisk| Some(self.db.respell(&mount_dir, disk.path.as_ref()?, Volume::directory));
        path(one) == path(other)
    }

    /// Fails if the guest runs with another image under the name of this configured disk.
    pub fn check_not_replaced(&self, disk: &VmDisk) -> Result<()> {
        let is_other = |running: &VmDisk| running.name == disk.name && !self.is_same_file(running, disk);
        let Some(path) = self.running_disks()?.into_iter().find(is_other).and_then(|running| running.path)
        else {
            return Ok(());
        };
        let detail = format!("{} still runs with {path} as its {}", self.vm.name, disk.name);
        Err(Problem::new(
            ProblemKind::Conflict,
            detail,
            "Restart the VM to apply its pending changes, or undo them.",
        ))
    }

    /// The disk with that name or path.
    pub fn disk(&self, typed: &str) -> Result<VmDisk> {
        let disks = self.devices()?.disks;
        let found = disks.iter().find(|disk| is_named(disk, typed));
        found.cloned().ok_or_else(|| {
            let known = names::told(disks.iter().map(|disk| disk.name.as_str()));
            Problem::not_found(format!("{} has no disk {typed:?}; it has {known}", self.vm.name))
        })
    }

    /// Refuses a stopped VM whose disks are consistent only together with its saved memory.
    pub(crate) fn check_not_saved(&self) -> Result<()> {
        if self.is_built_in() && self.on_volumes(DiskStep::IsSaved)? {
            let detail = format!("{} is saved, so its disks are as after a power cut", self.vm.name);
            return Err(Problem::new(ProblemKind::Conflict, detail, "Start it, and shut it down."));
        }
        Ok(())
    }

    /// Only for a note. A stopped VM must stay editable while its volume is unavailable, so an error counts as false.
    fn is_saved(&self) -> bool {
        in_helper(self.node, "", self.operation(DiskStep::IsSaved), LIST_LIMIT_S).unwrap_or(false)
    }

    /// Sets the properties that differ in `after`.
    pub(crate) fn store(&self, after: &BTreeMap<String, String>) -> Result<bool> {
        let before = &self.vm.properties;
        let keys = before.keys().chain(after.keys()).filter(|key| before.get(*key) != after.get(*key));
        let properties: BTreeMap<_, _> = keys.map(|key| (key.clone(), after.get(key).cloned())).collect();
        if properties.is_empty() {
            return Ok(false);
        }
        self.node.order(Command::ResourceSet {
            name: self.vm.name.clone(),
            change: ResourceChange { properties, ..Default::default() },
        })
    }

    /// Changes the running guest, and then the configuration. Returns a note if the guest gets the change only later.
    pub fn change(&self, change: &Change) -> Result<Option<String>> {
        let name = &self.vm.name;

        let refused = |why| Problem::invalid(format!("cannot change {name}: {why}"));
        let after = self
            .is_built_in()
            .then(|| qemu::changed(&self.vm.properties, change))
            .transpose()
            .map_err(refused)?;
        let is_running = self.is_running()?;
        let pending = match is_running {
            true => crate::decode::<DeviceChanged>(self.control(Verb::ChangeDevice, change)?)?.pending,
            false if after.is_none() => self.on_volumes(DiskStep::Edit(change.clone()))?,
            false if self.is_saved() => {
                Some("the VM resumes with the devices that it was saved with".to_owned())
            }
            false => None,
        };
        let repeat = |problem| match is_running {
            true => Problem {
                next: "The guest may have the change already. Repeat the command.".to_owned(),
                ..problem
            },
            false => problem,
        };
        after.map(|after| self.store(&after)).transpose().map_err(repeat)?;
        let later = |why| {
            format!("the change takes effect at the next cold start (`csvctl vm reboot {name}`): {why}")
        };
        Ok(pending.map(later))
    }

    pub fn grow(&self, disk: VmDisk, size_bytes: u64) -> Result<()> {
        if disk.readonly || disk.kind != csv_api_client::model::DiskKind::Disk {
            return Err(Problem::invalid(format!("{} is not a writable disk, so it cannot grow", disk.name)));
        }
        match self.running_disks()?.iter().find(|running| self.is_same_file(running, &disk)) {
            Some(running) => {
                self.control(Verb::GrowDisk, Growth { disk: running.name.clone(), size_bytes }).map(drop)
            }
            None => {
                let files = Vec::from_iter(disk.path.as_ref().map(Into::into));
                usage::others_of(self.node, &self.vm.name, files, Intent::Start, &[])?.check()?;
                self.on_volumes(DiskStep::Grow { disk, size_bytes })
            }
        }
    }
}
