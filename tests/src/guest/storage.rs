//! The guest that is the storage, and the file behind its LUN.

use super::net::Network;
use super::vm::{Common, Role, Vm};
use crate::fsck;
use anyhow::Context as _;
use serde_json::json;
use std::fs::File;
use std::path::PathBuf;

/// Name of the first one, and the last byte of its address.
const FIRST: (&str, u8) = ("storage", 9);
/// The same of one that comes later.
const SECOND: (&str, u8) = ("array2", 8);
/// Names of target and initiators, as in `storage-init.sh`.
const IQN: &str = "iqn.2024-01.org.csvfs";
/// What QEMU calls the disk of the first LUN.
const DISK: &str = "lun1";

/// See the module.
#[derive(Debug)]
pub struct Storage {
    /// The guest.
    pub vm: Vm,
    /// The file behind the first LUN.
    image: PathBuf,
}

impl Storage {
    /// Makes the storage that the nodes use from their start, switched off, with one LUN.
    ///
    /// # Errors
    /// The LUN's file cannot be made.
    pub fn first(common: &Common, lun_bytes: u64) -> anyhow::Result<Storage> {
        Storage::new(common, FIRST, &[lun_bytes])
    }

    /// Makes another one, switched off, with LUNs of these sizes.
    ///
    /// # Errors
    /// A LUN's file cannot be made.
    pub fn second(common: &Common, luns_bytes: &[u64]) -> anyhow::Result<Storage> {
        Storage::new(common, SECOND, luns_bytes)
    }

    fn new(common: &Common, (name, number): (&str, u8), luns_bytes: &[u64]) -> anyhow::Result<Storage> {
        let dir = common.create_disk_dir(name)?;
        let image = |lun: usize| dir.join(format!("lun{lun}"));
        let mut args = common.create_system_disk(name)?;
        // A flush of a restored LUN would wait until this machine has written the whole copy.
        let cache = if common.hosts.is_some() { "unsafe" } else { "none" };
        for (lun, &bytes) in (1..).zip(luns_bytes) {
            let path = image(lun);
            File::create(&path).with_context(|| format!("making {}", path.display()))?.set_len(bytes)?;
            let disk = format!("file={},if=virtio,id=lun{lun},format=raw,cache={cache}", path.display());
            args.extend(["-drive".to_owned(), disk]);
        }
        let vm = Vm::new(common, name, number, Role::Storage, args)?;
        Ok(Storage { vm, image: image(1) })
    }

    /// Arguments of QEMU that give a node the LUN as `/dev/sda`.
    #[must_use]
    pub fn disk_of(node: &str) -> Vec<String> {
        let (name, number) = FIRST;
        let url = format!("iscsi://{}:3260/{IQN}:{name}/1", Network::addr(number));
        ["-device", "virtio-scsi-pci", "-iscsi", &format!("initiator-name={IQN}:{node}"), "-drive"]
            .into_iter()
            .chain([format!("file={url},if=none,format=raw,id=lun,cache=none").as_str()])
            .chain(["-device", "scsi-block,drive=lun"])
            .map(str::to_owned)
            .collect()
    }

    /// Arguments of QEMU that, after [`Storage::disk_of`], give g1 a second path to the LUN. It has an initiator name of its own:
    /// the target refuses a second session of the initiator that holds the reservation.
    #[must_use]
    pub fn second_path() -> Vec<String> {
        let (name, number) = FIRST;
        let drive = format!(
            "if=none,id=second,cache=none,driver=raw,file.driver=iscsi,file.transport=tcp,file.portal={}:3260,\
             file.target={IQN}:{name},file.lun=1,file.initiator-name={IQN}:g1-second",
            Network::addr(number)
        );
        ["-drive", &drive, "-device", "scsi-block,drive=second"].map(str::to_owned).into()
    }

    /// The LUN grows while it is used.
    ///
    /// # Errors
    /// QEMU refuses, or says nothing.
    pub fn grow(&self, lun_bytes: u64) -> anyhow::Result<()> {
        self.vm.qmp("block_resize", &json!({ "device": DISK, "size": lun_bytes })).map(drop)
    }

    /// Limits the LUN's writes per second, so that they queue inside the target. 0 removes the limit.
    ///
    /// # Errors
    /// QEMU refuses, or does not respond.
    pub fn limit_writes(&self, iops: u32) -> anyhow::Result<()> {
        let limits = json!({
            "device": DISK, "bps": 0, "bps_rd": 0, "bps_wr": 0, "iops": 0, "iops_rd": 0, "iops_wr": iops,
        });
        self.vm.qmp("block_set_io_throttle", &limits).map(drop)
    }

    /// Power cut of the storage, and its start. Returns when it is up.
    ///
    /// # Errors
    /// It does not come up again.
    pub fn restart(&self, common: &Common) -> anyhow::Result<()> {
        self.vm.power_cut()?;
        self.vm.power_on(common)?;
        self.vm.wait_up()
    }

    /// Checks the file system on the LUN. Every guest must be off.
    ///
    /// # Errors
    /// It is not clean.
    pub fn check(&self, fs: &str) -> anyhow::Result<()> {
        fsck::check(&self.image, fs)
    }
}
