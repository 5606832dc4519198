//! The entry points, with a stand-in for virsh (`virsh.sh`) and for QEMU.

mod tpm;

use super::LibvirtDomain;
use super::virsh::{self, Place};
use csv_resource_api::api::{Failure, Resource};
use csv_resource_api::testbed::{Bed, spec};
use serde_json::{Value, json};
use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU32, Ordering};
use tempfile::TempDir;

static RIGS: AtomicU32 = AtomicU32::new(0);

/// Nodes with a libvirt each, and a volume.
struct Rig {
    dir: TempDir,
    uuid: String,
}

/// A node of it.
struct Node {
    bed: Bed,
    libvirt: PathBuf,
    kind: LibvirtDomain,
    properties: Vec<(String, String)>,
}

impl Rig {
    fn new() -> Rig {
        let dir = tempfile::tempdir().unwrap();
        // Tests see each other's processes.
        let number = RIGS.fetch_add(1, Ordering::Relaxed);
        let uuid = format!("{:08x}-0000-4000-8000-{number:012x}", std::process::id());
        let rig = Rig { dir, uuid };
        fs::create_dir_all(rig.definition().parent().unwrap()).unwrap();
        fs::write(rig.definition(), rig.xml(512)).unwrap();
        fs::write(rig.volumes().join("V/web1.img"), "").unwrap();
        rig
    }

    fn volumes(&self) -> PathBuf {
        self.dir.path().join("ClusterStorage")
    }

    fn definition(&self) -> PathBuf {
        self.volumes().join("V/web1.img.xml")
    }

    fn xml(&self, memory_mib: u64) -> String {
        format!(
            "<domain type='kvm'><name>web1</name><uuid>{}</uuid><memory unit='MiB'>{memory_mib}</memory>
             <devices><disk type='file'><source file='{}/V/web1.img'/><target dev='vda'/></disk></devices></domain>",
            self.uuid,
            self.volumes().display()
        )
    }

    fn node(&self, number: u32) -> Node {
        let libvirt = self.dir.path().join(format!("n{number}"));
        fs::create_dir(&libvirt).unwrap();
        let program = libvirt.join("virsh");
        let text = include_str!("virsh.sh").replace("=OWN", &format!("={}", libvirt.display()));
        fs::write(&program, text.replace("=UUID", &format!("={}", self.uuid))).unwrap();
        fs::set_permissions(&program, fs::Permissions::from_mode(0o755)).unwrap();
        let (config, grammar) = (libvirt.join("qemu.conf"), libvirt.join("qemu.aug"));
        let place = Place {
            virsh: program,
            logs: libvirt.clone(),
            status: libvirt.clone(),
            tpms: libvirt.join("swtpm"),
            config,
            grammar,
        };
        let pair = |key: &str, value: String| (key.to_owned(), value);
        Node {
            // Programs of one test are no strays of another one.
            bed: Bed::changed(number, |node| {
                (node.mount_dir, node.cluster_id) = (self.volumes(), self.uuid.clone());
            }),
            kind: LibvirtDomain { place },
            properties: vec![
                pair("definition", self.definition().display().to_string()),
                pair("memory_mib", "512".to_owned()),
                pair("migration_uri", self.dir.path().join("NODE").display().to_string()),
            ],
            libvirt,
        }
    }
}

impl Drop for Rig {
    fn drop(&mut self) {
        while let Some(qemu) = virsh::qemu_of(&self.uuid) {
            virsh::kill(qemu).unwrap();
        }
    }
}

impl Node {
    /// A resource host, which may be the next one.
    fn host(&self) -> Box<dyn Resource> {
        let pairs: Vec<(&str, &str)> =
            self.properties.iter().map(|(key, value)| (key.as_str(), value.as_str())).collect();
        self.bed.open(&self.kind, spec("LibvirtDomain", &pairs))
    }

    fn virsh(&self, args: &[&str]) {
        let output = std::process::Command::new(&self.kind.place.virsh)
            .args(["--connect", virsh::HERE])
            .args(args)
            .output()
            .unwrap();
        assert!(output.status.success(), "{args:?}: {}", String::from_utf8_lossy(&output.stderr));
    }

    fn has(&self, file: &str) -> bool {
        self.libvirt.join(file).exists()
    }

    fn make(&self, file: &str, text: &str) {
        fs::write(self.libvirt.join(file), text).unwrap();
    }

    fn calls(&self) -> String {
        fs::read_to_string(self.libvirt.join("calls")).unwrap_or_default()
    }
}

fn ask(resource: &mut dyn Resource, verb: &str, arguments: &Value) -> Value {
    resource.control(verb, arguments).unwrap_or_else(|failure| panic!("{verb}: {failure}"))
}

fn why(result: Result<(), Failure>) -> String {
    result.unwrap_err().to_string()
}

#[test]
fn a_domain_starts_and_shuts_down_and_leaves_nothing() {
    let rig = Rig::new();
    let node = rig.node(1);
    let mut domain = node.host();
    assert!(why(domain.adopt()).contains("does not run here"));
    domain.online().unwrap();
    domain.looks_alive().unwrap();
    domain.is_alive().unwrap();
    assert!(!node.has("definition"), "libvirt keeps no definition");
    // Somebody pauses it: it is online.
    ask(&mut *domain, "pause", &json!({}));
    domain.is_alive().unwrap();
    domain.offline().unwrap();
    assert!(node.calls().contains("shutdown") && !node.has("state"), "{}", node.calls());
    assert_eq!(node.bed.saved(), None);
}

#[test]
fn a_guest_that_shuts_itself_down_has_failed_or_stays_off() {
    let rig = Rig::new();
    let mut node = rig.node(1);
    let mut domain = node.host();
    domain.online().unwrap();
    node.virsh(&["shutdown", &rig.uuid]);
    assert_eq!(why(domain.looks_alive()), "the guest shut itself down");
    domain.terminate().unwrap();
    domain.online().unwrap();
    node.virsh(&["destroy", &rig.uuid]);
    assert!(why(domain.is_alive()).contains("with virsh"));
    domain.terminate().unwrap();

    node.properties.push(("on_guest_shutdown".to_owned(), "stay".to_owned()));
    let mut domain = node.host();
    domain.online().unwrap();
    node.virsh(&["shutdown", &rig.uuid]);
    domain.looks_alive().unwrap();
    assert!(!node.has("state"));
    // The next host knows, too.
    let mut next = node.host();
    next.adopt().unwrap();
    ask(&mut *next, "start", &json!({}));
    assert!(node.has("state"));
    next.terminate().unwrap();
}

#[test]
fn the_next_host_finds_it_also_without_libvirt_and_ends_it_then() {
    let rig = Rig::new();
    let node = rig.node(1);
    node.host().online().unwrap();
    let mut next = node.host();
    next.adopt().unwrap();
    node.make("away", "");
    next.is_alive().unwrap();
    assert!(node.bed.events().iter().any(|event| event.contains("libvirt does not answer")));
    next.terminate().unwrap();
    assert_eq!(virsh::qemu_of(&rig.uuid), None);
    assert_eq!(node.bed.saved(), None);
}

#[test]
fn one_that_runs_is_taken_over_and_given_back() {
    let rig = Rig::new();
    let node = rig.node(1);
    node.virsh(&["create", rig.definition().to_str().unwrap()]);
    node.make("definition", &rig.xml(1024));
    let mut domain = node.host();
    // Nothing that is not the cluster's is ended.
    domain.terminate().unwrap();
    assert!(node.has("pid") && virsh::qemu_of(&rig.uuid).is_some());
    domain.adopt().unwrap();
    domain.online().unwrap();
    assert!(!node.has("definition") && !node.calls().contains("destroy"), "{}", node.calls());
    assert_eq!(fs::read_to_string(rig.definition()).unwrap(), rig.xml(1024));
    assert!(node.bed.events().iter().any(|event| event.contains("1024 MiB")), "{:?}", node.bed.events());
    // A change that only one node could start is not taken.
    let bound = rig.xml(1024).replace("<devices>", "<devices><hostdev/>");
    node.make("definition", &bound);
    domain.is_alive().unwrap();
    assert!(node.bed.events().last().unwrap().contains("hostdev"));
    assert_eq!(fs::read_to_string(rig.definition()).unwrap(), rig.xml(1024));

    ask(&mut *domain, "give-back", &json!({}));
    domain.is_alive().unwrap();
    domain.offline().unwrap();
    assert!(node.has("definition") && virsh::qemu_of(&rig.uuid).is_some());
    assert_eq!(node.bed.saved(), None);
}

#[test]
fn the_definition_follows_a_pivot_and_an_interrupted_block_job_refuses_the_start() {
    let rig = Rig::new();
    let (first, second) = (rig.node(1), rig.node(2));
    let mut domain = first.host();
    domain.online().unwrap();
    let copy = rig.volumes().join("V/copy.img").display().to_string();
    let mirror = format!("<mirror job='copy'><source file='{copy}'/></mirror><target");
    first.make("web1.xml", &rig.xml(512).replace("<target", &mirror));
    domain.looks_alive().unwrap();
    let refused = second.host().online().unwrap_err();
    assert!(matches!(&refused, Failure::Config(text) if text.contains(&copy)), "{refused}");

    let pivoted = rig.xml(512).replace("web1.img", "copy.img");
    first.make("web1.xml", &pivoted);
    domain.looks_alive().unwrap();
    domain.terminate().unwrap();
    second.host().online().unwrap();
    assert_eq!(fs::read_to_string(second.libvirt.join("web1.xml")).unwrap(), pivoted);
}

#[test]
fn a_definition_of_another_time_does_not_come_back() {
    let rig = Rig::new();
    let node = rig.node(1);
    node.make("definition", "<domain>old</domain>");
    node.make("state", "shut off (crashed)");
    node.host().online().unwrap();
    assert_eq!(fs::read_to_string(rig.definition()).unwrap(), rig.xml(512));
    let aside = rig.volumes().join("V/web1.img.xml.n1");
    assert_eq!(fs::read_to_string(aside).unwrap(), "<domain>old</domain>");
}

#[test]
fn a_start_that_is_refused_says_who_has_the_image() {
    let rig = Rig::new();
    let node = rig.node(1);
    node.make(
        "refuses",
        "Failed to get \"write\" lock\nIs another process using the image [/ClusterStorage/V/web1.img]?",
    );
    let mut domain = node.host();
    let error = why(domain.online());
    assert!(error.contains("csvctl volume locks /ClusterStorage/V/web1.img"), "{error}");
    assert_eq!(node.bed.saved(), None);
    node.bed.set_full(true);
    assert!(why(domain.online()).contains("could not be kept"));
    assert!(!node.has("pid"));
    fs::remove_file(rig.definition()).unwrap();
    assert!(matches!(domain.online(), Err(Failure::NotHere(_))));
}

/// Sends the guest from one node to another one, where it stands still.
fn send(from: &mut dyn Resource, to: &mut dyn Resource) -> Result<Value, Failure> {
    let waits = ask(to, "incoming", &json!({ "listen": "10.0.0.2", "hardware": null, "with_key": true }));
    let told = json!({ "uri": waits["uri"], "key": waits["key"], "tls_hostname": "n2" });
    from.control("migrate", &told)
}

#[test]
fn a_guest_moves_and_runs_on_one_node_only() {
    let rig = Rig::new();
    let (first, second) = (rig.node(1), rig.node(2));
    let (mut source, mut target) = (first.host(), second.host());
    source.online().unwrap();
    // An old libvirt, which does not know what is shared.
    first.make("unsafe", "");
    send(&mut *source, &mut *target).unwrap();
    assert!(first.calls().contains("--p2p --tunnelled"), "{}", first.calls());
    assert_eq!(ask(&mut *source, "status", &json!({}))["phase"], "migrated");
    let there = ask(&mut *target, "status", &json!({}));
    assert_eq!((&there["phase"], &there["status"]), (&json!("incoming"), &json!("paused")));
    assert!(!first.has("state"));
    assert!(why(target.adopt()).contains("has not arrived"));
    ask(&mut *source, "hold", &json!({}));
    source.is_alive().unwrap();

    ask(&mut *target, "arrived", &json!({ "wait_ms": 1000, "paused": false }));
    target.online().unwrap();
    target.is_alive().unwrap();
    assert!(target.has_arrived());
    ask(&mut *source, "migrated", &json!({}));
    assert_eq!(first.bed.saved(), None);
    target.is_alive().unwrap();
    assert!(fs::read_to_string(second.libvirt.join("state")).unwrap().contains("running"));
}

#[test]
fn a_guest_that_cannot_move_stays_and_one_that_may_not_comes_back() {
    let rig = Rig::new();
    let (first, second) = (rig.node(1), rig.node(2));
    let (mut source, mut target) = (first.host(), second.host());
    source.online().unwrap();
    first.make("broken", "");
    let error = send(&mut *source, &mut *target).unwrap_err().to_string();
    assert!(error.contains("unable to connect"), "{error}");
    source.is_alive().unwrap();
    ask(&mut *target, "cancel-incoming", &json!({}));
    assert_eq!(second.bed.saved(), None);

    fs::remove_file(first.libvirt.join("broken")).unwrap();
    first.make("unsafe", "");
    for file in ["qemu.aug", "qemu.conf"] {
        first.make(file, "#shared_filesystems = []\n");
        let error = send(&mut *source, &mut *target).unwrap_err().to_string();
        assert!(error.contains("csvctl host setup libvirt"), "{file}: {error}");
        fs::remove_file(first.libvirt.join(file)).unwrap();
    }
    fs::remove_file(first.libvirt.join("unsafe")).unwrap();
    send(&mut *source, &mut *target).unwrap();
    // A host that ends in between leaves enough for the next one.
    let mut source = first.host();
    source.adopt().unwrap();
    ask(&mut *source, "take-back", &json!({}));
    source.is_alive().unwrap();
    assert!(is_running(&first.libvirt) && !second.has("state"));
    ask(&mut *target, "cancel-incoming", &json!({}));
    source.is_alive().unwrap();
}

fn is_running(libvirt: &Path) -> bool {
    fs::read_to_string(libvirt.join("state")).is_ok_and(|state| state.starts_with("running"))
}
