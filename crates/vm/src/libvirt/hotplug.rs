//! Changes the devices of a running libvirt guest, and then its stored definition.

use super::domain::{Domain, Phase};
use super::{definition, xml};
use crate::devices::{self, Change, Growth};
use crate::disk_move::refuse_during;
use crate::images::{self, Opener};
use csv_api_client::model::{DiskBus, VmDisk};
use csv_api_client::text::word;
use csv_resource_api::api::Failure;
use serde_json::{Value, json};
use std::time::{Duration, Instant};

/// For libvirt to open or close an image.
pub(super) const DEVICE_LIMIT: Duration = Duration::from_secs(60);
/// For the guest to release a disk.
const UNPLUG_LIMIT: Duration = Duration::from_secs(30);
const UNPLUG_POLL: Duration = Duration::from_millis(250);
const FIXED_BUS: &str = "SATA and IDE drives cannot be added to or removed from a running guest";

impl Domain {
    pub(super) fn live_xml(&self) -> Result<String, Failure> {
        match self.phase() {
            Some(Phase::Running) => self.virsh.live_definition(&self.here()?.uuid),
            _ => Err(Failure::new("the guest does not run on this node now")),
        }
    }

    pub(super) fn live_disk(&self, name: &str) -> Result<Option<VmDisk>, Failure> {
        Ok(xml::devices(&self.live_xml()?)
            .map_err(Failure::Failed)?
            .disks
            .into_iter()
            .find(|disk| disk.name == name))
    }

    /// Runs a command of virsh on the guest.
    pub(super) fn command(&self, verb: &str, arguments: &[&str]) -> Result<String, Failure> {
        self.virsh.order(&[&[verb, &self.here()?.uuid], arguments].concat(), DEVICE_LIMIT)
    }

    /// The same, with a device's XML in a file.
    pub(super) fn command_with(&self, verb: &str, element: &str) -> Result<(), Failure> {
        let file = self.context.node().run_dir.join(format!("device-{}.xml", self.here()?.uuid));
        definition::write(&file, element)
            .map_err(|error| Failure::new(format!("{}: {error}", file.display())))?;
        let done = self.command(verb, &[&file.to_string_lossy(), "--live"]);
        let _ = std::fs::remove_file(file);
        done.map(drop)
    }

    pub(super) fn change_device(&mut self, change: Change) -> Result<Value, Failure> {
        refuse_during(self, "change the devices")?;
        self.follow_changes();
        let (path, mount_dir) = (self.settings.definition.clone(), self.context.node().mount_dir.clone());
        let edit = |is_stored: bool| {
            let (path, mount_dir, change) = (path.clone(), mount_dir.clone(), change.clone());
            move || {
                let mut stored = String::new();
                definition::edit(&path, &mount_dir, is_stored, |text| {
                    text.clone_into(&mut stored);
                    xml::changed(text, &change)
                })?;
                Ok(stored)
            }
        };
        let stored = self.hanging.long(&self.context, "checking the domain's definition", edit(false))?;
        let pending = self.apply(&change, &stored)?;
        self.follow_disks()?;
        self.hanging.long(&self.context, "updating the domain's definition", edit(true))?;
        Ok(devices::reply(pending))
    }

    /// Returns why the running guest cannot get the change.
    fn apply(&self, change: &Change, stored: &str) -> Result<Option<&'static str>, Failure> {
        match change {
            Change::AddDisk { disk, path, .. }
                if self.live_disk(disk)?.is_some_and(|live| live.path.as_deref() == path.to_str()) => {}
            Change::AddDisk { bus: DiskBus::Sata, .. } => return Ok(Some(FIXED_BUS)),
            Change::AddDisk { disk, path, bus } => {
                self.command_with("attach-device", &xml::new_disk(disk, Some(path), &word(bus), false))?;
            }
            Change::RemoveDisk { disk } => match self.live_disk(disk)? {
                Some(live) if matches!(live.bus.as_deref(), Some("sata" | "ide")) => {
                    return Ok(Some(FIXED_BUS));
                }
                Some(_) => self.detach(disk)?,
                None => {}
            },
            Change::Medium { disk, path, .. } => {
                match (self.live_disk(disk)?, path.as_ref().and_then(|path| path.to_str())) {
                    (None, _) => return Ok(Some(FIXED_BUS)),
                    (Some(live), path) if live.path.as_deref() == path => {}
                    (Some(_), Some(path)) => {
                        drop(self.command("change-media", &[disk, path, "--update", "--live", "--force"])?)
                    }
                    (Some(_), None) => {
                        drop(self.command("change-media", &[disk, "--eject", "--live", "--force"])?)
                    }
                }
            }
            Change::Limit { disk, iops, mibps } => {
                let iops = iops.map(|iops| format!("--total-iops-sec={iops}"));
                let bytes = mibps.map(|mibps| format!("--total-bytes-sec={}", mibps << 20));
                let options =
                    [disk, "--live"].into_iter().chain(iops.iter().chain(&bytes).map(String::as_str));
                self.command("blkdeviotune", &Vec::from_iter(options))?;
            }
            Change::Nic { nic, vlan, model } => {
                if let Some(vlan) = vlan
                    && !self.set_live_tag(stored, nic, *vlan)?
                {
                    return Ok(Some("the running guest has no network card with that MAC address"));
                }
                return Ok(model.as_ref().map(|_| "a running guest keeps the model of its network card"));
            }
            Change::Size { .. } => return Ok(Some("a running guest keeps its memory and CPUs")),
        }
        Ok(None)
    }

    /// libvirt only asks the guest to release the disk.
    fn detach(&self, disk: &str) -> Result<(), Failure> {
        let began = Instant::now();
        self.command("detach-disk", &[disk, "--live"])?;
        while self.live_disk(disk)?.is_some() {
            if began.elapsed() > UNPLUG_LIMIT {
                return Err(Failure::new(format!(
                    "the guest has not released {disk}; unmount it there and try again"
                )));
            }
            csv_resource_api::run::pause(&self.context, UNPLUG_POLL)?;
        }
        Ok(())
    }

    pub(super) fn grow_disk(&mut self, Growth { disk, size_bytes }: Growth) -> Result<Value, Failure> {
        refuse_during(self, "grow a disk")?;
        let live = self.live_disk(&disk)?.filter(|live| !live.readonly);
        let found = live.and_then(|live| Some((live.path?, live.format)));
        let (path, format) =
            found.ok_or_else(|| Failure::Config(format!("the guest has no writable {disk}")))?;
        let mount_dir = self.context.node().mount_dir.clone();
        let grow = move || {
            images::is_qcow2(format.as_deref())
                .and_then(|is_qcow2| {
                    images::grow(&mount_dir, path.as_ref(), is_qcow2, size_bytes, Opener::Guest)
                })
                .map_err(|error| format!("cannot grow {path}: {error}"))
        };
        self.hanging.long(&self.context, "growing the image", grow)?;
        self.command("blockresize", &[&disk, &format!("{size_bytes}B")]).map(|_| json!({}))
    }
}
