//! Guests keep their memory through outages of the network and of the array, and an image never has two writers.

use anyhow::{Result, ensure};
use csv_tests::groups::Groups;
use csv_tests::lab::{Lab, MOUNT};
use csv_tests::lab_setup::Setup;
use csv_tests::libvirt::start_libvirt;
use csv_tests::recorder::Image::{Qcow2, Thick, Thin};
use csv_tests::recorder::Manager::{BuiltIn, Libvirt, Unmanaged};
use csv_tests::recorder::{Image, Manager, Recorder};
use csv_tests::wait;
use std::time::{Duration, Instant};

const DEADLINE: Duration = Duration::from_secs(90);
const THREE_NODES: &[&str] = &["--size", "1G", "--all-paths", "--array"];
const TWO_NODES: &[&str] = &["--size", "1G", "--all-paths", "--array", "--nodes", "2", "--witness"];

/// n2 is the coordinator when each outage begins, and n1 a data server.
#[derive(Debug, Clone, Copy, PartialEq)]
enum Outage {
    Network,
    Partition(&'static str),
    /// With the action of `csvctl lab array`.
    Array(&'static str),
}

struct Scene<'a> {
    lab: &'a Lab,
    guests: Vec<Recorder<'a>>,
}

impl<'a> Scene<'a> {
    fn new(lab: &'a Lab, guests: &[(&'a str, Manager, Image)]) -> Result<Scene<'a>> {
        for (node, ..) in guests.iter().filter(|guest| guest.1 == Libvirt) {
            start_libvirt(lab, node)?;
        }
        let guests = guests.iter().map(|&(node, manager, image)| Recorder::start(lab, node, manager, image));
        let scene = Scene { lab, guests: guests.collect::<Result<_>>()? };
        scene.all_continue()?;
        Ok(scene)
    }

    fn all_continue(&self) -> Result<()> {
        std::thread::scope(|scope| {
            let checks: Vec<_> =
                self.guests.iter().map(|guest| scope.spawn(|| guest.continues(DEADLINE))).collect();
            checks
                .into_iter()
                .try_for_each(|check| check.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic)))
        })
    }

    fn return_volume_to_n2(&self) -> Result<()> {
        self.lab.wait_mode("n2", "direct")?;
        if self.lab.owner("n1")? != "n2" {
            self.lab.move_volume("n2")?;
        }
        Ok(())
    }

    fn inflict(&self, outage: Outage, duration: Duration) -> Result<()> {
        let lab = self.lab;
        self.return_volume_to_n2()?;
        match outage {
            Outage::Network => {
                ["n1", "n2"].iter().try_for_each(|node| lab.lab("partition", &[node]).map(drop))?
            }
            Outage::Partition(node) => drop(lab.lab("partition", &[node])?),
            Outage::Array(action) => drop(lab.lab("array", &[action])?),
        }
        std::thread::sleep(duration);
        lab.lab("array", &["heal"])?;
        lab.lab("heal", &[]).map(drop)
    }

    fn ride_through(&self, outage: Outage, seconds: u64) -> Result<()> {
        let lab = self.lab;
        self.inflict(outage, Duration::from_secs(seconds))?;
        let ended = Instant::now();
        self.all_continue()?;
        println!(
            "{} nodes, {outage:?} for {seconds} s: all guests verified {:.1?} later",
            lab.nodes().len(),
            ended.elapsed()
        );
        Ok(())
    }

    /// The path is never healed. The lab's fault ends with the csvfs that the fence stops, as a real write ends with the abort.
    fn hang(&self, node: &str) -> Result<()> {
        let (lab, began) = (self.lab, Instant::now());
        self.return_volume_to_n2()?;
        let fences = || {
            anyhow::Ok(lab.ctl(node, &["events"])?.matches(&format!("{node} can no longer write")).count())
        };
        let before = fences()?;
        lab.lab("hang-path", &[node])?;
        wait::until("the alert", DEADLINE, || {
            Ok(lab.ctl(node, &["alert", "list"])?.contains(&format!("hangs on {node}")).then_some(()))
        })?;
        let alerted = began.elapsed();
        wait::until("the fence", DEADLINE, || Ok((fences()? > before).then_some(())))?;
        lab.wait_mode(node, "direct")?;
        self.all_continue()?;
        println!(
            "I/O of {node} hangs: alert after {alerted:.1?}, all guests verified after {:.1?}",
            began.elapsed()
        );
        Ok(())
    }

    /// The third cut quarantines n1, unless it is one of only two nodes. Its managed guests then migrate, although n3 has no
    /// libvirtd, and the unmanaged one continues there.
    fn flap(&mut self) -> Result<()> {
        let (lab, cut) = (self.lab, Outage::Partition("n1"));
        if lab.nodes().len() == 2 {
            return (0..3).try_for_each(|_| self.ride_through(cut, 12));
        }
        let groups = Groups::of(lab, "n2");
        groups.set("libvirt-qcow2-n1", "migration_uri", Some("qemu+tcp://ADDRESS/system"))?;
        self.ride_through(cut, 4)?;
        self.ride_through(cut, 4)?;
        self.inflict(cut, Duration::from_secs(4))?;
        for guest in self.guests.iter_mut().filter(|guest| guest.node == "n1" && guest.is_managed()) {
            let event = format!("group {} was live-migrated from n1", guest.name);
            wait::until(&event, DEADLINE, || Ok(lab.ctl("n2", &["events"])?.contains(&event).then_some(())))?;
            guest.follow(if groups.owner(&guest.name)? == "n2" { "n2" } else { "n3" })?;
        }
        ensure!(lab.ctl("n2", &["node", "list"])?.contains("Quarantined"), "n1 is not quarantined");
        self.all_continue()?;
        println!("n1 is quarantined: all guests verified");
        lab.ctl("n2", &["node", "clear-quarantine", "n1"]).map(drop)
    }

    fn end(self) -> Result<()> {
        self.guests.iter().try_for_each(Recorder::power_off)
    }
}

/// Runs `outages` in a new lab with these guests.
fn with_guests(
    setup: Setup,
    guests: &[(&str, Manager, Image)],
    outages: impl FnOnce(&Scene<'_>) -> Result<()>,
) -> Result<()> {
    let lab = Lab::start(setup)?;
    let scene = Scene::new(&lab, guests)?;
    outages(&scene)?;
    scene.end()?;
    lab.finish()
}

#[test]
fn guests_outlive_short_outages() -> Result<()> {
    let guests =
        [("n2", BuiltIn, Qcow2), ("n2", Libvirt, Thin), ("n2", Unmanaged, Qcow2), ("n1", BuiltIn, Thick)];
    with_guests(Setup::new("ride", THREE_NODES), &guests, |scene| {
        scene.ride_through(Outage::Partition("n2"), 5)?;
        scene.ride_through(Outage::Network, 15)?;
        scene.ride_through(Outage::Array("fail"), 5)
    })
}

const EVERY_GUEST: &[(&str, Manager, Image)] = &[
    ("n1", BuiltIn, Thin),
    ("n1", Libvirt, Qcow2),
    ("n1", Unmanaged, Thick),
    ("n2", BuiltIn, Qcow2),
    ("n2", Libvirt, Thick),
    ("n2", Unmanaged, Thin),
];

/// Runs each outage for each of the times in `CSV_TEST_OUTAGE_S`.
fn table(shape: &[&str]) -> Result<()> {
    for seconds in csv_tests::outage_seconds()? {
        let mut outages = vec![Outage::Array("stall"), Outage::Array("fail")];
        if seconds <= 15 {
            outages.extend([Outage::Partition("n1"), Outage::Partition("n2")]);
        }
        // One of two nodes wins the witness, so for them this is the loss of one node.
        if shape == THREE_NODES {
            outages.push(Outage::Network);
        }
        with_guests(Setup::new("ride", shape), EVERY_GUEST, |scene| {
            outages.iter().try_for_each(|outage| scene.ride_through(*outage, seconds))
        })?;
    }
    Ok(())
}

/// The rows that have no duration, apart from the full system disk, which `membership` covers.
fn faults_of_one_node(shape: &[&str]) -> Result<()> {
    let lab = Lab::start(Setup::new("ride", shape))?;
    let mut scene = Scene::new(&lab, EVERY_GUEST)?;
    scene.hang("n1")?;
    scene.hang("n2")?;
    scene.flap()?;
    scene.end()?;
    let guest = Recorder::start(&lab, "n1", BuiltIn, Thick)?;
    guest.continues(DEADLINE)?;
    let records = guest.records("n1")?;
    let crashed = Instant::now();
    lab.lab("crash", &["n1"])?;
    let groups = Groups::of(&lab, "n2");
    wait::until("the VM to fail over", DEADLINE, || {
        Ok(groups.owner(&guest.name).ok().filter(|node| node != "n1"))
    })?;
    groups.wait_online(&guest.name, DEADLINE)?;
    println!("n1 crashes: its VM runs elsewhere after {:.1?}", crashed.elapsed());
    ensure!(guest.records("n2")? >= records, "the VM has lost records");
    lab.ctl("n2", &["vm", "stop", &guest.name, "--kill"])?;
    lab.finish()
}

#[test]
#[ignore = "make test-outages"]
fn three_nodes() -> Result<()> {
    table(THREE_NODES)
}

#[test]
#[ignore = "make test-outages"]
fn two_nodes_and_a_witness() -> Result<()> {
    table(TWO_NODES)
}

/// A path fails only briefly when a stall ends just after the initiator's timeout.
#[test]
#[ignore = "make test-outages"]
fn the_array_fails_for_a_moment() -> Result<()> {
    with_guests(Setup::new("ride", THREE_NODES), EVERY_GUEST, |scene| {
        [100, 200, 400, 800, 1600].into_iter().try_for_each(|millis| {
            scene.inflict(Outage::Array("fail"), Duration::from_millis(millis))?;
            scene.all_continue()?;
            println!("the array fails for {millis} ms: all guests verified");
            Ok(())
        })
    })
}

#[test]
#[ignore = "make test-outages"]
fn one_of_three_nodes_hangs_flaps_and_crashes() -> Result<()> {
    faults_of_one_node(THREE_NODES)
}

#[test]
#[ignore = "make test-outages"]
fn one_of_two_nodes_hangs_flaps_and_crashes() -> Result<()> {
    faults_of_one_node(TWO_NODES)
}

#[test]
#[ignore = "make test-outages"]
fn a_guest_is_paused_while_its_disk_move_waits_for_the_volume() -> Result<()> {
    with_guests(Setup::new("busy", THREE_NODES), &[("n1", BuiltIn, Thick)], |scene| {
        let (lab, name) = (scene.lab, &scene.guests[0].name);
        let signal = |signal| lab.sh("n1", &format!("kill -{signal} $(cat /run/csv/Volume1.pid)"));
        lab.sh("n1", &format!("mkdir {MOUNT}/to; fallocate -l 200M {}", scene.guests[0].path))?;
        lab.ctl("n1", &["vm", "resize-disk", name, "disk", "256M"])?;
        lab.sh(
            "n1",
            &format!("csvctl vm move-disk {name} disk --to {MOUNT}/to --limit 1 >/dev/null 2>&1 &"),
        )?;
        wait::until("the copy", DEADLINE, || {
            Ok((!lab.sh("n1", &format!("ls -A {MOUNT}/to"))?.is_empty()).then_some(()))
        })?;
        signal("STOP")?;
        std::thread::sleep(Duration::from_secs(1));
        lab.lab("partition", &["n1"])?;
        lab.lab("partition", &["n3"])?;
        let events = wait::until("the pause", DEADLINE, || {
            let events = lab.ctl("n1", &["events", "--local"])?;
            Ok((events.contains("paused until") || events.contains("could not be stopped")).then_some(events))
        })?;
        ensure!(!events.contains("could not be stopped"), "{events}");
        signal("CONT")?;
        lab.lab("heal", &[])?;
        scene.all_continue()
    })
}

#[test]
fn a_guest_that_was_replaced_never_writes_again() -> Result<()> {
    csv_test_support::unless_privileged();
    let lab = Lab::start(Setup::new("stale", THREE_NODES).with_early_failover())?;
    let (managed, replaced) =
        (Recorder::start(&lab, "n1", BuiltIn, Thin)?, Recorder::start(&lab, "n1", Unmanaged, Thin)?);
    let (stopped, untouched) =
        (Recorder::start(&lab, "n1", BuiltIn, Thick)?, Recorder::start(&lab, "n1", Unmanaged, Qcow2)?);
    lab.ctl("n1", &["group", "set", &managed.name, "--vm-restart-delay", "0s"])?;
    lab.ctl("n1", &["group", "set", &stopped.name, "--vm-restart-delay", "1h"])?;
    let image = format!("{MOUNT}/loop.raw");
    let device = lab.sh(
        "n1",
        &format!("fallocate -l 1M {image}; sync {image}; losetup --find --show --direct-io=on {image}"),
    )?;
    let device = device.trim();
    let write_device = format!("dd if=/dev/urandom of={device} bs=4k count=1 oflag=direct conv=fsync");
    lab.sh("n1", &write_device)?;
    untouched.continues(DEADLINE)?;
    lab.lab("partition", &["n1"])?;
    let groups = Groups::of(&lab, "n3");
    wait::until("the VM to fail over", DEADLINE, || {
        Ok(groups.owner(&managed.name).ok().filter(|node| node != "n1"))
    })?;
    lab.sh("n3", &format!(": <>{}", replaced.path))?;
    lab.sh("n3", &format!("printf replaced | dd of={image} conv=notrunc,fsync"))?;
    let records = replaced.records("n3")?;
    wait::until("n1 to list its VMs as paused", DEADLINE, || {
        Ok((lab.ctl("n1", &["vm", "list"])?.matches("lost contact").count() == 2).then_some(()))
    })?;
    ensure!(lab.ctl("n3", &["vm", "list"])?.contains("wait 3600 s for n1"));
    lab.ctl("n1", &["vm", "control", &stopped.name, "kill"])?;
    wait::until("the paused guest to end", DEADLINE, || Ok(stopped.qemu()?.is_empty().then_some(())))?;
    // The next coordinator has only the volume to go by.
    lab.ctl("n3", &["volume", "move", "Volume1", "--to", "n3"])?;
    lab.lab("heal", &[])?;
    untouched.continues(DEADLINE)?;
    wait::until("the stale instance to end", DEADLINE, || Ok(managed.qemu()?.is_empty().then_some(())))?;
    groups.wait_online(&stopped.name, DEADLINE)?;
    let stale_write = lab.sh("n1", &write_device);
    lab.sh("n1", &format!("losetup --detach {device}"))?;
    ensure!(
        stale_write.is_err() && lab.sh("n3", &format!("head -c 8 {image}"))? == "replaced",
        "the loop device has written again"
    );
    ensure!(replaced.records("n3")? == records, "the replaced guest has written again");
    ensure!(
        lab.ctl("n1", &["events", "--local"])?
            .contains(&format!("lost the guest disk {MOUNT}/{}", replaced.name))
    );
    [managed, replaced, stopped, untouched].iter().try_for_each(Recorder::power_off)?;
    lab.finish()
}
