//! The block devices of a running QEMU: finds them, opens and closes images, and limits their I/O.

use super::command::image_node;
use super::config::Config;
use super::disk::{Bus, Disk, Layer, Limits};
use super::running::{QUICK, Running, SLOW};
use crate::disk_move::NVRAM;
use csv_resource_api::api::Failure;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use std::collections::BTreeMap;

/// The names of the nodes that are added while the guest runs begin with this.
const ADDED: &str = "image-";
const VARIABLES_DEVICE: &str = "/machine/system.flash1";

/// The name of each drive in QEMU's replies (`qdev`), by property. The command line numbers the drives, and those numbers are
/// kept when the guest gains or loses one.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Drives(pub(crate) BTreeMap<String, String>);

impl Drives {
    /// Those of a QEMU that was started with `config`.
    pub(crate) fn of(config: &Config) -> Drives {
        let device = |(index, (name, bus)): (usize, (&String, Bus))| {
            let id = format!("disk{index}-device");
            (
                name.clone(),
                if bus == Bus::Virtio { format!("/machine/peripheral/{id}/virtio-backend") } else { id },
            )
        };
        let variables = (NVRAM.to_owned(), VARIABLES_DEVICE.to_owned());
        Drives(config.drives().enumerate().map(device).chain([variables]).collect())
    }

    pub(crate) fn device(&self, name: &str) -> Result<&str, Failure> {
        let device = self.0.get(name).map(String::as_str);
        device.ok_or_else(|| {
            Failure::new(format!("the guest runs without {name}, which it gets at its next cold start"))
        })
    }

    /// The entry of a drive in the reply to `query-block` or `query-blockstats`.
    pub(crate) fn find<'a>(&self, name: &str, reply: &'a Value) -> Option<&'a Value> {
        let device = self.0.get(name)?;
        reply.as_array()?.iter().find(|entry| entry["qdev"] == **device)
    }
}

fn items(list: Value) -> Vec<Value> {
    if let Value::Array(items) = list { items } else { Vec::new() }
}

impl Running {
    /// The node that a drive uses now.
    pub(crate) fn node_of(&self, name: &str) -> Result<String, Failure> {
        self.drives.device(name)?;
        let blocks = self.ask("query-block", json!({}))?;
        let node = self.drives.find(name, &blocks).and_then(|drive| drive["inserted"]["node-name"].as_str());
        node.map(str::to_owned).ok_or_else(|| Failure::new(format!("{name} has no image")))
    }

    /// Gives QEMU an image as the node `ADDED` + `id`, which it returns.
    pub(crate) fn add_node(
        &self,
        qemu: &str,
        id: &str,
        disk: &Disk,
        layers: Vec<Layer>,
        stays_thick: bool,
    ) -> Result<String, Failure> {
        let mut files = Vec::new();
        for layer in &layers {
            let set = self
                .monitor
                .add_named(&layer.file, &layer.path.to_string_lossy(), QUICK)
                .map_err(Failure::new)?;
            files.push(format!("/dev/fdset/{set}"));
        }
        let mut node = image_node(qemu, disk, layers, stays_thick, |_| files.pop().unwrap_or_default());
        node["node-name"] = node_name(id).into();
        self.ask_within("blockdev-add", node, SLOW).map(|_| node_name(id))
    }

    /// Closes every image that no drive or job uses, and forgets it. What fails is closed by the next call.
    pub(crate) fn close_unused(&mut self) {
        let nodes = || self.ask("query-named-block-nodes", json!({ "flat": true })).map(items);
        for node in nodes().unwrap_or_default() {
            let name = node["node-name"].as_str().unwrap_or_default();
            let is_numbered = name.strip_prefix("disk").is_some_and(|number| number.parse::<u8>().is_ok());
            if is_numbered || name.starts_with(ADDED) || name == "pflash1" {
                // QEMU refuses a node that is in use.
                let _ = self.ask_within("blockdev-del", json!({ "node-name": name }), SLOW);
            }
        }
        let (Ok(nodes), Ok(sets)) = (nodes(), self.ask("query-fdsets", json!({})).map(items)) else { return };
        let is_used =
            |set: &Value| nodes.iter().any(|node| node["file"] == format!("/dev/fdset/{}", set["fdset-id"]));
        let (used, unused): (Vec<Value>, Vec<Value>) = sets.into_iter().partition(is_used);
        for set in unused
            .iter()
            .filter(|set| set["fds"][0]["opaque"].as_str().is_some_and(|path| path.starts_with('/')))
        {
            let _ = self.ask("remove-fd", json!({ "fdset-id": set["fdset-id"] }));
        }
        self.hardware.inodes.retain(|path, _| used.iter().any(|set| set["fds"][0]["opaque"] == **path));
        self.block_devices.take();
    }

    /// The limits belong to the drive, so they stay when its image is moved.
    pub(crate) fn limit(&self, name: &str, Limits { iops, mibps }: Limits) -> Result<(), Failure> {
        let limits = json!({
            "id": self.drives.device(name)?,
            "iops": iops.unwrap_or(0), "iops_rd": 0, "iops_wr": 0,
            "bps": mibps.unwrap_or(0) << 20, "bps_rd": 0, "bps_wr": 0,
        });
        self.ask_within("block_set_io_throttle", limits, SLOW).map(drop)
    }

    pub(crate) fn limit_all(&self, config: &Config) -> Result<(), Failure> {
        let disks = config.disk_names.iter().zip(&config.disks);
        // A drive whose CD is missing takes no limits.
        disks
            .filter(|(name, disk)| {
                disk.limits != Limits::default() && !(disk.is_cd() && self.node_of(name).is_err())
            })
            .try_for_each(|(name, disk)| self.limit(name, disk.limits))
    }
}

/// QEMU takes 31 characters.
pub(crate) fn node_name(id: &str) -> String {
    format!("{ADDED}{:016x}", crate::stable::hash(&[id]))
}
