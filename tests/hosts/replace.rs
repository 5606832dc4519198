//! What docs/replacing.md says: a new machine takes the place of one that is lost, and everything moves from one disk array to
//! another while guests run.

use super::faults::{await_mode, pids};
use super::libvirt::{Guest, WEB, check, image, written};
use super::power::start_machine;
use super::{COMMAND_LIMIT, give_package, quick_start, type_page};
use anyhow::{Context as _, ensure};
use csv_tests::guest::{Rig, Vm};
use csv_tests::page::{On, Step, section, steps};
use std::time::Instant;

const PAGE: &str = include_str!("../../docs/replacing.md");
/// Size of the LUNs of the second array, in bytes: a volume, and a disk witness.
const LUNS_BYTES: [u64; 2] = [3 << 29, 192 << 20];

/// Installs the package on a distribution that has others than Debian; what it depends on is there already.
const RPM: &str = "rpm --nodeps";

fn typed(heading: &str) -> anyhow::Result<Vec<Step>> {
    let steps = steps(section(PAGE, heading));
    ensure!(!steps.is_empty(), "nothing is typed below {heading:?}");
    Ok(steps)
}

/// A host is lost with its disk. The new one has nothing but the name and the address, and gets csvfs as an RPM.
pub(crate) fn node(rig: &Rig) -> anyhow::Result<()> {
    let (first, host) = (&rig.nodes[0], rig.nodes.last().context("no host")?);
    rig.replace_host(host)?;
    first
        .sh(&format!("until csvctl node list | grep '^{} ' | grep -q Down; do sleep 0.5; done", host.name))?;
    let began = Instant::now();
    let (cluster, _) = quick_start();
    give_package(host, "CSV_RPM", "csvfs.rpm")?;
    let install = format!("{RPM} --install csvfs.rpm");
    let bare = cluster.into_iter().take_while(|step| step.on == On::Every).map(|step| {
        let command = if step.command.starts_with("apt") { install.clone() } else { step.command };
        Step { on: On::New, command }
    });
    type_page(rig, &bare.collect::<Vec<_>>())?;
    type_page(rig, &typed("Replace a node")?)?;
    await_mode(host, "direct")?;
    println!("hosts: a new {} serves after {:.0} s", host.name, began.elapsed().as_secs_f64());
    let (csvd, csvfs) = pids(host)?;
    host.sh(&format!("{RPM} --upgrade --force /csv/own/csvfs.rpm && csvctl node list"))?;
    let (new_csvd, same_csvfs) = pids(host)?;
    ensure!(new_csvd != csvd && same_csvfs == csvfs, "the update by rpm started csvfs anew, or not csvd");
    let kept = host.start(&format!("{RPM} --erase csvfs"), COMMAND_LIMIT)?.wait()?;
    ensure!(
        !kept.status.success() && kept.stderr.contains("csvctl cluster leave"),
        "rpm removes csvfs in use"
    );
    Ok(())
}

/// Disks move to a volume on another array, and the first array is taken away, while their guests run.
pub(crate) fn array(rig: &Rig) -> anyhow::Result<()> {
    let first = &rig.nodes[0];
    let mut guest = Guest::start(rig, first)?;
    start_machine(rig)?;
    let before = written(first, &image(WEB), 0)?;

    let storage = rig.add_storage(&LUNS_BYTES)?;
    let array = typed("Replace an array")?;
    let with =
        |word: &str| array.iter().filter(|step| step.command.contains(word)).cloned().collect::<Vec<_>>();
    let [connect, witness, log_out] = ["csvctl host", "csvctl quorum", "iscsiadm"].map(with);
    ensure!(
        connect.iter().any(|step| step.command.contains(&storage.vm.fabric_addrs()[0])),
        "the page has another array"
    );
    type_page(rig, &connect)?;
    let [volume, witness_lun] = LUNS_BYTES.map(|bytes| lun_of(first, bytes));
    let (volume, witness_lun) = (volume?, witness_lun?);
    let named = |steps: Vec<Step>| -> Vec<Step> {
        let name = |text: String| text.replace("mpathb", &volume).replace("mpathw", &witness_lun);
        steps.into_iter().map(|step| Step { command: name(step.command), ..step }).collect()
    };
    type_page(rig, &named(typed("Move VMs to a new LUN")?))?;
    guest.change_volume("Volume2")?;
    type_page(rig, &named(witness))?;
    type_page(rig, &typed("Remove a LUN")?)?;
    type_page(rig, &log_out)?;
    rig.storage.vm.power_cut()?;

    let moved = image(WEB).replace("Volume1", "Volume2");
    let sectors = written(first, &moved, before)?;
    println!("hosts: the first array is off; a machine of the cluster has gone on to {sectors} sectors");
    first.sh(&format!("csvctl vm stop {WEB} --kill && csvctl vm remove {WEB}"))?;
    check(first, &moved, sectors)?;
    guest.finish()
}

/// The multipath device of that size.
fn lun_of(host: &Vm, bytes: u64) -> anyhow::Result<String> {
    let name = host.sh(&format!(
        "lsblk --bytes --nodeps --noheadings --output NAME,SIZE /dev/mapper/mpath* | awk '$2 == {bytes} {{ print $1 }}' | tail -n 1"
    ))?;
    ensure!(!name.trim().is_empty(), "{} has no LUN of {bytes} bytes", host.name);
    Ok(name.trim().to_owned())
}
