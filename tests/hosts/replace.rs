//! What docs/replacing.md says: a new machine takes the place of one that is lost, and everything moves from one disk array to
//! another while guests run.

use super::images::Image;
use super::libvirt::{Guest, check, image, written};
use super::manual::{COMMAND_LIMIT, WEB, quick_start, type_page};
use super::power::start_machine;
use super::upgrade::pids;
use super::writer::await_mode;
use anyhow::{Context as _, ensure};
use csv_tests::guest::storage::Storage;
use csv_tests::guest::{Rig, Vm};
use csv_tests::page::{On, Step, section, steps};
use std::time::Instant;

const PAGE: &str = include_str!("../../docs/replacing.md");
const NEW_LUN: &str = "Move VMs to a new LUN";
const NEW_ARRAY: &str = "Replace an array";
/// Size of the LUNs of the second array, in bytes: a volume, and a disk witness.
const LUNS_BYTES: [u64; 2] = [3 << 29, 192 << 20];

/// Installs the package on a distribution that has others than Debian; what it depends on is there already.
const RPM: &str = "rpm --nodeps";

fn typed(heading: &str) -> anyhow::Result<Vec<Step>> {
    let steps = steps(section(PAGE, heading));
    ensure!(!steps.is_empty(), "nothing is typed below {heading:?}");
    Ok(steps)
}

/// The commands below a heading that contain `word`.
fn typed_with(heading: &str, word: &str) -> anyhow::Result<Vec<Step>> {
    let steps: Vec<_> = typed(heading)?.into_iter().filter(|step| step.command.contains(word)).collect();
    ensure!(!steps.is_empty(), "no command below {heading:?} contains {word:?}");
    Ok(steps)
}

fn with_lun(steps: Vec<Step>, example: &str, lun: &str) -> Vec<Step> {
    steps.into_iter().map(|step| Step { command: step.command.replace(example, lun), ..step }).collect()
}

/// Connects a second array, and creates Volume2 on it. The array runs until it is dropped.
pub(crate) fn add_second_volume(rig: &Rig) -> anyhow::Result<Storage> {
    let storage = rig.add_storage(&LUNS_BYTES)?;
    type_page(rig, &typed_with(NEW_ARRAY, &storage.vm.fabric_addrs()[0])?)?;
    let mut create = typed(NEW_LUN)?;
    create.retain(|step| !step.command.contains("evacuate"));
    type_page(rig, &with_lun(create, "mpathb", &lun_of(&rig.nodes[0], LUNS_BYTES[0])?))?;
    Ok(storage)
}

/// A host is lost with its disk. The new one has nothing but the name and the address, and gets csvfs as an RPM.
pub(crate) fn node(rig: &Rig) -> anyhow::Result<()> {
    let (first, host) = (&rig.nodes[0], rig.nodes.last().context("no host")?);
    rig.replace_host(host, &Image::Bare.dir()?)?;
    first
        .sh(&format!("until csvctl node list | grep '^{} ' | grep -q Down; do sleep 0.5; done", host.name))?;
    let began = Instant::now();
    let (cluster, _) = quick_start();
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

    let _storage = add_second_volume(rig)?;
    type_page(rig, &typed_with(NEW_LUN, "evacuate")?)?;
    guest.change_volume("Volume2")?;
    let witness = typed_with(NEW_ARRAY, "csvctl quorum")?;
    type_page(rig, &with_lun(witness, "mpathw", &lun_of(first, LUNS_BYTES[1])?))?;
    type_page(rig, &typed("Remove a LUN")?)?;
    type_page(rig, &typed_with(NEW_ARRAY, "iscsiadm")?)?;
    rig.storage.vm.power_cut()?;

    let moved = image(WEB).replace("Volume1", "Volume2");
    let sectors = written(first, &moved, written(first, &moved, before)?)?;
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
