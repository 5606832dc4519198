//! Guests keep their memory through outages of the network and of the array, and an image never has two writers.

use anyhow::{Result, ensure};
use csv_tests::groups::Groups;
use csv_tests::lab::{Lab, MOUNT};
use csv_tests::lab_setup::Setup;
use csv_tests::libvirt::start_libvirt;
use csv_tests::longevity::slow_lun::{Service, SlowLun};
use csv_tests::recorder::Image::{Qcow2, Thick, Thin};
use csv_tests::recorder::Manager::{BuiltIn, Libvirt, Unmanaged};
use csv_tests::recorder::{Image, Manager, Recorder};
use csv_tests::wait;
use std::time::{Duration, Instant};

const DEADLINE: Duration = Duration::from_secs(90);
const THREE_NODES: &[&str] = &["--size", "1G", "--all-paths"];
const TWO_NODES: &[&str] = &["--size", "1G", "--all-paths", "--nodes", "2", "--witness"];

#[derive(Debug, Clone, Copy, PartialEq)]
enum Outage {
    Network,
    Coordinator,
    DataServer,
    Array(Service),
}

fn ride_through(shape: &[&str], guests: &[(&str, Manager, Image)], outages: &[(Outage, u64)]) -> Result<()> {
    csv_skip::unless_privileged();
    let lab = Lab::start(Setup::new("ride", shape).without_quarantine("a node is cut off several times"))?;
    let lun = SlowLun::insert(&lab)?;
    for node in ["n1", "n2"] {
        lab.wait_mode(node, "direct")?;
        if guests.iter().any(|guest| (guest.0, guest.1) == (node, Libvirt)) {
            start_libvirt(&lab, node)?;
        }
    }
    let guests = guests
        .iter()
        .map(|&(node, manager, image)| Recorder::start(&lab, node, manager, image))
        .collect::<Result<Vec<_>>>()?;
    let all_continue = || {
        std::thread::scope(|scope| {
            let checks: Vec<_> =
                guests.iter().map(|guest| scope.spawn(|| guest.continues(DEADLINE))).collect();
            checks
                .into_iter()
                .try_for_each(|check| check.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic)))
        })
    };
    all_continue()?;
    for &(outage, seconds) in outages {
        lab.wait_mode("n2", "direct")?;
        if lab.owner("n1")? != "n2" {
            lab.move_volume("n2")?;
        }
        match outage {
            Outage::Network => {
                ["n1", "n2"].iter().try_for_each(|node| lab.lab("partition", &[node]).map(drop))?
            }
            Outage::Coordinator => drop(lab.lab("partition", &["n2"])?),
            Outage::DataServer => drop(lab.lab("partition", &["n1"])?),
            Outage::Array(service) => lun.set_service(service),
        }
        std::thread::sleep(Duration::from_secs(seconds));
        lun.set_service(Service::Normal);
        lab.lab("heal", &[])?;
        let ended = Instant::now();
        all_continue()?;
        println!(
            "{} nodes, {outage:?} for {seconds} s: all guests verified {:.1?} later",
            lab.nodes().len(),
            ended.elapsed()
        );
    }
    guests.iter().try_for_each(Recorder::power_off)?;
    lab.lab("stop", &[])?;
    drop(lun);
    lab.finish()
}

#[test]
fn guests_outlive_short_outages() -> Result<()> {
    let guests =
        [("n2", BuiltIn, Qcow2), ("n2", Libvirt, Thin), ("n2", Unmanaged, Qcow2), ("n1", BuiltIn, Thick)];
    ride_through(
        THREE_NODES,
        &guests,
        &[(Outage::Coordinator, 5), (Outage::Network, 15), (Outage::Array(Service::Failing), 5)],
    )
}

/// Runs each outage for each of the times in `CSV_TEST_OUTAGE_S`.
fn table(shape: &[&str]) -> Result<()> {
    let guests = [
        ("n1", BuiltIn, Thin),
        ("n1", Libvirt, Qcow2),
        ("n1", Unmanaged, Thick),
        ("n2", BuiltIn, Qcow2),
        ("n2", Libvirt, Thick),
        ("n2", Unmanaged, Thin),
    ];
    for seconds in
        std::env::var("CSV_TEST_OUTAGE_S").unwrap_or_else(|_| "5 15 60 300".to_owned()).split_whitespace()
    {
        let seconds: u64 = seconds.parse()?;
        let mut outages = vec![Outage::Array(Service::Stalled), Outage::Array(Service::Failing)];
        if seconds <= 15 {
            outages.extend([Outage::DataServer, Outage::Coordinator]);
        }
        // One of two nodes wins the witness, so for them this is the loss of one node.
        if shape == THREE_NODES {
            outages.push(Outage::Network);
        }
        ride_through(
            shape,
            &guests,
            &outages.into_iter().map(|outage| (outage, seconds)).collect::<Vec<_>>(),
        )?;
    }
    Ok(())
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

#[test]
fn a_guest_that_was_replaced_never_writes_again() -> Result<()> {
    csv_skip::unless_privileged();
    let lab = Lab::start(Setup::new("stale", THREE_NODES).with_early_failover())?;
    let (managed, replaced) =
        (Recorder::start(&lab, "n1", BuiltIn, Thin)?, Recorder::start(&lab, "n1", Unmanaged, Thin)?);
    let (stopped, untouched) =
        (Recorder::start(&lab, "n1", BuiltIn, Thick)?, Recorder::start(&lab, "n1", Unmanaged, Qcow2)?);
    lab.ctl("n1", &["group", "set", &managed.name, "--vm-restart-delay", "0s"])?;
    lab.ctl("n1", &["group", "set", &stopped.name, "--vm-restart-delay", "1h"])?;
    untouched.continues(DEADLINE)?;
    lab.lab("partition", &["n1"])?;
    let groups = Groups::of(&lab, "n3");
    wait::until("the VM to fail over", DEADLINE, || {
        Ok(groups.owner(&managed.name).ok().filter(|node| node != "n1"))
    })?;
    lab.sh("n3", &format!(": <>{}", replaced.path))?;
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
    ensure!(replaced.records("n3")? == records, "the replaced guest has written again");
    ensure!(
        lab.ctl("n1", &["events", "--local"])?
            .contains(&format!("lost the guest disk {MOUNT}/{}", replaced.name))
    );
    [managed, replaced, stopped, untouched].iter().try_for_each(Recorder::power_off)?;
    lab.finish()
}
