use super::*;

const STORAGES: &str = "dir: local\n\tpath /var/lib/vz\n\ncsvfs: vol1\n\tvolume A\n\tcontent images\n\n\
    # dir: old\ndir: plain\n\tpath /cs/B/pve\n\tcontent-dirs iso=/cds,images=disks\n";
const VM: &str = "#notes on vol1:1/x.raw\nparent: s\nscsi0: vol1:100/vm-100-disk-0.raw,size=1G\n\
    scsi1: cache=none,file=vol1:9/base-9-disk-0.raw/100/vm-100-disk-1.qcow2\nscsi2: local:100/vm-100-disk-0.raw,replicate=0\n\
    scsihw: virtio-scsi-pci\nide0: vol1:100/vm-100-cloudinit.qcow2,media=cdrom\nide2: plain:iso/a b.iso,media=cdrom\n\
    cicustom: user=vol1:snippets/u.yaml\nunused0: plain:100/vm-100-disk-2.raw\n\n\
    [PENDING]\nvirtio0: vol1:100/vm-100-disk-3.raw\n\n[s]\nvmstate: vol1:100/vm-100-state-s.raw\n";

fn cluster(changes: &[(&str, &str)]) -> Result<Cluster, String> {
    let dir = tempfile::tempdir().unwrap();
    let files = [
        (".members", r#"{"nodename": "h1"}"#),
        (".vmlist", r#"{"ids": {"100": {}, "101": {}, "102": {}}}"#),
        (
            ".rrd",
            "pve2.3-vm/100:9:web:running:0:1\npve-vm-9.0/101:0:ct:stopped:0:1\npve2-node/h1:1:2:stopped\n",
        ),
        ("storage.cfg", STORAGES),
        ("nodes/h1/qemu-server/100.conf", VM),
        ("nodes/h1/qemu-server/100.conf.tmp.7", "scsi0: vol1:100/other.raw\n"),
        ("nodes/h2/lxc/101.conf", "rootfs: vol1:101/vm-101-disk-0.raw\nmp0: /cs/A/data,mp=/cs/A/inside\n"),
        ("nodes/h2/qemu-server/102.conf", "scsi0: local:102/vm-102-disk-0.raw\n"),
    ];
    for (name, text) in files.iter().chain(changes) {
        let path = dir.path().join(name);
        fs::create_dir_all(path.parent().unwrap()).unwrap();
        if text.is_empty() { fs::remove_file(path) } else { fs::write(path, text) }.unwrap();
    }
    Cluster::read(dir.path(), Path::new("/cs"))
}

fn shown(paths: &BTreeSet<PathBuf>) -> Vec<&str> {
    paths.iter().map(|path| path.to_str().unwrap().strip_prefix("/cs/").unwrap()).collect()
}

#[test]
fn a_guest_has_every_file_that_any_section_names() {
    let Guests { host, guests } = cluster(&[]).unwrap().guests();
    assert_eq!((host.node.as_str(), shown(&host.directories)), ("h1", vec!["A/images", "B/pve/disks"]));
    let states = Vec::from_iter(guests.iter().map(|guest| (&*guest.title, &*guest.node, guest.is_stopped)));
    assert_eq!(states, [("Proxmox VM 100", "h1", false), ("Proxmox container 101", "h2", true)]);
    let expected = [
        "A/images/100/snap-s-vm-100-cloudinit.qcow2",
        "A/images/100/snap-s-vm-100-disk-1.qcow2",
        "A/images/100/vm-100-cloudinit.qcow2",
        "A/images/100/vm-100-disk-0.raw",
        "A/images/100/vm-100-disk-1.qcow2",
        "A/images/100/vm-100-disk-3.raw",
        "A/images/100/vm-100-state-s.raw",
        "A/images/9/base-9-disk-0.raw",
        "A/snippets/u.yaml",
        "B/pve/cds/a b.iso",
        "B/pve/disks/100/vm-100-disk-2.raw",
    ];
    assert_eq!(shown(&guests[0].files), expected);
    assert_eq!(shown(&guests[1].files), ["A/data", "A/images/101/vm-101-disk-0.raw"]);
}

#[test]
fn an_incomplete_reading_is_an_error() {
    assert!(cluster(&[(".vmlist", "")]).err().unwrap().contains("is not mounted"));
    assert!(cluster(&[("nodes/h2/lxc/101.conf", "")]).err().unwrap().contains("keep changing"));
    assert!(cluster(&[(".rrd", "")]).unwrap().guests().guests.iter().all(|guest| !guest.is_stopped));
}

#[test]
fn a_reading_that_hangs_is_an_error() {
    let dir = tempfile::tempdir().unwrap();
    // Opening a FIFO waits for a writer.
    let made = std::process::Command::new("mkfifo").arg(dir.path().join(".vmlist")).status().unwrap();
    assert!(made.success());
    let error = read_within(dir.path(), Path::new("/cs"), Duration::from_millis(50)).err().unwrap();
    assert!(error.contains("does not respond; check"), "{error}");
}

#[test]
fn a_replica_has_the_current_disks_and_a_configuration_that_names_only_those() {
    let contents = cluster(&[]).unwrap().contents(100).unwrap();
    assert_eq!(contents.config_path, Path::new("/cs/A/guests/qemu-server/100.conf"));
    assert_eq!(shown(&contents.disks).len(), 4, "{contents:?}");
    let keys =
        Vec::from_iter(contents.config.lines().skip(1).filter_map(|line| Some(line.split_once(':')?.0)));
    assert_eq!(keys, ["scsi0", "scsi1", "scsihw", "ide0", "ide2", "cicustom"]);
}

#[test]
fn a_replica_that_would_be_incomplete_is_refused() {
    let refusal = |id, changes: &[(&str, &str)]| cluster(changes).unwrap().contents(id).unwrap_err();
    assert!(refusal(102, &[]).contains("scsi0 is on no cluster volume"));
    assert!(refusal(103, &[]).contains("has no guest 103"));
    let locked = format!("lock: rollback\n{VM}");
    assert!(refusal(100, &[("nodes/h1/qemu-server/100.conf", &locked)]).contains("locked (rollback)"));
}
