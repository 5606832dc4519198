//! A guest with a TPM. The stand-in for virsh creates the state `new` where it finds none.

use super::{Node, Rig, why};
use crate::libvirt::virsh;
use std::fs;
use std::path::PathBuf;

fn with_tpm(rig: &Rig) -> String {
    rig.xml(512).replace("</devices>", "<tpm><backend type='emulator' version='2.0'/></tpm></devices>")
}

fn stored(rig: &Rig) -> PathBuf {
    rig.definition().with_extension("tpm")
}

fn working(rig: &Rig, node: &Node) -> PathBuf {
    node.kind.place.tpms.join(&rig.uuid).join("tpm2/tpm2-00.permall")
}

fn read(path: PathBuf) -> String {
    fs::read_to_string(path).unwrap()
}

/// A stopped guest whose TPM holds `keys`.
fn provisioned() -> (Rig, Node) {
    let rig = Rig::new();
    fs::write(rig.definition(), with_tpm(&rig)).unwrap();
    fs::write(stored(&rig), "keys").unwrap();
    let node = rig.node(1);
    (rig, node)
}

#[test]
fn a_tpm_from_an_edit_is_created_once_and_never_replaced() {
    let rig = Rig::new();
    let node = rig.node(1);
    let mut domain = node.host();
    domain.online().unwrap();
    node.make("definition", &with_tpm(&rig));
    domain.offline().unwrap();
    domain.online().unwrap();
    assert_eq!(read(stored(&rig)), "new");
    // libvirt's definition does not name the state file.
    node.make("definition", &with_tpm(&rig));
    fs::write(working(&rig, &node), "keys").unwrap();
    domain.offline().unwrap();
    assert_eq!(read(stored(&rig)), "keys");
    assert!(!working(&rig, &node).exists());
    fs::remove_file(stored(&rig)).unwrap();
    assert!(why(domain.online()).contains("missing or empty"));
}

#[test]
fn the_next_resource_host_stores_changes() {
    let (rig, node) = provisioned();
    node.host().online().unwrap();
    fs::write(working(&rig, &node), "more keys").unwrap();
    let mut domain = node.host();
    domain.adopt().unwrap();
    domain.terminate().unwrap();
    assert_eq!(read(stored(&rig)), "more keys");
}

#[test]
fn a_stale_working_copy_is_set_aside() {
    let (rig, node) = provisioned();
    node.host().online().unwrap();
    virsh::kill(virsh::qemu_of(&rig.uuid).unwrap()).unwrap();
    fs::write(stored(&rig), "from another node").unwrap();
    node.host().online().unwrap();
    assert_eq!(read(working(&rig, &node)), "from another node");
    assert_eq!(read(node.kind.place.tpms.join(format!("{}.previous", rig.uuid))), "keys");
}

#[test]
fn a_start_outside_the_cluster_does_not_destroy_the_state() {
    let (rig, node) = provisioned();
    node.virsh(&["create", rig.definition().to_str().unwrap()]);
    node.host().adopt().unwrap();
    assert_eq!(read(stored(&rig)), "new");
    let mut files = fs::read_dir(rig.volumes().join("V")).unwrap().map(|entry| entry.unwrap().path());
    assert_eq!(read(files.find(|path| path.to_string_lossy().contains(".replaced-")).unwrap()), "keys");
}
