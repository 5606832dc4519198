//! Changes and moves of a built-in VM's disks, under a guest that keeps a journal.

use anyhow::{Context as _, ensure};
use csv_api_client::model::VmStats;
use csv_tests::groups::Groups;
use csv_tests::interrupted_move::{Disk, Fault, STEPS};
use csv_tests::lab::{Lab, MOUNT};
use csv_tests::lab_setup::Setup;
use csv_tests::vm_disks::{self, SECOND, SECOND_LUN, files, guest_sees, refused, reports};
use csv_tests::vmguest::{Guest, Machine};
use csv_tests::{latency, wait};
use serde_json::{Value, json};
use std::time::{Duration, Instant};

const DEADLINE: Duration = Duration::from_secs(180);
const VM: &str = "a";
const IOPS: f64 = 200.0;

fn setup(shape: &[&str]) -> Setup {
    Setup::new("vmdisks", &[&["--size", "1G", "--all-paths"], &SECOND_LUN[..], shape].concat())
        .set("balance=off", "on a busy host the balancer would move the guest between two steps")
        .env("CSV_RHS_TEST_TYPES", "1", "the test holds a disk move at each step")
}

struct Rig {
    machine: Machine,
    lab: Lab,
}

impl Rig {
    fn up(guest: &Guest, memory_mib: u32, setup: Setup) -> anyhow::Result<Rig> {
        let lab = Lab::start(setup)?;
        vm_disks::add_second_volume(&lab)?;
        let machine = Machine::make(&lab, guest, "n1", VM)?;
        let mut properties = machine.resource().properties;
        properties.insert("memory_mib".to_owned(), memory_mib.to_string());
        properties.entry("cmdline".to_owned()).and_modify(|line| *line += " csv.devices");
        let set: String = properties.iter().map(|(key, value)| format!(" --set '{key}={value}'")).collect();
        let script = format!(
            "csvctl vm create {VM} {set} --set nic=user --node n1 --failover-threshold 100
             csvctl resource set {VM} --restart-threshold 100; csvctl vm start {VM}"
        );
        lab.sh("n1", &script)?;
        machine.console.wait_boot(1, DEADLINE)?;
        Ok(Rig { machine, lab })
    }

    fn ctl(&self, command: &str) -> anyhow::Result<Value> {
        Ok(serde_json::from_str(&self.lab.sh("n1", &format!("csvctl --json {command}"))?)?)
    }

    fn owner(&self) -> anyhow::Result<String> {
        Groups::of(&self.lab, "n1").owner(VM)
    }

    /// Waits for more lines of the journal. The error shows whether the guest, QEMU or the volume is stuck.
    fn writes_on(&self, lines: usize) -> anyhow::Result<()> {
        let script = format!(
            "set +e; csvctl vm list; csvctl --json vm show {VM} | grep -A 30 '\"guest\":' | grep -E 'status|why|error'
             for again in 1 2; do csvctl api GET /v1/vms/{VM}/stats | tr -d ' \\n'; echo; sleep 2; done
             ps -L -o stat,wchan:30,comm -p $(pgrep -d , -f '[q]emu-system-x86_64 '); tail -n 5 {}; csvctl events | tail -n 12",
            self.machine.console.path().display()
        );
        self.machine.console.wait_more(lines, DEADLINE).with_context(|| {
            self.owner()
                .and_then(|node| self.lab.sh(&node, &script))
                .unwrap_or_else(|error| format!("{error:#}"))
        })
    }

    fn migrate(&self) -> anyhow::Result<()> {
        self.ctl(&format!(
            "vm migrate {VM} --to {} --live",
            if self.owner()? == "n1" { "n2" } else { "n1" }
        ))?;
        self.writes_on(2)
    }

    fn disk(&self) -> Disk<'_> {
        Disk { lab: &self.lab, vm: VM, name: "disk", uses_libvirt: false }
    }

    /// Moves the first disk while nothing fails.
    fn move_disk(&self) -> anyhow::Result<()> {
        let moved = self.ctl(&format!("vm move-disk {VM} disk --to {}", self.disk().other_volume()?))?;
        let pause_ms = moved["pause_ms"].as_f64().with_context(|| moved.to_string())?;
        println!("the guest was paused for {pause_ms} ms");
        latency::record("disk-move-pause", Duration::from_secs_f64(pause_ms / 1000.0))?;
        self.writes_on(2)
    }

    fn interrupt(&self, step: &str, fault: Fault) -> anyhow::Result<()> {
        self.disk().interrupt_move(step, fault)?;
        self.writes_on(3)
    }

    /// The reads per second that QEMU counts on the second disk.
    fn read_rate(&self) -> anyhow::Result<f64> {
        let reads = || {
            let stats: VmStats = serde_json::from_value(self.ctl(&format!("api GET /v1/vms/{VM}/stats"))?)?;
            anyhow::Ok(stats.disks.iter().find(|disk| disk.name == "disk1").context("no disk1")?.reads as f64)
        };
        let began = Instant::now();
        let first = reads()?;
        std::thread::sleep(Duration::from_secs(5));
        Ok((reads()? - first) / began.elapsed().as_secs_f64())
    }

    /// Limits the second disk, which the guest reads without a pause. Returns its rates before and after a migration.
    fn limit_and_migrate(&self) -> anyhow::Result<[f64; 2]> {
        self.ctl(&format!("vm limit-disk {VM} disk1 --iops {IOPS}"))?;
        let before = self.read_rate()?;
        self.migrate()?;
        let rates = [before, self.read_rate()?];
        println!("reads per second with a limit of {IOPS}, before and after a migration: {rates:.0?}");
        ensure!(rates.iter().all(|rate| *rate > 0.0 && *rate <= IOPS * 1.1), "the limit does not hold");
        Ok(rates)
    }

    /// Stops the guest, and compares its journal with what it has reported as synced.
    fn check_journal(&self) -> anyhow::Result<()> {
        let boots = self.machine.console.last().map_or(0, |seen| seen.line.boot);
        self.machine.console.check(boots)?;
        self.ctl(&format!("vm stop {VM} --kill"))?;
        self.lab.sh(
            "n1",
            &format!(
                "csvctl vm move-disk {VM} disk --to Volume1; e2fsck -fy {} || test $? = 1",
                self.machine.image()
            ),
        )?;
        let synced = self.machine.check_durable(&self.machine.journal(&self.lab, "n1")?)?;
        println!("all {synced} synced lines of {boots} boots are in the journal");
        Ok(())
    }
}

/// The target of each migration must build the machine that the guest has by then.
fn devices_change_under_the_guest(rig: &Rig) -> anyhow::Result<()> {
    let (lab, machine) = (&rig.lab, &rig.machine);
    lab.sh("n1", &format!("cd {MOUNT}; head -c 1M /dev/urandom >one.iso; head -c 2M /dev/urandom >two.iso"))?;
    ensure!(
        rig.ctl(&format!("vm add-disk {VM} {MOUNT}/b.img --size 8M"))?
            == json!({ "vm": VM, "name": "disk1", "pending": false, "changed": true })
    );
    rig.ctl(&format!("vm add-disk {VM} {MOUNT}/c.qcow2 --size 16M --sparse"))?;
    rig.ctl(&format!("vm insert-cd {VM} {MOUNT}/one.iso"))?;
    guest_sees(machine, "sda=8 sdb=16 vda=48 cds=1")?;
    for resize in ["disk 64M", "disk1 +4M", "disk2 32M"] {
        rig.ctl(&format!("vm resize-disk {VM} {resize}"))?;
    }
    guest_sees(machine, "sda=12 sdb=32 vda=64 cds=1")?;
    refused(lab, "n1", &format!("vm resize-disk {VM} disk 32M"), "shrinking")?;
    refused(lab, "n1", &format!("vm add-disk {VM} {MOUNT}/missing"), "does not exist")?;
    rig.limit_and_migrate()?;
    rig.ctl(&format!("vm move-disk {VM} disk2 --to {SECOND}/deep"))?;
    rig.ctl(&format!("vm remove-disk {VM} disk1"))?;
    rig.ctl(&format!("vm eject-cd {VM}"))?;
    rig.migrate()?;
    rig.ctl(&format!("vm insert-cd {VM} {MOUNT}/two.iso"))?;
    guest_sees(machine, "sdb=32 vda=64 cds=1")?;
    let stats: VmStats = serde_json::from_value(rig.ctl(&format!("api GET /v1/vms/{VM}/stats"))?)?;
    let sizes = Vec::from_iter(stats.disks.iter().map(|disk| (disk.name.as_str(), disk.size_bytes >> 20)));
    ensure!(sizes == [("disk", 64), ("disk2", 32), ("disk3", 2)], "{sizes:?}");
    ensure!(rig.ctl(&format!("vm show {VM}"))?["pending_changes"] == json!([]));
    ensure!(rig.ctl(&format!("vm insert-cd {VM} {MOUNT}/one.iso --drive new"))?["name"] == "disk4");
    guest_sees(machine, "sdb=32 vda=64 cds=2")?;
    refused(lab, "n1", &format!("vm eject-cd {VM}"), "several CD drives")?;
    rig.ctl(&format!("vm remove-disk {VM} disk4"))?;
    rig.ctl(&format!("vm set {VM} --set disk2={MOUNT}/b.img,bus=scsi"))?;
    refused(lab, "n1", &format!("vm remove-disk {VM} {MOUNT}/b.img"), "still runs with")?;
    rig.ctl(&format!("vm set {VM} --set disk2={SECOND}/deep/c.qcow2,bus=scsi"))?;
    // QEMU has released the removed image.
    lab.sh("n1", &format!("csvctl disk grow {MOUNT}/b.img 16M; rm {MOUNT}/b.img {MOUNT}/one.iso"))?;
    machine.console.check(1)
}

fn a_move_can_be_cancelled(rig: &Rig) -> anyhow::Result<()> {
    let (lab, before) = (&rig.lab, files(&rig.lab, "n1")?);
    lab.sh("n1", "touch /run/csv/hold-copying")?;
    let task = rig.ctl(&format!("vm move-disk {VM} disk --to Volume2 --limit 1 --no-wait"))?["task"].take();
    lab.sh("n1", "until test -e /run/csv/held-copying; do sleep 0.05; done")?;
    refused(
        lab,
        "n1",
        &format!("vm move {VM} --to {} --live", if rig.owner()? == "n1" { "n2" } else { "n1" }),
        "being moved",
    )?;
    refused(lab, "n2", &format!("vm move-disk {VM} disk2 --to Volume1"), "reserved by the task")?;
    refused(lab, "n2", &format!("snapshot create partial {SECOND}"), "reserved by the task")?;
    refused(lab, "n2", &format!("vm snapshot {VM}"), "reserved by the task")?;
    lab.sh(
        "n1",
        &format!("csvctl api POST /v1/tasks/{task}/cancel; rm /run/csv/hold-copying /run/csv/held-copying"),
    )?;
    ensure!(rig.ctl(&format!("task follow {task}"))?["state"] == "cancelled");
    ensure!(files(lab, "n1")? == before, "the cancelled move has left files");
    rig.machine.console.check(1)
}

/// The second VM has UEFI variables, and a disk with a backing file.
fn a_volume_is_evacuated(rig: &Rig) -> anyhow::Result<()> {
    let lab = &rig.lab;
    let script = format!(
        "cd {MOUNT}; head -c 4M /dev/urandom >base; chmod 644 base; qemu-img create -q -f qcow2 -b base -F raw u.qcow2; cp u.qcow2 s.qcow2
         csvctl vm create uefi --disk u.qcow2 --memory 128 --set accelerator=tcg --set firmware=uefi --start
         csvctl vm create stopped --disk s.qcow2"
    );
    lab.sh("n1", &script)?;
    refused(lab, "n1", "volume evacuate Volume1 --to Volume2", "two.iso")?;
    let script = format!(
        "csvctl vm eject-cd {VM}; csvctl volume evacuate Volume1 --to Volume2; csvctl vm move uefi --live; csvctl vm stop uefi --kill
         mv {MOUNT}/base {SECOND}/original; cd {SECOND}; rm {MOUNT}/two.iso
         for image in u s; do qemu-img compare -F raw $image.qcow2 original; done"
    );
    lab.sh("n1", &script)?;
    let expected = ["a.img", "deep/c.qcow2", "original", "s.qcow2", "u.qcow2", "u.qcow2.nvram"]
        .map(|file| format!("{SECOND}/{file}"));
    let left = files(lab, "n1")?;
    ensure!(left == expected, "{left:?}");
    rig.machine.console.check(1)
}

#[test]
fn disks_change_and_move_under_a_guest() -> anyhow::Result<()> {
    let rig = Rig::up(&Guest::make()?, 128, setup(&["--nodes", "2", "--witness"]))?;
    devices_change_under_the_guest(&rig)?;
    a_move_can_be_cancelled(&rig)?;
    vm_disks::with_all_precautions(&rig.lab, || a_volume_is_evacuated(&rig))?;
    rig.move_disk()?;
    rig.migrate()?;
    rig.interrupt("switched", Fault::Process)?;
    rig.machine.console.check(1)?;
    rig.ctl(&format!("vm stop {VM} --save"))?;
    ensure!(rig.ctl(&format!("vm limit-disk {VM} disk --iops 5000"))?["pending"] == true);
    rig.ctl(&format!("vm start {VM}"))?;
    let revision = || anyhow::Ok(rig.ctl(&format!("vm show {VM}"))?["revision"].take());
    let before = revision()?;
    refused(&rig.lab, "n1", &format!("vm set {VM} --memory 160 --nic-model e100"), "models are")?;
    refused(&rig.lab, "n1", &format!("vm set {VM} --cpus 2 --nic nic7 --vlan 3"), "no network card")?;
    // The resumed guest lacks the limit that its configuration has.
    for is_changed in [true, false] {
        ensure!(rig.ctl(&format!("vm limit-disk {VM} disk --iops 5000"))?["changed"] == is_changed);
    }
    refused(&rig.lab, "n1", &format!("vm remove-disk {VM} disk9"), "has no disk")?;
    ensure!(revision()? == before, "a refused or repeated request has changed the VM");
    rig.ctl(&format!("vm set {VM} --memory 160 --nic-model e1000"))?;
    rig.ctl(&format!("vm reboot {VM}"))?;
    ensure!(rig.ctl(&format!("vm show {VM}"))?["guest"]["properties"]["nic"] == "user,model=e1000");
    guest_sees(&rig.machine, "sda=32 vda=64 cds=1")?;
    rig.check_journal()?;
    rig.lab.finish()
}

#[test]
#[ignore = "takes ten minutes: make test-disk-moves"]
fn no_write_is_lost_wherever_a_move_is_interrupted() -> anyhow::Result<()> {
    let guest = Guest::with_programs(
        "init.sh",
        &[csv_tests::tools::beside("csv-test-counter")?, "/usr/bin/fio".into()],
    )?;
    let rig = Rig::up(
        &guest,
        512,
        setup(&[]).without_quarantine("a node loses power at every step of a move").without_restart_delay(),
    )?;
    let verified = || anyhow::Ok(reports(&rig.machine, "csv-fio:")?.len());
    let verifies_again = || {
        let from: usize = verified()?;
        wait::until("fio to verify its file", DEADLINE, || Ok((verified()? > from).then_some(())))
    };
    for _ in 0..20 {
        rig.move_disk()?;
    }
    println!("with a background copy:");
    vm_disks::with_all_precautions(&rig.lab, || (0..6).try_for_each(|_| rig.move_disk()))?;
    verifies_again()?;
    rig.machine.console.check(1)?;
    for fault in [Fault::Process, Fault::PowerCut, Fault::Qemu] {
        STEPS.into_iter().try_for_each(|step| rig.interrupt(step, fault).and_then(|()| verifies_again()))?;
    }
    println!("fio has verified its file {} times", verified()?);
    rig.check_journal()?;
    rig.lab.finish()
}

#[test]
#[ignore = "needs an idle machine: make test-disk-moves"]
fn a_limited_disk_gets_its_rate() -> anyhow::Result<()> {
    let rig = Rig::up(&Guest::make()?, 128, setup(&[]))?;
    rig.ctl(&format!("vm add-disk {VM} {MOUNT}/b.img --size 8M"))?;
    guest_sees(&rig.machine, "sda=8 vda=48 cds=0")?;
    let unlimited = rig.read_rate()?;
    let rates = rig.limit_and_migrate()?;
    ensure!(unlimited > IOPS * 1.5, "the guest reads only {unlimited:.0} blocks per second without a limit");
    ensure!(rates.iter().all(|rate| *rate >= IOPS * 0.9), "the guest gets less than its limit");
    rig.ctl(&format!("vm stop {VM} --kill"))?;
    rig.lab.finish()
}

/// QEMU's pause can lose an interrupt if the disk has an I/O thread (decision 069).
#[test]
#[ignore = "takes two minutes: make test-disk-moves"]
fn a_busy_disk_survives_many_pauses() -> anyhow::Result<()> {
    let programs = [csv_tests::tools::beside("csv-test-counter")?, "/usr/bin/fio".into()];
    let rig = Rig::up(&Guest::with_programs("init.sh", &programs)?, 512, setup(&["--nodes", "1"]))?;
    let pauses = format!(
        "for round in $(seq 50); do csvctl vm control {VM} pause; csvctl vm control {VM} resume; done >/dev/null"
    );
    for _ in 0..10 {
        rig.lab.sh("n1", &pauses)?;
        rig.writes_on(2)?;
    }
    rig.check_journal()?;
    rig.lab.finish()
}
