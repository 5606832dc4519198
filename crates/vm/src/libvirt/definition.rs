//! The definition of a domain: libvirt's XML. The cluster reads in it what it has to know, and whether each node can
//! run the domain; the rest is libvirt's.

use super::tpm::xml::Tpm;
use super::vlan::{self, Link};
use crate::need::Need;
use roxmltree::{Document, Node};
use std::fs;
use std::io;
use std::path::{Component, Path, PathBuf};

/// Parts of a domain that tie it to a node, by the name of their element.
const TIES: [(&str, &str); 4] = [
    ("hostdev", "a host device is passed through to it (<hostdev>)"),
    ("filesystem", "it uses a directory of this node (<filesystem>)"),
    ("shmem", "it shares memory with a process on this node (<shmem>)"),
    ("commandline", "its arguments for QEMU (<qemu:commandline>) may refer to node-local resources"),
];

/// Files beside the disks that a start needs.
const FILES: [&str; 4] = ["kernel", "initrd", "dtb", "nvram"];

/// What the cluster has to know of a domain.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Definition {
    /// libvirt's name for it.
    pub name: String,
    /// What it is known by, whatever its name.
    pub uuid: String,
    /// Memory that the guest has, in MiB.
    pub memory_mib: u64,
    /// Processors that the guest has.
    pub cpus: u64,
    /// Files of the disks that it writes.
    pub disks: Vec<PathBuf>,
    /// Its emulated TPM.
    pub tpm: Tpm,
    /// What its network cards with a VLAN tag are connected to.
    pub(super) tagged_links: Vec<Link>,
    /// The guest may fail a request that takes too long: it has a disk that is not virtio-blk, or is set up for Windows.
    pub(super) has_disk_timeouts: bool,
    /// See [`has_io_thread`].
    pub(super) has_io_thread: bool,
}

impl Definition {
    /// Reads libvirt's XML. `mount_dir` is where the volumes are.
    ///
    /// # Errors
    /// It is no definition of a domain, or something of it is on one node only: everything that is wrong.
    pub fn read(text: &str, mount_dir: &Path) -> Result<Definition, String> {
        let document = Document::parse(text).map_err(|error| format!("it is not valid XML: {error}"))?;
        let root = document.root_element();
        if !root.has_tag_name("domain") {
            return Err(format!("its root element is <{}>, not <domain>", root.tag_name().name()));
        }
        let word = |name: &str| child(root, name).and_then(|node| node.text()).map(str::trim);
        let name = word("name").filter(|name| !name.is_empty()).ok_or("it has no <name>")?;
        let uuid = word("uuid").map(str::to_ascii_lowercase).filter(|uuid| is_uuid(uuid));
        let uuid =
            uuid.ok_or("it has no <uuid>, which identifies it across nodes; `virsh dumpxml` includes one")?;
        let mut wrong = ties(root, mount_dir);
        let mut disks = Vec::new();
        for disk in root.descendants().filter(|node| node.has_tag_name("disk")) {
            match file_of(disk, mount_dir) {
                Ok(file) => disks.extend(file),
                Err(why) => wrong.push(why),
            }
        }
        let tpm = Tpm::read(root).inspect_err(|why| wrong.push((*why).to_owned())).unwrap_or_default();
        if let Some(file) = tpm.recorded.as_ref().filter(|file| !is_on_volume(file, mount_dir)) {
            wrong.push(format!(
                "its TPM state {} is not on a cluster volume; move it to one while the guest is off",
                file.display()
            ));
        }
        if !wrong.is_empty() {
            return Err(wrong.join("; "));
        }
        let memory = child(root, "memory");
        let unit = memory.and_then(|node| node.attribute("unit")).unwrap_or("KiB");
        let memory =
            memory.and_then(|node| bytes(node.text()?, unit)).ok_or("its <memory> is not a valid size")?;
        let cpus = word("vcpu").and_then(|count| count.parse().ok()).unwrap_or(1);
        let tagged_links = vlan::tagged_links(text)?;
        let is_timed = |disk: Node<'_, '_>| {
            disk.has_tag_name("disk")
                && disk.attribute("device") != Some("cdrom")
                && super::xml::attribute(disk, "target", "bus") != Some("virtio")
        };
        let has_disk_timeouts = root.descendants().any(|node| is_timed(node) || node.has_tag_name("hyperv"));
        Ok(Definition {
            name: name.to_owned(),
            uuid,
            memory_mib: memory >> 20,
            cpus,
            disks,
            tpm,
            tagged_links,
            has_disk_timeouts,
            has_io_thread: has_io_thread(text)?,
        })
    }
}

/// What a node must have to run the domain.
pub(crate) fn needs(text: &str) -> Vec<Need> {
    let Ok(document) = Document::parse(text) else { return Vec::new() };
    let root = document.root_element();
    let bridge = |card: Node<'_, '_>| {
        let name = super::xml::attribute(card, "source", "bridge")
            .filter(|_| card.attribute("type") == Some("bridge"))?;
        Some(Need::Bridge {
            name: name.to_owned(),
            has_vlan: child(card, "vlan").is_some(),
            may_be_any_device: true,
        })
    };
    let machine = child(root, "os").and_then(|os| super::xml::attribute(os, "type", "machine"));
    let bridges = root.descendants().filter(|node| node.has_tag_name("interface")).filter_map(bridge);
    let kvm = (root.attribute("type") == Some("kvm")).then_some(Need::Kvm { as_root: true });
    bridges.chain(kvm).chain(machine.map(|name| Need::Machine(name.to_owned()))).collect()
}

/// With one, QEMU can lose an interrupt when the guest is paused, and the disk hangs.
pub(super) fn has_io_thread(text: &str) -> Result<bool, String> {
    Ok(super::xml::without_io_threads(text)? != text)
}

/// Why a running guest cannot be imported as it is. `live` is its live definition, and `next` that for its next start.
pub(super) fn import_obstacle(live: &str, next: &str) -> Result<Option<String>, String> {
    if has_io_thread(live)? || has_io_thread(next)? {
        return Ok(Some(
            "a disk or controller has an I/O thread, with which a pause can hang the disk; remove `iothread` from its <driver> \
             with `virsh edit`, and shut the guest down and start it again".to_owned(),
        ));
    }
    let (live, next) = (super::xml::parse(live)?, super::xml::parse(next)?);
    Ok(match (variables(&live), variables(&next)) {
        (Some(used), stored) if Some(used) != stored => Some(format!(
            "it runs with the UEFI variables in {used}, which its next start would not use; shut it down, copy that file to a \
             cluster volume, name the copy in <nvram> with `virsh edit`, and start it again"
        )),
        _ => None,
    })
}

fn variables<'a>(domain: &'a Document<'_>) -> Option<&'a str> {
    let nvram = child(child(domain.root_element(), "os")?, "nvram")?;
    child(nvram, "source").and_then(|source| source.attribute("file")).or(nvram.text()).map(str::trim)
}

pub(super) fn child<'a, 'input>(node: Node<'a, 'input>, name: &str) -> Option<Node<'a, 'input>> {
    node.children().find(|child| child.has_tag_name(name))
}

/// As libvirt writes it, and takes it on QEMU's command line.
pub(super) fn is_uuid(text: &str) -> bool {
    let parts: Vec<&str> = text.split('-').collect();
    parts.iter().map(|part| part.len()).eq([8, 4, 4, 4, 12])
        && parts.iter().all(|part| part.bytes().all(|byte| byte.is_ascii_hexdigit()))
}

/// What ties it to one node, beside its disks.
fn ties(root: Node<'_, '_>, mount_dir: &Path) -> Vec<String> {
    let has = |name: &str| root.descendants().any(|node| node.has_tag_name(name));
    let mut wrong: Vec<String> =
        TIES.iter().filter(|(name, _)| has(name)).map(|(_, why)| (*why).to_owned()).collect();
    let is_given =
        |node: &Node<'_, '_>| node.has_tag_name("interface") && node.attribute("type") == Some("hostdev");
    if root.descendants().any(|node| is_given(&node)) {
        wrong.push("a host network card is passed through to it (<interface type='hostdev'>)".to_owned());
    }
    let Some(os) = child(root, "os") else { return wrong };
    for node in FILES.iter().filter_map(|name| child(os, name)) {
        let inside = child(node, "source").and_then(|source| source.attribute("file"));
        let file = inside.or(node.text()).unwrap_or_default().trim();
        if !is_on_volume(Path::new(file), mount_dir) {
            let name = node.tag_name().name();
            wrong.push(format!(
                "its {name} \"{file}\" is not on a cluster volume; move it to one while the guest is off"
            ));
        }
    }
    if os.attribute("firmware") == Some("efi") && child(os, "nvram").is_none() {
        wrong.push(
            "its UEFI variables are not stored on a cluster volume; while the guest is off, copy them there from \
             /var/lib/libvirt/qemu/nvram, and name the copy in <nvram>".to_owned(),
        );
    }
    wrong
}

/// The file of a disk that is written, if it is one; a drive may be empty.
fn file_of(disk: Node<'_, '_>, mount_dir: &Path) -> Result<Option<PathBuf>, String> {
    let target = child(disk, "target").and_then(|target| target.attribute("dev")).unwrap_or("without a name");
    let Some(source) = child(disk, "source") else { return Ok(None) };
    let file = source.attribute("file").ok_or_else(|| {
        format!("its disk {target} is not a file; only images on a cluster volume are locked on every node")
    })?;
    // With the images that it is based on, where the definition names them.
    let images = disk.descendants().filter(|node| node.has_tag_name("source"));
    for image in images.filter_map(|source| source.attribute("file")) {
        if !is_on_volume(Path::new(image), mount_dir) {
            return Err(format!(
                "its disk {target} ({image}) is not on a cluster volume; copy it to one while the guest \
                 is off, or remove it (virsh change-media, virsh detach-disk)"
            ));
        }
    }
    if child(disk, "readonly").is_some() || disk.attribute("device") == Some("cdrom") {
        return Ok(None);
    }
    if child(disk, "shareable").is_some() {
        return Err(format!(
            "its disk {target} is <shareable/>, so nothing prevents two nodes from writing to it"
        ));
    }
    Ok(Some(PathBuf::from(file)))
}

/// Does that path lead to a volume? By its name: what is there is seen when it is opened.
fn is_on_volume(path: &Path, mount_dir: &Path) -> bool {
    let plain = path.components().all(|part| !matches!(part, Component::ParentDir));
    plain && path.strip_prefix(mount_dir).is_ok_and(|rest| rest.components().count() > 1)
}

/// A size with one of libvirt's units.
pub(super) fn bytes(number: &str, unit: &str) -> Option<u64> {
    let unit: u64 = match unit {
        "b" | "B" | "bytes" => 1,
        "KB" => 1000,
        "k" | "KiB" => 1 << 10,
        "MB" => 1_000_000,
        "M" | "MiB" => 1 << 20,
        "GB" => 1_000_000_000,
        "G" | "GiB" => 1 << 30,
        "TB" => 1_000_000_000_000,
        "T" | "TiB" => 1 << 40,
        _ => return None,
    };
    let (whole, rest) = number.trim().split_once('.').unwrap_or((number.trim(), "0"));
    let thousandths: u64 = format!("{rest:0<3}").get(..3)?.parse().ok()?;
    let whole = whole.parse::<u64>().ok()?.checked_mul(unit)?;
    whole.checked_add(unit.checked_mul(thousandths)? / 1000)
}

/// Puts a definition in the place of the former one: a crash leaves one of the two. Only root may read it, since
/// passwords of screens stand in it.
///
/// # Errors
/// It cannot be written; the former one is there.
pub fn write(path: &Path, text: &str) -> io::Result<()> {
    csv_sys::replace::durably(path, text, csv_sys::replace::PRIVATE)
}

/// Edits the definition at `path`, and stores the result if `is_stored`. An edit is refused if it ties the domain to a node.
///
/// # Errors
/// The edit or its result is refused, or the file cannot be read or written; the former definition is there.
pub fn edit(
    path: &Path,
    mount_dir: &Path,
    is_stored: bool,
    edit: impl FnOnce(&str) -> Result<String, String>,
) -> Result<(), String> {
    let failed = |error: io::Error| format!("{}: {error}", path.display());
    // A link is left by a move of the definition.
    let real = path.canonicalize().map_err(failed)?;
    let before = fs::read_to_string(&real).map_err(failed)?;
    let after = edit(&before)?;
    if Definition::read(&before, mount_dir).is_ok() {
        Definition::read(&after, mount_dir)?;
    }
    if is_stored && after != before { write(&real, &after).map_err(failed) } else { Ok(()) }
}

#[cfg(test)]
mod tests {
    use super::*;

    const VOLUMES: &str = "/ClusterStorage";

    fn domain(os: &str, devices: &str) -> String {
        format!(
            "<domain type='kvm' xmlns:qemu='http://libvirt.org/schemas/domain/qemu/1.0'><name>web1</name>
             <uuid>5F1CDA2C-0000-4000-8000-00000000000A</uuid><memory unit='KiB'>2097152</memory>
             <vcpu placement='static'>2</vcpu><os>{os}</os><devices>{devices}</devices></domain>"
        )
    }

    fn disk(file: &str, more: &str) -> String {
        format!("<disk type='file' device='disk'><source file='{file}'/><target dev='vda'/>{more}</disk>")
    }

    #[test]
    fn a_guest_is_not_imported_with_an_io_thread_or_without_its_variables() {
        let obstacle = |live: &str, next: &str| import_obstacle(live, next).unwrap().unwrap_or_default();
        let (plain, threaded) = (domain("", ""), domain("", &disk("/a", "<driver iothread='1'/>")));
        assert!(
            obstacle(&threaded, &plain).contains("I/O thread")
                && obstacle(&plain, &threaded).contains("I/O thread")
        );
        let [local, shared] =
            ["/var/a.fd", "/ClusterStorage/V/a.fd"].map(|path| domain(&format!("<nvram>{path}</nvram>"), ""));
        assert!(obstacle(&local, &shared).contains("/var/a.fd"));
        assert_eq!(obstacle(&shared, &shared) + &obstacle(&plain, &plain), "");
    }

    #[test]
    fn what_every_node_can_run_is_understood() {
        let cd = "<disk type='file' device='cdrom'><target dev='sda'/><readonly/></disk>";
        let os = "<nvram>/ClusterStorage/V/web1.nvram</nvram>";
        let text = domain(os, &(disk("/ClusterStorage/V/web1.img", "") + cd));
        let expected = Definition {
            tagged_links: Vec::new(),
            has_disk_timeouts: true,
            has_io_thread: false,
            name: "web1".into(),
            uuid: "5f1cda2c-0000-4000-8000-00000000000a".into(),
            memory_mib: 2048,
            cpus: 2,
            disks: vec!["/ClusterStorage/V/web1.img".into()],
            tpm: Tpm::default(),
        };
        assert_eq!(Definition::read(&text, Path::new(VOLUMES)), Ok(expected));
    }

    #[test]
    fn what_is_on_one_node_only_is_refused_with_its_reason() {
        let good = disk("/ClusterStorage/V/a", "");
        let wrong = |os: &str, devices: &str| {
            Definition::read(&domain(os, &(good.clone() + devices)), Path::new(VOLUMES)).unwrap_err()
        };
        for (devices, why) in [
            (disk("/var/lib/libvirt/images/a", ""), "/var/lib/libvirt/images/a"),
            (disk("/ClusterStorage/../etc/a", ""), "not on a cluster volume"),
            (disk("/ClusterStorage/a", ""), "not on a cluster volume"),
            (disk("/ClusterStorage/V/b", "<shareable/>"), "shareable"),
            (disk("/ClusterStorage/V/b", "<backingStore><source file='/base'/></backingStore>"), "/base"),
            (
                "<disk type='block'><source dev='/dev/sda'/><target dev='vdb'/></disk>".into(),
                "vdb is not a file",
            ),
            ("<hostdev mode='subsystem' type='pci'/>".into(), "hostdev"),
            ("<interface type='hostdev'/>".into(), "network card"),
            ("<tpm model='tpm-crb'/>".into(), "TPM"),
            ("<qemu:commandline/>".into(), "arguments for QEMU"),
        ] {
            assert!(wrong("", &devices).contains(why), "{devices}: {}", wrong("", &devices));
        }
        assert!(wrong("<nvram>/var/lib/libvirt/qemu/nvram/a</nvram>", "").contains("nvram"));
        let both = wrong("<kernel>/boot/vmlinuz</kernel>", "<tpm/>");
        assert!(both.contains("/boot/vmlinuz") && both.contains("TPM"), "{both}");
    }

    #[test]
    fn sizes_have_units() {
        assert_eq!(bytes("2", "GiB"), Some(2 << 30));
        assert_eq!(bytes(" 1.5", "MiB"), Some((1 << 20) + (1 << 19)));
        assert_eq!((bytes("x", "MiB"), bytes("1", "pounds")), (None, None));
    }

    #[test]
    fn a_definition_is_replaced_whole() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("web1.xml");
        for text in ["one", "another"] {
            write(&path, text).unwrap();
            assert_eq!(fs::read_to_string(&path).unwrap(), text);
        }
        assert_eq!(fs::read_dir(dir.path()).unwrap().count(), 1);
    }
}
