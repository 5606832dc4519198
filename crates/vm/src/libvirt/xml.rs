//! Reads and edits the devices in a definition. An edit replaces only the elements that it concerns.

use super::definition::child;
use crate::devices::{Change, Devices, NIC_MODELS, changed as limit_after, is_named_qcow2};
use crate::disk_move::{NVRAM, TPM};
use csv_api_client::model::{DiskKind, VmDisk, VmNic};
use csv_api_client::text::word;
use roxmltree::{Document, Node};
use std::ops::Range;
use std::path::Path;

pub(crate) fn nvram_of<'a>(node: Node<'a, '_>) -> Option<&'a str> {
    let source = node.children().find_map(|child| child.attribute("file"));
    source.or(node.text()).map(str::trim).filter(|path| node.has_tag_name("nvram") && path.starts_with('/'))
}

/// The element in a definition's `<metadata>` that names the state file of its TPM.
pub(crate) const TPM_STATE: &str = "tpm-state";

pub(crate) fn tpm_state_of<'a>(node: Node<'a, '_>) -> Option<&'a str> {
    node.attribute("file").filter(|_| node.has_tag_name(TPM_STATE))
}

/// A text as the content of an XML element or attribute.
pub(crate) fn escaped(text: &str) -> String {
    text.replace('&', "&amp;").replace('<', "&lt;").replace('\'', "&apos;").replace('"', "&quot;")
}

/// Replacements that do not overlap.
#[derive(Debug, Default)]
pub(super) struct Edits(Vec<(Range<usize>, String)>);

impl Edits {
    pub(super) fn replace(&mut self, range: Range<usize>, text: impl Into<String>) {
        self.0.push((range, text.into()));
    }

    /// Adds `element` as the last child of `parent`.
    pub(super) fn append(&mut self, parent: Node<'_, '_>, element: &str) {
        let (range, name) = (parent.range(), parent.tag_name().name());
        let whole = &parent.document().input_text()[range.clone()];
        match whole.rfind("</").filter(|_| !whole.ends_with("/>")) {
            Some(at) => self.replace(range.start + at..range.start + at, element),
            None => self.replace(range.end - "/>".len()..range.end, format!(">{element}</{name}>")),
        }
    }

    /// Replaces the children of `parent` that have one of these names.
    pub(super) fn set(&mut self, parent: Node<'_, '_>, names: &[&str], element: &str) {
        let old = parent.children().filter(|child| names.contains(&child.tag_name().name()));
        old.for_each(|child| self.replace(child.range(), ""));
        self.append(parent, element);
    }

    pub(super) fn apply(mut self, text: &str) -> String {
        self.0.sort_by_key(|(range, _)| (range.start, range.end));
        let mut text = text.to_owned();
        self.0.into_iter().rev().for_each(|(range, new)| text.replace_range(range, &new));
        text
    }
}

pub(super) fn parse(text: &str) -> Result<Document<'_>, String> {
    Document::parse(text).map_err(|error| format!("the definition is not valid XML: {error}"))
}

fn of_kind<'a, 'input>(
    document: &'a Document<'input>,
    tag: &'a str,
) -> impl Iterator<Item = Node<'a, 'input>> {
    let devices = child(document.root_element(), "devices").into_iter().flat_map(|node| node.children());
    devices.filter(move |node| node.has_tag_name(tag))
}

pub(super) fn attribute<'a>(node: Node<'a, '_>, element: &str, name: &str) -> Option<&'a str> {
    child(node, element)?.attribute(name)
}

fn disk_named<'a, 'input>(document: &'a Document<'input>, name: &str) -> Result<Node<'a, 'input>, String> {
    let found = of_kind(document, "disk").find(|disk| attribute(*disk, "target", "dev") == Some(name));
    found.ok_or_else(|| format!("it has no {name}"))
}

/// libvirt has no names for network cards, so they get those of a built-in VM.
fn nic_name(index: usize) -> String {
    if index == 0 { "nic".to_owned() } else { format!("nic{index}") }
}

fn nic_named<'a, 'input>(document: &'a Document<'input>, name: &str) -> Result<Node<'a, 'input>, String> {
    let found = of_kind(document, "interface").enumerate().find(|(index, _)| nic_name(*index) == name);
    found.map(|(_, node)| node).ok_or_else(|| format!("it has no {name}"))
}

/// The `<interface>` of that name.
pub(super) fn interface(text: &str, name: &str) -> Result<String, String> {
    Ok(text[nic_named(&parse(text)?, name)?.range()].to_owned())
}

/// Whether the block job of a disk can pivot.
pub(super) fn is_mirror_ready(text: &str, disk: &str) -> Result<bool, String> {
    Ok(attribute(disk_named(&parse(text)?, disk)?, "mirror", "ready") == Some("yes"))
}

/// What a move does to the holes of a sparse image.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Holes {
    Kept,
    /// QEMU may write zeros there.
    Filled,
}

/// Checks that `virsh blockcopy` can move a disk.
pub(super) fn check_mirror(text: &str, disk: &str) -> Result<Holes, String> {
    let document = parse(text)?;
    let disk = disk_named(&document, disk)?;
    if disk.descendants().any(|node| node.has_tag_name("encryption")) {
        return Err("it is encrypted, and a live copy would not be; stop the guest first".to_owned());
    }
    let driver = |name| attribute(disk, "driver", name);
    let stays_sparse = driver("type") == Some("qcow2") || driver("discard") == Some("unmap");
    Ok(if stays_sparse { Holes::Kept } else { Holes::Filled })
}

fn describe(disk: Node<'_, '_>) -> Option<VmDisk> {
    let owned = |element, name| attribute(disk, element, name).map(str::to_owned);
    let limit = |name| {
        child(child(disk, "iotune")?, name)?.text()?.trim().parse::<u64>().ok().filter(|limit| *limit > 0)
    };
    let is_cd = disk.attribute("device") == Some("cdrom");
    Some(VmDisk {
        path: owned("source", "file"),
        bus: owned("target", "bus"),
        format: owned("driver", "type"),
        readonly: is_cd || child(disk, "readonly").is_some(),
        iops: limit("total_iops_sec"),
        mibps: limit("total_bytes_sec").map(|bytes| bytes.div_ceil(1 << 20)),
        ..VmDisk::new(&owned("target", "dev")?, if is_cd { DiskKind::Cdrom } else { DiskKind::Disk })
    })
}

/// # Errors
/// It is not XML.
pub fn devices(text: &str) -> Result<Devices, String> {
    let document = parse(text)?;
    let variables = document.descendants().find_map(nvram_of);
    let variables =
        variables.map(|path| VmDisk { path: Some(path.to_owned()), ..VmDisk::new(NVRAM, DiskKind::Nvram) });
    let tpm = document.descendants().find_map(tpm_state_of);
    let tpm = tpm.map(|path| VmDisk { path: Some(path.to_owned()), ..VmDisk::new(TPM, DiskKind::Tpm) });
    let nic = |(index, node): (usize, Node<'_, '_>)| VmNic {
        name: nic_name(index),
        mac: attribute(node, "mac", "address").map(str::to_owned),
        bridge: attribute(node, "source", "bridge")
            .or(attribute(node, "source", "network"))
            .map(str::to_owned),
        model: attribute(node, "model", "type").unwrap_or_default().to_owned(),
        vlan: child(node, "vlan").and_then(|vlan| attribute(vlan, "tag", "id")?.parse().ok()),
    };
    Ok(Devices {
        disks: of_kind(&document, "disk").filter_map(describe).chain(variables).chain(tpm).collect(),
        nics: of_kind(&document, "interface").enumerate().map(nic).collect(),
    })
}

fn source(path: Option<&Path>) -> String {
    path.map_or_else(String::new, |path| format!("<source file='{}'/>", escaped(&path.to_string_lossy())))
}

/// libvirt applies it to reads too.
const PAUSE_ON_ERROR: &str = " error_policy='stop'";

/// The definition in which every disk without an error policy pauses the guest when its I/O fails.
pub(super) fn pausing_on_errors(text: &str) -> Result<String, String> {
    let (document, mut edits) = (parse(text)?, Edits::default());
    let disks =
        of_kind(&document, "disk").filter(|disk| matches!(disk.attribute("device"), None | Some("disk")));
    // QEMU has no error policy on these buses.
    let disks = disks.filter(|disk| !matches!(attribute(*disk, "target", "bus"), Some("sd" | "xen")));
    for driver in
        disks.filter_map(|disk| child(disk, "driver")).filter(|of| !of.has_attribute("error_policy"))
    {
        if let Some(end) = driver.attributes().next_back().map(|last| last.range().end) {
            edits.replace(end..end, PAUSE_ON_ERROR);
        }
    }
    Ok(edits.apply(text))
}

/// The definition with which a guest also starts when one of its CD images is missing.
pub(super) fn with_optional_cds(text: &str) -> Result<String, String> {
    let (document, mut edits) = (parse(text)?, Edits::default());
    let drives = of_kind(&document, "disk").filter(|disk| disk.attribute("device") == Some("cdrom"));
    for source in
        drives.filter_map(|drive| child(drive, "source")).filter(|of| !of.has_attribute("startupPolicy"))
    {
        if let Some(end) = source.attribute_node("file").map(|file| file.range().end) {
            edits.replace(end..end, " startupPolicy='optional'");
        }
    }
    Ok(edits.apply(text))
}

/// Gives all disks and controllers to QEMU's main loop. The guest does not see the difference.
pub(super) fn without_io_threads(text: &str) -> Result<String, String> {
    let (document, mut edits) = (parse(text)?, Edits::default());
    for driver in document.descendants().filter(|node| node.has_tag_name("driver")) {
        let single = driver.attribute_node("iothread").map(|thread| thread.range());
        let several = child(driver, "iothreads").map(|threads| threads.range());
        single.into_iter().chain(several).for_each(|range| edits.replace(range, ""));
    }
    Ok(edits.apply(text))
}

/// The element of a new disk, or of a new CD drive.
pub(super) fn new_disk(name: &str, path: Option<&Path>, bus: &str, is_cd: bool) -> String {
    let format = if path.is_some_and(is_named_qcow2) { "qcow2" } else { "raw" };
    let (device, readonly, policy) =
        if is_cd { ("cdrom", "<readonly/>", "") } else { ("disk", "", PAUSE_ON_ERROR) };
    format!(
        "<disk type='file' device='{device}'><driver name='qemu' type='{format}' cache='none'{policy}/>{}\
         <target dev='{}' bus='{bus}'/>{readonly}</disk>",
        source(path),
        escaped(name)
    )
}

/// libvirt rejects a total next to separate limits for reads and writes, so a new total replaces those.
fn limits(disk: Node<'_, '_>, iops: Option<u64>, mibps: Option<u64>) -> String {
    let totals = [("iops_sec", iops), ("bytes_sec", mibps.map(|mibps| mibps << 20))];
    let is_replaced = |name: &str| totals.iter().any(|(unit, new)| new.is_some() && name.contains(unit));
    let old = child(disk, "iotune").into_iter().flat_map(|node| node.children()).filter(Node::is_element);
    let kept = old.filter(|node| !is_replaced(node.tag_name().name()));
    let mut content: String = kept.map(|node| &disk.document().input_text()[node.range()]).collect();
    for (unit, new) in totals {
        content.extend(limit_after(None, new).map(|new| format!("<total_{unit}>{new}</total_{unit}>")));
    }
    if content.is_empty() { content } else { format!("<iotune>{content}</iotune>") }
}

fn resize(
    edits: &mut Edits,
    root: Node<'_, '_>,
    memory_mib: Option<u64>,
    cpus: Option<u64>,
) -> Result<(), String> {
    let tied = root.descendants().map(|node| node.tag_name().name()).find(|name| {
        cpus.is_some() && ["topology", "vcpus", "numa"].contains(name)
            || memory_mib.is_some() && ["numa", "maxMemory"].contains(name)
    });
    if let Some(name) = tied {
        return Err(format!("its <{name}> must change too; use `virsh edit`"));
    }
    if let Some(mib) = memory_mib {
        edits.set(root, &["memory", "currentMemory"], &format!("<memory unit='MiB'>{mib}</memory>"));
    }
    if let Some(count) = cpus {
        edits.set(root, &["vcpu"], &format!("<vcpu>{count}</vcpu>"));
    }
    Ok(())
}

/// The definition after a change.
///
/// # Errors
/// The device does not exist, or cannot be changed in this way.
pub fn changed(text: &str, change: &Change) -> Result<String, String> {
    let (document, mut edits) = (parse(text)?, Edits::default());
    let all = child(document.root_element(), "devices").ok_or("it has no <devices>")?;
    match change {
        Change::AddDisk { disk, path, bus } => match disk_named(&document, disk) {
            Ok(old) if attribute(old, "source", "file").map(Path::new) == Some(path) => {}
            Ok(_) => return Err(format!("it has another {disk} already")),
            Err(_) => edits.append(all, &new_disk(disk, Some(path), &word(bus), false)),
        },
        Change::RemoveDisk { disk } => {
            disk_named(&document, disk).iter().for_each(|old| edits.replace(old.range(), ""))
        }
        Change::Medium { disk, path, bus } => match disk_named(&document, disk) {
            Ok(old) if old.attribute("device") != Some("cdrom") => {
                return Err(format!("{disk} is not a CD drive"));
            }
            Ok(old) => {
                edits
                    .0
                    .extend(old.attribute_node("type").map(|kind| (kind.range_value(), "file".to_owned())));
                edits.set(old, &["source", "backingStore"], &source(path.as_deref()));
            }
            Err(_) => edits.append(all, &new_disk(disk, path.as_deref(), &word(bus), true)),
        },
        Change::Limit { disk, iops, mibps } => {
            let disk = disk_named(&document, disk)?;
            edits.set(disk, &["iotune"], &limits(disk, *iops, *mibps));
        }
        Change::Nic { nic, vlan, model } => {
            let card = nic_named(&document, nic)?;
            let kind = card.attribute("type").unwrap_or_default();
            if limit_after(None, *vlan).is_some() && !["bridge", "network"].contains(&kind) {
                return Err(format!(
                    "{nic} has the type {kind:?}, so it cannot have a VLAN tag; connect it to a bridge"
                ));
            }
            let (mut replaced, mut content) = (Vec::new(), String::new());
            replaced.extend(vlan.map(|_| "vlan"));
            content.extend(limit_after(None, *vlan).map(|id| format!("<vlan><tag id='{id}'/></vlan>")));
            if let Some(model) = model {
                // The driver's options are those of virtio.
                replaced.extend(["model"].into_iter().chain((model != NIC_MODELS[0]).then_some("driver")));
                content += &format!("<model type='{}'/>", escaped(model));
            }
            edits.set(card, &replaced, &content);
        }
        Change::Size { memory_mib, cpus } => resize(&mut edits, document.root_element(), *memory_mib, *cpus)?,
    }
    Ok(edits.apply(text))
}

/// The definition after a disk, the UEFI variables or the TPM state have moved. The copy of an image has no backing file.
///
/// # Errors
/// It is not XML.
pub fn moved(text: &str, from: &Path, to: &Path) -> Result<String, String> {
    let (document, mut edits, target) = (parse(text)?, Edits::default(), escaped(&to.to_string_lossy()));
    let variables = document.descendants().filter(|node| node.has_tag_name(NVRAM));
    for node in of_kind(&document, "disk").chain(variables) {
        let file = child(node, "source").and_then(|source| source.attribute_node("file"));
        if let Some(file) = file.filter(|file| Path::new(file.value()) == from) {
            edits.replace(file.range_value(), &target);
            edits.0.extend(child(node, "backingStore").map(|store| (store.range(), String::new())));
        } else if nvram_of(node).map(Path::new) == Some(from) {
            edits.0.extend(node.first_child().map(|content| (content.range(), target.clone())));
        }
    }
    for node in document.descendants().filter(|node| tpm_state_of(*node).map(Path::new) == Some(from)) {
        edits.0.extend(node.attribute_node("file").map(|file| (file.range_value(), target.clone())));
    }
    Ok(edits.apply(text))
}

#[cfg(test)]
mod tests {
    use super::*;
    use csv_api_client::model::DiskBus;

    const DOMAIN: &str = "<domain><memory>9</memory><currentMemory>9</currentMemory><os><nvram>/V/vars</nvram></os><devices>\
        <disk device='disk'><source file='/V/a'/><backingStore><source file='/V/base'/></backingStore><target dev='vda'/>\
        <iotune><read_iops_sec>5</read_iops_sec><total_bytes_sec>1048576</total_bytes_sec></iotune></disk>\
        <disk type='block' device='cdrom'><target dev='sda' bus='sata'/></disk><interface type='bridge'/></devices></domain>";

    fn after(change: Change) -> (String, Devices) {
        let text = changed(DOMAIN, &change).unwrap();
        assert_eq!(changed(&text, &change).unwrap(), text, "a change can be repeated");
        (text.clone(), devices(&text).unwrap())
    }

    #[test]
    fn io_threads_are_taken_from_disks_and_controllers() {
        let domain = |one: &str, several: &str| {
            format!(
                "<domain><iothreads>2</iothreads><devices><controller><driver {one} queues='2'/></controller>\
                 <disk><driver name='qemu'>{several}</driver></disk></devices></domain>"
            )
        };
        let threaded = domain("iothread='1'", "<iothreads><iothread id='2'/></iothreads>");
        assert_eq!(without_io_threads(&threaded), Ok(domain("", "")));
    }

    #[test]
    fn disks_without_an_error_policy_get_one() {
        let domain = |policy: &str| {
            format!("<domain><devices><disk><driver name='qemu'{policy}/></disk></devices></domain>")
        };
        assert_eq!(pausing_on_errors(&domain("")), Ok(domain(" error_policy='stop'")));
        let chosen = domain(" error_policy='report'");
        assert_eq!(pausing_on_errors(&chosen), Ok(chosen));
    }

    #[test]
    fn a_mirror_may_fill_holes_and_must_not_decrypt() {
        let with =
            |element: &str| check_mirror(&DOMAIN.replace("<iotune>", &format!("{element}<iotune>")), "vda");
        assert_eq!(with(""), Ok(Holes::Filled));
        assert_eq!(with("<driver type='qcow2'/>"), Ok(Holes::Kept));
        assert_eq!(with("<driver type='raw' discard='unmap'/>"), Ok(Holes::Kept));
        assert!(with("<encryption format='luks'/>").unwrap_err().contains("encrypted"));
    }

    #[test]
    fn disks_and_cds_are_added_limited_and_removed() {
        let (path, bus) = ("/V/a&'b.qcow2", DiskBus::Virtio);
        let added = after(Change::AddDisk { disk: "vdb".into(), path: path.into(), bus }).1.disks.remove(2);
        assert_eq!((added.path.unwrap(), added.format.unwrap()), (path.into(), "qcow2".into()));
        assert!(changed(DOMAIN, &Change::AddDisk { disk: "vda".into(), path: path.into(), bus }).is_err());
        let (text, now) = after(Change::Medium { disk: "sda".into(), path: Some("/V/cd".into()), bus });
        assert!(now.disks[1].path.as_deref() == Some("/V/cd") && !text.contains("block"), "{text}");
        let (text, now) = after(Change::Limit { disk: "vda".into(), iops: Some(200), mibps: None });
        assert!(
            (now.disks[0].iops, now.disks[0].mibps) == (Some(200), Some(1)) && !text.contains("read_iops")
        );
        assert_eq!(after(Change::RemoveDisk { disk: "vda".into() }).1.disks[0].name, "sda");
    }

    #[test]
    fn cards_and_sizes_are_changed() {
        assert_eq!(
            after(Change::Nic { nic: "nic".into(), vlan: Some(7), model: None }).1.nics[0].vlan,
            Some(7)
        );
        let both = Change::Nic { nic: "nic".into(), vlan: Some(7), model: Some("e1000".into()) };
        let card = after(both).1.nics.remove(0);
        assert_eq!((card.vlan, card.model.as_str()), (Some(7), "e1000"));
        let size = Change::Size { memory_mib: Some(64), cpus: Some(2) };
        assert!(
            changed(&DOMAIN.replace("<os>", "<cpu><topology/></cpu><os>"), &size)
                .unwrap_err()
                .contains("topology")
        );
        let text = after(size).0;
        assert!(
            text.ends_with("<memory unit='MiB'>64</memory><vcpu>2</vcpu></domain>") && !text.contains('9')
        );
    }

    #[test]
    fn a_moved_image_loses_its_backing_file() {
        let move_to = |from: &str| moved(DOMAIN, from.as_ref(), "/W/x".as_ref()).unwrap();
        assert!(move_to("/V/a").contains("<source file='/W/x'/><target"));
        assert!(move_to("/V/vars").contains("<nvram>/W/x</nvram>"));
        assert_eq!(move_to("/V/base"), DOMAIN);
    }
}
