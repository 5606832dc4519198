//! The node's LUNs, and the images on volumes.

use crate::call::Call;
use crate::names;
use crate::{Result, programs};
use csv_api_client::model::ProblemKind;
use csv_api_client::model::{Change, Disk, DiskSpec, Lun, Problem};
use csv_cluster::db::Volume;
use csv_file_helper::files::{ImageJob, Operation};
use csv_tasks::node::paths;
use csv_tasks::node::worker::in_helper;
use csv_tasks::volumes::new_file::{Contents, NewFile};
use csv_types::admin::{Answer, Request};
use serde::Deserialize;
use std::os::unix::fs::FileTypeExt;
use std::path::{Path, PathBuf};

const LOOK_LIMIT_S: u32 = 20;
const SIZE_MIB_MIN: u32 = 64;

/// A block device of this node.
pub(super) fn device(path: &str) -> Result<PathBuf> {
    let is_device = path.starts_with("/dev/")
        && std::fs::metadata(path).is_ok_and(|meta| meta.file_type().is_block_device());
    if is_device {
        Ok(path.into())
    } else {
        Err(Problem::invalid(format!("{path} is not a block device on the node that handles this request")))
    }
}

/// A block device, or the file that stands for one in a lab.
pub(super) fn absolute(path: &str) -> Result<PathBuf> {
    let is_valid = path.starts_with('/') && !path.contains('\0');
    is_valid
        .then(|| path.into())
        .ok_or_else(|| Problem::invalid(format!("{path:?} is not the absolute path of a device")))
}

/// The name of a device may stand for another disk on another node.
pub(super) fn check_node(call: &Call, device: &str, chosen_on: Option<&str>) -> Result<()> {
    let here = &call.node().config().node;
    let db = call.node().db()?;
    let is_here = |there: &str| names::node_id(&db, there).is_ok_and(|node| db.node_name(node) == *here);
    let Some(there) = chosen_on.filter(|there| !is_here(there)) else { return Ok(()) };
    Err(Problem::new(
        ProblemKind::Conflict,
        format!("{device} was chosen on {there}, but {here} is handling this request"),
        "Choose the LUN again.",
    ))
}

/// A device as lsblk(8) tells of it.
#[derive(Debug, Deserialize)]
struct Listed {
    name: String,
    size: u64,
    #[serde(rename = "type")]
    kind: String,
    model: Option<String>,
    wwn: Option<String>,
    fstype: Option<String>,
    pttype: Option<String>,
    mountpoint: Option<String>,
    #[serde(default)]
    children: Vec<Listed>,
}

#[derive(Debug, Deserialize)]
struct Listing {
    blockdevices: Vec<Listed>,
}

impl Listed {
    /// Paths are shown as their multipath device.
    fn into_lun(mut self, node: &str, known_as: Option<&String>) -> Lun {
        let about: Vec<String> =
            [known_as.cloned(), self.model.take(), self.wwn.take()].into_iter().flatten().collect();
        let whole = self.children.iter().position(|child| child.kind == "mpath");
        let Listed { name, size, fstype, pttype, mountpoint, children, .. } = match whole {
            Some(at) => self.children.swap_remove(at),
            None => self,
        };
        let used_by = mountpoint
            .or(fstype)
            .or(pttype.map(|_| "partitions".to_owned()))
            .or(children.into_iter().next().map(|child| child.name));
        Lun { node: node.to_owned(), device: name, size_bytes: size, about: about.join(", "), used_by }
    }
}

pub(crate) fn luns(call: &Call) -> Result<Vec<Lun>> {
    let mut lsblk = std::process::Command::new("lsblk");
    lsblk.args([
        "--json",
        "--bytes",
        "--paths",
        "--output",
        "NAME,SIZE,TYPE,MODEL,WWN,FSTYPE,PTTYPE,MOUNTPOINT",
    ]);
    let listing: Listing =
        serde_json::from_str(&programs::run(&mut lsblk, &(), LOOK_LIMIT_S)?).map_err(Problem::internal)?;
    let (config, db) = (call.node().config(), call.node().db()?);
    let mut luns = std::collections::BTreeMap::new();
    for listed in listing.blockdevices {
        let paths: Vec<_> = std::iter::once(&listed)
            .chain(&listed.children)
            .filter_map(|of| std::fs::canonicalize(&of.name).ok())
            .collect();
        let known_as = config
            .luns
            .iter()
            .find(|(_, path)| path.canonicalize().is_ok_and(|path| paths.contains(&path)))
            .map(|(name, _)| name);
        if known_as.is_some() || config.scan_luns && listed.kind == "disk" && listed.size > 0 {
            let mut lun = listed.into_lun(&config.node, known_as);
            lun.used_by = known_as
                .filter(|name| db.volumes.contains_key(*name))
                .map(|name| format!("volume {name}"))
                .or(lun.used_by);
            luns.insert(lun.device.clone(), lun);
        }
    }
    let mut luns = Vec::from_iter(luns.into_values());
    let is_unclear =
        |lun: &&mut Lun| lun.used_by.as_deref().is_none_or(|used| ["xfs", "ext4"].contains(&used));
    let unclear = Vec::from_iter(luns.iter_mut().filter(is_unclear));
    let found = contents(call, unclear.iter().map(|lun| PathBuf::from(&lun.device)).collect())?;
    unclear.into_iter().zip(found).for_each(|(lun, found)| lun.used_by = found);
    Ok(luns)
}

/// What each device holds, unless it is blank.
pub(super) fn contents(call: &Call, devices: Vec<PathBuf>) -> Result<Vec<Option<String>>> {
    if devices.is_empty() {
        Ok(Vec::new())
    } else {
        in_helper(call.node(), "", Operation::ProbeLuns(devices), LOOK_LIMIT_S)
    }
}

/// Whether the path is a directory, unless nothing is there.
pub(super) fn is_directory(call: &Call, path: PathBuf) -> Result<Option<bool>> {
    in_helper(call.node(), "", Operation::ProbePath(path), LOOK_LIMIT_S)
}

pub(crate) fn list(call: &Call) -> Result<Vec<Disk>> {
    let (db, mut disks) = (call.node().db()?, Vec::new());
    for machine in names::machines(&db) {
        for (_, value) in machine
            .properties
            .iter()
            .filter(|(key, _)| key.trim_end_matches(|c: char| c.is_ascii_digit()) == "disk")
            .filter(|(_, value)| !value.trim().starts_with(csv_vm::qemu::EMPTY_DRIVE))
        {
            // Options follow a comma; one in the path is written twice.
            let path = value.replace(",,", "\0").split(',').next().unwrap_or_default().replace('\0', ",");
            let below = Path::new(&path).strip_prefix(&call.node().config().mount_dir).ok();
            let volume =
                below.and_then(|below| below.iter().next()).map(|name| name.to_string_lossy().into_owned());
            let volume =
                volume.map(|name| db.find_directory(&name).map_or(name, |(volume, _)| volume.name.clone()));
            disks.push(Disk { path, volume, vm: machine.name.clone() });
        }
    }
    Ok(disks)
}

pub(crate) fn put(call: &Call, spec: DiskSpec) -> Result<Change> {
    let (node, db, file) = (call.node(), call.fresh_db()?, call.names.last().map_or("", String::as_str));
    let volume = csv_tasks::volumes::named(&db, call.name())?;
    if file.split('/').any(|name| name.is_empty() || name.starts_with('.')) {
        return Err(Problem::invalid(
            "file: an image needs a relative path in which no name begins with a dot",
        ));
    }
    if spec.size_mib < SIZE_MIB_MIN {
        return Err(Problem::invalid(format!("size: an image needs at least {SIZE_MIB_MIN} MiB")));
    }
    let subvolume = file
        .split_once('/')
        .map(|(first, _)| first)
        .filter(|first| volume.directories.subvolumes.contains(*first));
    let path = node
        .config()
        .mount_dir
        .join(if subvolume.is_some() { "" } else { volume.directory() })
        .join(file)
        .display()
        .to_string();
    let bytes = u64::from(spec.size_mib) << 20;
    let creation =
        NewFile::new(node, &db, path.clone(), Contents::Empty { bytes, sparse: spec.sparse == Some(true) })?;
    let wait =
        ["volume", "wait", subvolume.unwrap_or(volume.directory()), "--timeout-s", &LOOK_LIMIT_S.to_string()];
    programs::run(programs::csvctl(node).args(wait), &(), 2 * LOOK_LIMIT_S)?;
    let job = ImageJob::Sizes(vec![(paths::absolute(node, &volume.name, file), file.ends_with(".qcow2"))]);
    match (in_helper::<[Option<u64>; 1]>(node, "", Operation::Image(job), LOOK_LIMIT_S)?, call.exists()?) {
        ([Some(size)], None | Some(true)) if size == bytes => Ok(false.into()),
        ([Some(size)], _) => Err(Problem::conflict(format!("{path} already exists, with {size} bytes"))),
        ([None], Some(true)) => Err(Problem::not_found(format!("{path} does not exist"))),
        ([None], _) => {
            if spec.sparse != Some(true) {
                check_room(call, volume, bytes)?;
            }
            call.begin(&creation)
        }
    }
}

/// Only a rehearsal goes by the free space. That lags behind deletions, which the allocation itself waits for.
fn check_room(call: &Call, volume: &Volume, bytes: u64) -> Result<()> {
    let Answer::State { rows } = call.node().volume(&Request::State { volume: Some(volume.name.clone()) })?
    else {
        return Ok(());
    };
    let Some(space) = crate::monitor::space(&rows) else { return Ok(()) };
    if bytes <= if call.is_rehearsal { space.free_bytes } else { space.size_bytes } {
        return Ok(());
    }
    let (name, free_mib) = (volume.directory(), space.free_bytes >> 20);
    let detail = format!("size: {} MiB do not fit on {name}, which has {free_mib} MiB free", bytes >> 20);
    Err(Problem::refusal(
        ProblemKind::Conflict,
        detail,
        "Choose a smaller size, a sparse image or another volume.",
    ))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_path_is_shown_as_its_multipath_device() {
        let lun = |listed: &str| serde_json::from_str::<Listed>(listed).unwrap().into_lun("n1", None);
        let path = lun(
            r#"{"name":"/dev/sda","size":9,"type":"disk","wwn":"0x60","fstype":"mpath_member","children":[{"name":"/dev/mapper/a","size":9,"type":"mpath"}]}"#,
        );
        assert_eq!(
            (path.device.as_str(), path.about.as_str(), path.used_by),
            ("/dev/mapper/a", "0x60", None)
        );
        let system = lun(
            r#"{"name":"/dev/vda","size":9,"type":"disk","children":[{"name":"/dev/vda1","size":8,"type":"part"}]}"#,
        );
        assert!(system.used_by.is_some());
    }
}
