//! Guests of libvirt in the cluster: a libvirt on each node of a lab, and a guest with a journal on its disk.
//!
//! It comes in while it runs, moves live from node to node, is found again by the next resource host and without
//! libvirt, runs on another node after a power cut, and goes back to libvirt. What it had synced is in
//! its journal then.

use anyhow::{Context as _, ensure};
use csv_api_client::model::{Ranking, VmRates};
use csv_cluster::db::{GroupState, MoveKind};
use csv_tests::groups::Groups;
use csv_tests::interrupted_move::{Disk, Fault, STEPS};
use csv_tests::lab::{Lab, MOUNT};
use csv_tests::lab_setup::Setup;
use csv_tests::libvirt::{START, start_libvirt};
use csv_tests::membership::start_csvd;
use csv_tests::vm_disks::{self, SECOND, SECOND_LUN, guest_sees, refused};
use csv_tests::vmguest::{Guest, Machine, standstill};
use serde_json::json;
use std::time::{Duration, Instant};

const DEADLINE: Duration = Duration::from_secs(60);
/// For a guest without KVM to boot.
const BOOT: Duration = Duration::from_secs(90);
const NODES: [&str; 3] = ["n1", "n2", "n3"];
/// libvirt's name for the guest, and the cluster's.
const NAME: &str = "web1";

/// The guest of [`Machine`], as libvirt starts it.
fn define(lab: &Lab, machine: &Machine) -> anyhow::Result<()> {
    let made = machine.resource().properties;
    let property = |name: &str| made.get(name).cloned().with_context(|| format!("no {name}"));
    let (kernel, initrd) = (property("kernel")?, property("initrd")?);
    let xml = format!(
        "<domain type='qemu'><name>{NAME}</name><memory unit='MiB'>{memory}</memory><vcpu>1</vcpu>
         <os><type arch='x86_64' machine='q35'>hvm</type>
         <kernel>{MOUNT}/kernel</kernel><initrd>{MOUNT}/initrd</initrd>
         <cmdline>{cmdline} csv.devices</cmdline></os><features><acpi/></features>
         <cpu mode='custom' match='exact'><model fallback='allow'>Nehalem</model></cpu>
         <devices><emulator>/usr/bin/qemu-system-x86_64</emulator>
         <disk type='file' device='disk'><driver name='qemu' type='raw' cache='none'/><source file='{image}'/>
         <target dev='vda' bus='virtio'/></disk>
         <disk type='file' device='cdrom'><target dev='sda' bus='sata'/><readonly/></disk>
         <controller type='pci' model='pcie-root'/>
         <controller type='pci' model='pcie-root-port'/><controller type='pci' model='pcie-root-port'/>
         <serial type='file'><source path='{console}' append='on'/><target port='0'/></serial>
         <controller type='usb' model='none'/><memballoon model='none'/><video><model type='none'/></video>
         </devices></domain>",
        memory = property("memory_mib")?,
        cmdline = property("cmdline")?,
        image = machine.image(),
        console = machine.console.path().display(),
    );
    std::fs::write(lab.dir().join("web1.xml"), xml)?;
    let script = format!(
        "set -e; cp {kernel} {MOUNT}/kernel; cp {initrd} {MOUNT}/initrd
         virsh define {0}/web1.xml; virsh autostart {NAME}; virsh start {NAME}",
        lab.dir().display()
    );
    lab.sh("n1", &script).map(drop)
}

/// The guest runs on that node, and no other libvirt knows of it.
fn is_only_on(lab: &Lab, home: &str) -> anyhow::Result<()> {
    for node in NODES {
        let known = lab.sh(node, "virsh list --all --name")?;
        ensure!(
            known.contains(NAME) == (node == home),
            "{node} has {known:?}, and the guest is to be on {home}"
        );
    }
    ensure!(lab.sh(home, &format!("virsh domstate {NAME}"))?.trim() == "running");
    Ok(())
}

/// Live moves: the guest runs on one node only, and stands still for a moment.
fn moves(lab: &Lab, machine: &Machine) -> anyhow::Result<()> {
    for to in ["n2", "n3", "n1"] {
        let began = Instant::now();
        lab.ctl("n1", &["vm", "move", NAME, "--to", to, "--live"])?;
        let ended = Instant::now();
        is_only_on(lab, to)?;
        machine.console.wait_more(4, DEADLINE)?;
        let pause = standstill(&machine.console.seen(), began, ended)?;
        println!("{NAME} moved to {to} and stood still for {} ms", pause.as_millis());
    }
    Ok(())
}

/// The guest runs on n1.
fn its_load_is_recorded(lab: &Lab) -> anyhow::Result<()> {
    csv_tests::wait::until("the guest's load", DEADLINE, || {
        let ranking: Ranking = serde_json::from_str(&lab.ctl("n2", &["--json", "vm", "top"])?)?;
        let is_loaded = |VmRates { cpus, memory_bytes, written_bytes_per_s, write_latency_ms, .. }| {
            cpus > 0.0 && memory_bytes > 0.0 && written_bytes_per_s > 0.0 && write_latency_ms > Some(0.0)
        };
        let metrics = Groups::of(lab, "n1").api()?.text("GET", "/metrics", "")?;
        let is_exported =
            metrics.contains(&format!(r#"csv_vm_disk_bytes_total{{vm="{NAME}",node="n1",disk="vda""#));
        Ok((is_exported && ranking.vms.iter().any(|of| of.vm == NAME && is_loaded(of.rates))).then_some(()))
    })
}

/// A guest that was sent to another node, and is not to go on there, comes back from n2 to n1.
fn comes_back(lab: &Lab, machine: &Machine) -> anyhow::Result<()> {
    let groups = Groups::of(lab, "n1");
    let addr = groups.db()?.node_by_name("n2").context("no n2")?.addr;
    let to = json!({ "libvirt": format!("qemu+tcp://{addr}/system"), "memory": format!("tcp://{addr}"), "node": "n2" });
    groups.control(NAME, "migrate", &json!({ "uri": to }))?;
    ensure!(lab.sh("n2", &format!("virsh domstate {NAME}"))?.trim() == "paused");
    groups.control(NAME, "take-back", &json!({}))?;
    machine.console.wait_more(3, DEADLINE)?;
    is_only_on(lab, "n1")
}

/// The resource host that leads a move is killed early and late in it. The guest is somewhere, once. It may be
/// started anew: a host that ends at work counts as a failure of the resource.
fn hosts_die_in_moves(lab: &Lab, machine: &Machine) -> anyhow::Result<()> {
    let groups = Groups::of(lab, "n1");
    for after_ms in [300, 1000] {
        let from = groups.owner(NAME)?;
        let to = if from == "n1" { "n2" } else { "n1" };
        groups.start_move(NAME, to, MoveKind::Live)?;
        std::thread::sleep(Duration::from_millis(after_ms));
        lab.sh(&from, "pkill -KILL csv-rhs || true")?;
        groups.wait_online(NAME, DEADLINE)?;
        machine.console.wait_more(3, BOOT)?;
        let home = groups.owner(NAME)?;
        is_only_on(lab, &home)?;
        let boots = machine.console.last().map_or(0, |seen| seen.line.boot);
        println!(
            "host on {from} killed {after_ms} ms after the order to go to {to}: on {home}, {boots} boots"
        );
    }
    Ok(())
}

/// A node stops in good order: the guest is none of the programs that it would wait for, and goes elsewhere.
fn node_stops(lab: &Lab, machine: &Machine) -> anyhow::Result<()> {
    let stops = Groups::of(lab, "n3").owner(NAME)?;
    let boots = machine.console.last().map_or(0, |seen| seen.line.boot);
    lab.ctl(&stops, &["node", "stop"])?;
    machine.console.wait_more(3, DEADLINE)?;
    ensure!(machine.console.last().is_some_and(|seen| seen.line.boot == boots), "the guest was started anew");
    start_csvd(lab, &stops)?;
    lab.wait_mode(&stops, "direct")?;
    let home = Groups::of(lab, "n3").owner(NAME)?;
    ensure!(home != stops, "the guest is still on {stops}");
    is_only_on(lab, &home)
}

/// A node loses power: the guest runs on another one, and libvirt of the first knows nothing of it afterwards.
fn fails_over(lab: &Lab, machine: &Machine) -> anyhow::Result<()> {
    let boots = machine.console.last().map_or(0, |seen| seen.line.boot);
    let crashed = &Groups::of(lab, "n3").owner(NAME)?;
    let groups = Groups::of(lab, if crashed == "n1" { "n2" } else { "n1" });
    let gone = groups.number(crashed)?;
    lab.lab("crash", &[crashed])?;
    groups.wait(NAME, "to run elsewhere", DEADLINE, |group| {
        group.state == GroupState::Online && group.owner != Some(gone)
    })?;
    machine.console.wait_boot(boots + 1, BOOT)?;
    lab.lab("restart", &[crashed])?;
    lab.wait_mode(crashed, "direct")?;
    start_libvirt(lab, crashed)?;
    is_only_on(lab, &groups.owner(NAME)?)
}

/// A disk that the definition drops for the next start is still written, so a snapshot must hold it.
fn snapshot_has_the_live_disks(lab: &Lab) -> anyhow::Result<()> {
    let definition = &Groups::of(lab, "n1").resource(NAME)?.properties["definition"];
    let script = format!(
        "set -e; cd {MOUNT}; cp {definition} unedited; truncate -s 1M next.img
         sed -i \"s,<source file='[^']*',<source file='{MOUNT}/next.img',\" {definition}
         csvctl vm snapshot {NAME} edited; cp unedited {definition}; sync {definition}
         test $(find .snapshots/{NAME}@edited -name '*.img' | wc -l) = 2
         csvctl snapshot delete {NAME}@edited"
    );
    lab.sh("n1", &script).map(drop)
}

/// The guest runs on n1, and ends there with its files where they were.
fn disks_change_and_move(lab: &Lab, machine: &Machine) -> anyhow::Result<()> {
    let script = format!(
        "cd {MOUNT}; head -c 1M /dev/urandom >cd.iso; csvctl vm insert-cd {NAME} cd.iso
         csvctl vm add-disk {NAME} b.qcow2 --size 8M; csvctl vm resize-disk {NAME} vdb 16M; csvctl vm limit-disk {NAME} vdb --iops 200"
    );
    lab.sh("n1", &script)?;
    guest_sees(machine, "vda=48 vdb=16 cds=0")?;
    vm_disks::with_all_precautions(lab, || {
        refused(lab, "n1", "volume evacuate Volume1 --to Volume2", "cd.iso")
    })?;
    let script = format!(
        "test ! -e {image}; csvctl vm move {NAME} --to n2 --live; csvctl vm move {NAME} --to n1 --live
         virsh blkdeviotune {NAME} vdb | grep 'total_iops_sec *: 200'; virsh domblklist {NAME} | grep cd.iso
         grep -c -e {SECOND}/b.qcow2 -e {SECOND}/{NAME}.img -e '>200<' -e cd.iso {SECOND}/{NAME}.img.xml | grep -x 4
         csvctl vm eject-cd {NAME}; csvctl vm remove-disk {NAME} vdb; rm {SECOND}/b.qcow2
         csvctl volume evacuate Volume2 --to Volume1; test -z \"$(find {SECOND}/ -name '{NAME}*' -o -name '.csv-move*')\"",
        image = machine.image()
    );
    lab.sh("n1", &script)?;
    guest_sees(machine, "vda=48 cds=0")
}

/// The next start uses the result.
fn changes_while_stopped(lab: &Lab) -> anyhow::Result<()> {
    let script = format!(
        "csvctl vm set {NAME} --memory 160; csvctl vm resize-disk {NAME} vda 56M
         for to in Volume2 Volume1; do for file in definition vda; do csvctl vm move-disk {NAME} $file --to $to; done; done
         grep \"<memory unit='MiB'>160<\" {MOUNT}/{NAME}.img.xml"
    );
    lab.sh("n1", &script).map(drop)
}

/// The guest is stopped. The rest of the test runs on the restored files.
fn is_restored_and_cloned(lab: &Lab, machine: &Machine) -> anyhow::Result<()> {
    let (image, definition) =
        (machine.image(), &Groups::of(lab, "n1").resource(NAME)?.properties["definition"]);
    let script = format!(
        "set -e; csvctl vm snapshot {NAME} stopped; truncate -s 0 {image} {definition}; csvctl vm restore {NAME} stopped
         csvctl vm clone {NAME} web2 --snapshot stopped; cmp {image} {clone}
         csvctl vm start web2; csvctl vm stop web2 --kill; csvctl vm remove web2",
        clone = image.replace(NAME, "web2")
    );
    lab.sh("n1", &script).map(drop)
}

fn setup() -> Setup {
    Setup::new("libvirt", &[&["--size", "512M", "--all-paths"], &SECOND_LUN[..]].concat()).env(
        "CSV_RHS_TEST_TYPES",
        "1",
        "the test holds a disk move at each step",
    )
}

/// A lab whose cluster has imported the running guest on n1.
fn imported(setup: Setup, guest: &Guest) -> anyhow::Result<(Lab, Machine)> {
    let lab = Lab::start(setup)?;
    vm_disks::add_second_volume(&lab)?;
    NODES.iter().try_for_each(|node| start_libvirt(&lab, node))?;
    let machine = Machine::make(&lab, guest, "n1", NAME)?;
    define(&lab, &machine)?;
    machine.console.wait_boot(1, BOOT)?;

    lab.ctl("n1", &["vm", "import", NAME])?;
    Groups::of(&lab, "n1").set(NAME, "migration_uri", Some("qemu+tcp://ADDRESS/system"))?;
    Ok((lab, machine))
}

#[test]
#[ignore = "takes ten minutes: make test-disk-moves"]
fn no_write_is_lost_wherever_a_move_is_interrupted() -> anyhow::Result<()> {
    let setup =
        setup().without_quarantine("a node loses power at every step of a move").without_restart_delay();
    let (lab, machine) = imported(setup, &Guest::make()?)?;
    let script = format!(
        "csvctl cluster settings balance off; csvctl group set {NAME} --failover-threshold 100
         csvctl resource set {NAME} --restart-threshold 100"
    );
    lab.sh("n1", &script)?;
    let disk = Disk { lab: &lab, vm: NAME, name: "vda", uses_libvirt: true };
    for fault in [Fault::Libvirtd, Fault::Process, Fault::Qemu, Fault::PowerCut] {
        // The other steps do not depend on the type of the VM.
        for step in &STEPS[2..10] {
            disk.interrupt_move(step, fault)?;
            machine.console.wait_more(3, BOOT)?;
            is_only_on(&lab, &Groups::of(&lab, "n1").owner(NAME)?)?;
        }
    }
    let boots = machine.console.last().map_or(0, |seen| seen.line.boot);
    machine.console.check(boots)?;
    lab.sh("n1", &format!("csvctl vm move-disk {NAME} vda --to Volume1; csvctl vm stop {NAME}"))?;
    let synced = machine.check_durable(&machine.journal(&lab, "n1")?)?;
    println!("all {synced} synced lines of {boots} boots are in the journal");
    lab.finish()
}

#[test]
fn a_guest_of_libvirt_is_in_good_hands() -> anyhow::Result<()> {
    let (lab, machine) = imported(setup(), &Guest::make()?)?;
    is_only_on(&lab, "n1")?;
    ensure!(
        lab.sh("n1", "virsh list --all --persistent --name")?.trim().is_empty(),
        "libvirt has a definition"
    );
    moves(&lab, &machine)?;
    its_load_is_recorded(&lab)?;
    comes_back(&lab, &machine)?;
    disks_change_and_move(&lab, &machine)?;

    // Neither the resource host nor libvirt is what the guest hangs on.
    lab.sh("n1", "pkill -KILL csv-rhs; kill -KILL $(cat /run/libvirt/libvirtd.pid)")?;
    machine.console.wait_more(3, DEADLINE)?;
    lab.sh("n1", &format!("{START}; sleep 1"))?;
    is_only_on(&lab, "n1")?;
    machine.console.check(1)?;
    snapshot_has_the_live_disks(&lab)?;

    let unmounted = machine.console.unmounted();
    lab.ctl("n1", &["vm", "stop", NAME])?;
    ensure!(machine.console.unmounted() > unmounted, "the guest was not shut down in good order");
    ensure!(lab.sh("n1", "virsh list --all --name")?.trim().is_empty(), "libvirt knows a guest that is off");
    is_restored_and_cloned(&lab, &machine)?;
    changes_while_stopped(&lab)?;
    lab.ctl("n1", &["vm", "start", NAME])?;
    machine.console.wait_boot(2, BOOT)?;
    hosts_die_in_moves(&lab, &machine)?;
    node_stops(&lab, &machine)?;
    fails_over(&lab, &machine)?;

    let home = Groups::of(&lab, "n2").owner(NAME)?;
    lab.ctl("n2", &["vm", "export", NAME])?;
    machine.console.wait_more(3, DEADLINE)?;
    ensure!(lab.sh(&home, "virsh list --persistent --name")?.trim() == NAME, "libvirt has no definition");
    let off = format!(
        "virsh shutdown {NAME}; until virsh domstate {NAME} | grep -q 'shut off'; do sleep 0.5; done"
    );
    lab.sh(&home, &format!("{off}; virsh undefine {NAME}"))?;
    let journal = machine.journal(&lab, &home)?;
    let synced = machine.check_durable(&journal)?;
    println!("{NAME}: {} lines in its journal, all {synced} synced ones among them", journal.len());
    lab.finish()
}
