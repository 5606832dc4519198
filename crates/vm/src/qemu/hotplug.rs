//! Changes the devices of a running built-in VM. The properties that travel with the guest follow, so that a migration or a saved
//! state builds the same machine.

use super::addresses::{ADDRESSES, Addresses, Kind};
use super::attach::{Choice, attach};
use super::config::Config;
use super::disk::{Bus, Disk};
use super::machine::Machine;
use super::running::{Running, SLOW};
use super::{change, command, foreign, inodes, nic, pending, preserved_by_edit};
use crate::devices::{self, Change, Growth};
use crate::disk_move::refuse_during;
use crate::images::Format;
use crate::images::{self, Opener};
use csv_resource_api::api::{EventLevel, Failure};
use csv_resource_api::mounts::Volumes;
use csv_resource_api::settings::Properties;
use serde_json::{Value, json};
use std::time::{Duration, Instant};

/// QEMU removes a SCSI device as soon as its requests have ended.
const UNPLUG_LIMIT: Duration = Duration::from_secs(30);
const UNPLUG_POLL: Duration = Duration::from_millis(20);
const NOT_SCSI: &str = "only SCSI disks can be added to or removed from a running guest";
const NO_CONTROLLER: &str = "the guest was started without a SCSI controller, which hotplug=true provides";

/// An image that QEMU has opened.
pub(super) struct Added {
    pub(super) node: String,
    pub(super) is_attached: bool,
}

impl Machine {
    pub(super) fn running_mut(&mut self) -> Result<&mut Running, Failure> {
        self.running.as_mut().ok_or_else(|| Failure::new("QEMU has exited"))
    }

    /// QEMU holds no locks on the images of a guest that has arrived paused.
    fn check_changeable(&self) -> Result<(), Failure> {
        refuse_during(self, "change the devices")?;
        match self.online_running()?.status()?.as_str() {
            "running" | "io-error" => Ok(()),
            _ => Err(Failure::new("the guest is paused; resume it or stop it first")),
        }
    }

    pub(super) fn change_device(&mut self, change: &Change) -> Result<Value, Failure> {
        self.check_changeable()?;
        let pending = self.obstacle(change);
        if pending.is_none() {
            let properties = change::changed(&self.config.properties, change).map_err(Failure::Config)?;
            let applied = self.apply(change, self.with_addresses(properties)?);
            self.close_unused();
            applied?;
        }
        Ok(devices::reply(pending))
    }

    /// Why the running guest cannot get a change.
    fn obstacle(&self, change: &Change) -> Option<&'static str> {
        let bus_of = |name: &str| self.config.drives().find(|(drive, _)| *drive == name).map(|(_, bus)| bus);
        let plug = |bus| match bus {
            csv_api_client::model::DiskBus::Scsi => (!self.config.has_scsi()).then_some(NO_CONTROLLER),
            csv_api_client::model::DiskBus::Virtio | csv_api_client::model::DiskBus::Sata => Some(NOT_SCSI),
        };
        let absent = "the guest was started without that device";
        match change {
            Change::AddDisk { bus, .. } => plug(*bus),
            Change::Medium { disk, bus, .. } => bus_of(disk).map_or(plug(*bus), |_| None),
            Change::RemoveDisk { disk } => bus_of(disk).filter(|bus| *bus != Bus::Scsi).map(|_| NOT_SCSI),
            Change::Limit { disk, .. } => self.config.disk(disk).is_none().then_some(absent),
            Change::Nic { model: Some(_), .. } => Some("a running guest keeps the model of its network card"),
            Change::Nic { nic, .. } => (!self.config.nic_names.contains(nic)).then_some(absent),
            Change::Size { .. } => Some("a running guest keeps its memory and CPUs"),
        }
    }

    /// The configuration with these properties, in which every device stays where the guest has it.
    pub(super) fn with_addresses(&self, mut properties: Properties) -> Result<Config, Failure> {
        if self.config.has_scsi() && !Config::read(&properties).is_ok_and(|config| config.has_scsi()) {
            properties.insert(super::config::HOTPLUG.to_owned(), true.to_string());
        }
        let mut preserved = preserved_by_edit(&self.name, &self.config.properties, &properties);
        properties.extend(preserved.remove_entry(ADDRESSES));
        Config::read(&properties).map_err(Failure::Config)
    }

    fn apply(&mut self, change: &Change, config: Config) -> Result<(), Failure> {
        let mut attached = None;
        match change {
            Change::AddDisk { disk, .. } | Change::Medium { disk, .. }
                if !self.running()?.drives.0.contains_key(disk) =>
            {
                attached = self.plug(disk, &config)?.then_some(disk.as_str());
            }
            // The drive is empty if its CD was missing at the start.
            Change::Medium { disk, .. }
                if config.disk(disk) != self.config.disk(disk) || self.running()?.node_of(disk).is_err() =>
            {
                self.change_medium(disk, config.disk(disk))?;
            }
            Change::RemoveDisk { disk } => self.unplug(disk)?,
            Change::Limit { disk, .. } => {
                self.running()?.limit(disk, config.disk(disk).map(|disk| disk.limits).unwrap_or_default())?;
            }
            Change::Nic { nic, .. } => {
                let mut taps = self.taps_of(&config).into_iter().filter(|tap| tap.property == *nic);
                taps.try_for_each(|tap| nic::attach(&self.context, &tap))?;
            }
            Change::AddDisk { .. } | Change::Medium { .. } | Change::Size { .. } => {}
        }
        self.run_with(config, attached.map(|disk| (disk, true)))
    }

    /// Records that the guest runs with `config`. `attached` names a disk whose image was opened, and whether as a block device.
    pub(super) fn run_with(&mut self, config: Config, attached: Option<(&str, bool)>) -> Result<(), Failure> {
        let before = std::mem::replace(&mut self.config, config);
        let (names, properties) = (self.config.disk_names.clone(), pending::fixed(&self.config.properties));
        let hardware = &mut self.running_mut()?.hardware;
        let was_attached = |name: &String| {
            before
                .disk_names
                .iter()
                .position(|old| old == name)
                .is_some_and(|at| hardware.attached.contains(&at))
        };
        let is_attached = |name: &String| {
            attached.filter(|(disk, _)| disk == name).map_or(was_attached(name), |(_, is)| is)
        };
        hardware.attached = (0..names.len()).filter(|at| is_attached(&names[*at])).collect();
        hardware.properties = Some(properties);
        self.attached = hardware.attached.clone();
        self.remember()
    }

    /// Opens an image as a cold start would, and gives it to QEMU.
    pub(super) fn add_image(&mut self, id: &str, disk: &Disk, stays_thick: bool) -> Result<Added, Failure> {
        let (mount_dir, allows_devices) =
            (self.context.node().mount_dir.clone(), self.config.allow_block_devices);
        let disks = [disk.clone()];
        let open = move || {
            let mut opened = [disks[0].open(allows_devices)?];
            foreign::refuse(&disks[0])?;
            let found = inodes::of(&mount_dir, &opened);
            Ok::<_, Failure>((attach(&mount_dir, &disks, &mut opened, &Choice::Fitting)?, found, opened))
        };
        let (attached, found, [layers]) =
            self.hanging.long(&self.context, "opening the image", move || Ok(open()))??;
        attached.warnings.iter().for_each(|text| self.context.event(EventLevel::Warning, text));
        let qemu = self.config.qemu.clone();
        let running = self.running_mut()?;
        let node = running.add_node(&qemu, id, disk, layers, stays_thick)?;
        running.hardware.inodes.extend(found);
        Ok(Added { node, is_attached: !attached.disks.is_empty() })
    }

    /// Closes the images that the guest has stopped using, so that their volumes no longer count as its own.
    pub(super) fn close_unused(&mut self) {
        let Some(running) = &mut self.running else { return };
        running.close_unused();
        // A volume that was remounted meanwhile must still be noticed.
        if running.volumes.check().is_ok()
            && let Ok(volumes) = Volumes::below(running.hardware.inodes.keys())
        {
            running.volumes = volumes;
        }
        self.remember_phase();
    }

    /// Returns true if the disk is attached as a block device.
    fn plug(&mut self, name: &str, config: &Config) -> Result<bool, Failure> {
        let id = format!("{name}-plugged");
        // A resource host may have died before it recorded this device.
        self.delete_device(&id)?;
        self.close_unused();
        let disk = config.disk(name);
        let added =
            disk.map(|disk| self.add_image(&uuid::Uuid::new_v4().to_string(), disk, false)).transpose()?;
        let address = Addresses::assign(config, &config.addresses).get(Kind::Scsi, name);
        let mut device = json!({
            "driver": command::scsi_driver(disk), "id": id, "bus": "scsi.0", "scsi-id": address, "werror": "stop", "rerror": "stop",
        });
        added.iter().for_each(|added| device["drive"] = added.node.clone().into());
        let running = self.running_mut()?;
        running.ask_within("device_add", device, SLOW).map_err(|failure| {
            Failure::new(format!("{failure}; if the image is in use, `csvctl volume locks` shows where"))
        })?;
        running.drives.0.insert(name.to_owned(), id);
        Ok(added.is_some_and(|added| added.is_attached))
    }

    fn unplug(&mut self, name: &str) -> Result<(), Failure> {
        if let Some(device) = self.running()?.drives.0.get(name) {
            self.delete_device(device)?;
        }
        self.running_mut()?.drives.0.remove(name);
        Ok(())
    }

    fn delete_device(&self, id: &str) -> Result<(), Failure> {
        let (running, began) = (self.running()?, Instant::now());
        let exists = || {
            let blocks = running.ask("query-block", json!({}))?;
            Ok::<_, Failure>(blocks.as_array().is_some_and(|all| all.iter().any(|block| block["qdev"] == id)))
        };
        if exists()? {
            running.ask_within("device_del", json!({ "id": id }), SLOW)?;
        }
        while exists()? {
            if began.elapsed() > UNPLUG_LIMIT {
                return Err(Failure::new("QEMU has not removed the disk yet; repeat the command"));
            }
            running.watch.wait(UNPLUG_POLL);
        }
        Ok(())
    }

    fn change_medium(&mut self, name: &str, medium: Option<&Disk>) -> Result<(), Failure> {
        // The old CD stays if the new one cannot be opened.
        let added =
            medium.map(|disk| self.add_image(&uuid::Uuid::new_v4().to_string(), disk, false)).transpose()?;
        let running = self.running()?;
        let id = running.drives.device(name)?;
        running.ask("blockdev-open-tray", json!({ "id": id, "force": true }))?;
        running.ask_within("blockdev-remove-medium", json!({ "id": id }), SLOW)?;
        if let Some(Added { node, .. }) = added {
            running.ask("blockdev-insert-medium", json!({ "id": id, "node-name": node }))?;
        }
        running.ask("blockdev-close-tray", json!({ "id": id })).map(drop)
    }

    pub(super) fn grow_disk(&mut self, Growth { disk: name, size_bytes }: Growth) -> Result<Value, Failure> {
        self.check_changeable()?;
        let node = self.running()?.node_of(&name)?;
        let disk = self.config.disk(&name).filter(|disk| !disk.readonly).cloned();
        let disk = disk.ok_or_else(|| Failure::Config(format!("{name} is read-only")))?;
        // The header of a qcow2 image is QEMU's, but its size is written at once.
        let mount_dir = self.context.node().mount_dir.clone();
        let grow = move || {
            images::grow(&mount_dir, &disk.path, disk.format == Format::Qcow2, size_bytes, Opener::Guest)
                .map_err(|error| format!("cannot grow {}: {error}", disk.path.display()))
        };
        self.hanging.long(&self.context, "growing the image", grow)?;
        let running = self.running_mut()?;
        running.block_devices.take();
        running.ask_within("block_resize", json!({ "node-name": node, "size": size_bytes }), SLOW)
    }
}
