//! The node's LUNs, and the images on volumes.

use crate::call::Call;
use crate::names;
use crate::tasks::Cancel;
use crate::{Result, programs};
use csv_admin::model::{Change, Disk, DiskSpec, Lun, Problem};
use serde::Deserialize;
use std::io::{BufRead, BufReader};
use std::os::unix::fs::FileTypeExt;
use std::path::{Path, PathBuf};

const LOOK_LIMIT_S: u32 = 20;
const CREATE_LIMIT_S: u32 = 24 * 3600;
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
        409,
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
    let mut lsblk = programs::within(LOOK_LIMIT_S, "lsblk");
    lsblk.args([
        "--json",
        "--bytes",
        "--paths",
        "--output",
        "NAME,SIZE,TYPE,MODEL,WWN,FSTYPE,PTTYPE,MOUNTPOINT",
    ]);
    let listing: Listing =
        serde_json::from_slice(&programs::run(&mut lsblk, &())?).map_err(Problem::internal)?;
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
    Ok(luns.into_values().collect())
}

pub(crate) fn list(call: &Call) -> Result<Vec<Disk>> {
    let (db, mut disks) = (call.node().db()?, Vec::new());
    for machine in names::machines(&db) {
        for (_, value) in machine
            .properties
            .iter()
            .filter(|(key, _)| key.trim_end_matches(|c: char| c.is_ascii_digit()) == "disk")
            .filter(|(_, value)| !value.trim().starts_with(csv_resource::types::vm::EMPTY_DRIVE))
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
    let (db, file) = (call.node().fresh_db()?, call.names.last().map_or("", String::as_str));
    let volume = super::volumes::named(&db, call.name())?;
    let in_subvolume = file
        .split_once('/')
        .and_then(|(first, file)| Some((volume.directories.subvolumes.get(first)?, file)));
    let (directory, file) = in_subvolume.unwrap_or((volume.directory(), file));
    if file.starts_with('.')
        || file.contains(|c: char| c == '/' || c.is_control())
        || spec.size_mib < SIZE_MIB_MIN
    {
        return Err(Problem::invalid(format!(
            "an image needs at least {SIZE_MIB_MIN} MiB, and a name that has no slash and does not begin with a dot"
        )));
    }
    let run = |command: &mut std::process::Command| programs::run(command, &());
    // Without the mount and its link the image would lie on the node's own disk.
    run(programs::csvctl(call.node(), 2 * LOOK_LIMIT_S).args([
        "volume",
        "wait",
        directory,
        "--timeout-s",
        &LOOK_LIMIT_S.to_string(),
    ]))?;
    let (path, bytes) =
        (call.node().config().mount_dir.join(directory).join(file), u64::from(spec.size_mib) << 20);
    if let Ok(said) = run(programs::within(LOOK_LIMIT_S, "stat").arg("--printf=%s").arg(&path)) {
        let said = if path.extension().is_some_and(|extension| extension == "qcow2") {
            // The size that the guest sees is at offset 24 of the header.
            run(programs::within(LOOK_LIMIT_S, "od")
                .args(["-An", "-tu8", "--endian=big", "-j24", "-N8"])
                .arg(&path))
            .unwrap_or(said)
        } else {
            said
        };
        let size = String::from_utf8_lossy(said.trim_ascii());
        let other = || Problem::conflict(format!("{} already exists, with {size} bytes", path.display()));
        return if size == bytes.to_string() && call.exists()? != Some(false) {
            Ok(false.into())
        } else {
            Err(other())
        };
    }
    if call.exists()? == Some(true) {
        return Err(Problem::not_found(format!("{} does not exist", path.display())));
    }
    call.task(format!("Create {}", path.display()), Cancel::Possible, move |api, task| {
        let mut command = programs::csvctl(&*api.node, CREATE_LIMIT_S);
        command
            .args(["disk", "create"])
            .arg(&path)
            .arg(format!("{}M", spec.size_mib))
            .args((spec.sparse == Some(true)).then_some("--sparse"));
        let mut child = programs::start(&mut command, &())?;
        // When nobody reads its progress any more, it removes what it has made.
        let lines = child.stdout.take().into_iter().flat_map(|stdout| BufReader::new(stdout).lines());
        for percent in lines.map_while(std::io::Result::ok).take_while(|_| !task.is_cancelled()) {
            task.show("writing zeros".to_owned(), percent.parse().ok());
        }
        programs::finish(child).map(drop)
    })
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
