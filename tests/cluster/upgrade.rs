//! A cluster of an earlier release gets this one, node by node, and nobody notices: a virtual machine goes
//! on, and so do the programs on the nodes that stay. `make test-upgrade` builds the earlier release and
//! names its csvctl in `CSV_TEST_OLD_CSVCTL`.

use crate::filesystem::handover;
use anyhow::{Context as _, ensure};
use csv_cluster::db::FEATURE_LEVEL;
use csv_tests::aged_image::AgedImage;
use csv_tests::groups::Groups;
use csv_tests::lab::{Lab, MOUNT, VOLUME};
use csv_tests::lab_setup::Setup;
use csv_tests::membership::{kill_csvd, replace_csvfs, start_csvd, wait_state};
use csv_tests::vmguest::{Guest, Machine};
use csv_tests::{tools, wait};
use std::path::PathBuf;
use std::process::Stdio;
use std::time::Duration;

const DEADLINE: Duration = Duration::from_secs(60);
const BOOT: Duration = Duration::from_secs(90);
const AGED_EXTENTS: u64 = 20_000;

/// Writes on the volume for as long as it may, and says when it cannot.
const WRITER: &str =
    "while :; do date +%s%N >> $file && sync $file || echo $? >> /run/csv/failed; sleep 0.1; done";

/// Runs the writer on a node. It ends with the node.
fn write_on(lab: &Lab, node: &str) -> anyhow::Result<()> {
    let mut command = lab.command(node);
    command.args(["sh", "-c", &format!("file={MOUNT}/of-{node}; {WRITER}")]);
    command.stdin(Stdio::null()).stdout(Stdio::null()).stderr(Stdio::null()).spawn()?;
    Ok(())
}

/// It has written more, and never failed.
fn still_writes(lab: &Lab, node: &str) -> anyhow::Result<()> {
    let lines = || -> anyhow::Result<usize> {
        Ok(lab.sh(node, &format!("wc -l < {MOUNT}/of-{node}"))?.trim().parse()?)
    };
    let before = lines()?;
    wait::until(&format!("{node} to write more"), DEADLINE, || Ok((lines()? > before).then_some(())))?;
    let failed = lab.sh(node, "cat /run/csv/failed 2>/dev/null || true")?;
    ensure!(failed.is_empty(), "a program on {node} saw errors: {failed}");
    Ok(())
}

/// An aged image that the earlier release has written to, and its snapshot if the volume can take one.
fn aged_image(lab: &Lab) -> anyhow::Result<(AgedImage, Option<AgedImage>)> {
    let mut image = AgedImage::with_extents(lab, "aged.raw", AGED_EXTENTS)?;
    image.exercise(lab, "n1")?;
    if lab.fs() != "xfs" {
        return Ok((image, None));
    }
    lab.ctl("n1", &["snapshot", "create", "old", &format!("{MOUNT}/aged.raw")])?;
    let snapshot = image.copied_to(".snapshots/old/aged.raw");
    Ok((image, Some(snapshot)))
}

/// Checks both, and that this release restores the snapshot.
fn check_aged(lab: &Lab, image: &AgedImage, snapshot: Option<AgedImage>) -> anyhow::Result<()> {
    image.verify(lab, "n2")?;
    let Some(mut snapshot) = snapshot else { return Ok(()) };
    snapshot.verify(lab, "n1")?;
    lab.ctl("n2", &["snapshot", "restore", "old"])?;
    snapshot.copied_to("aged.raw").verify(lab, "n3")
}

#[test]
#[ignore = "needs the programs of an earlier release: make test-upgrade"]
fn nobody_notices_an_upgrade() -> anyhow::Result<()> {
    let old = std::env::var_os("CSV_TEST_OLD_CSVCTL").context("CSV_TEST_OLD_CSVCTL names no csvctl")?;
    let (old, new) = (PathBuf::from(old), tools::csvctl()?);
    let guest = Guest::make()?;
    let args = ["--size", "1G", "--all-paths"];
    let mut lab = Lab::start(Setup::new("upgrade", &args).any_fs().release(&old))?;

    let machine = Machine::make(&lab, &guest, "n1", "vm")?;
    let groups = Groups::of(&lab, "n1");
    groups.add("vm", &["--preferred", "n1"])?;
    groups.add_resource(&machine.resource())?;
    groups.online("vm")?;
    machine.console.wait_boot(1, BOOT)?;
    let level = groups.db()?.feature_level;
    let (mut aged, snapshot) = aged_image(&lab)?;
    aged.verify(&lab, "n1")?;
    for node in ["n1", "n2", "n3"] {
        write_on(&lab, node)?;
    }

    // The machine is on n1, the volume on n2.
    let mut upgraded = Vec::new();
    for node in ["n3", "n1", "n2"] {
        lab.ctl(node, &["node", "drain", node])?;
        lab.lab("stop", &[node])?;
        lab.use_programs(&new);
        lab.lab("restart", &[node])?;
        lab.ctl(node, &["node", "resume", node])?;
        wait_state(&lab, node, node, "Up")?;
        lab.wait_mode(node, "direct")?;
        write_on(&lab, node)?;
        upgraded.push(node);
        if upgraded.len() == 2 && level < FEATURE_LEVEL {
            let warning = lab.sh(node, "csvctl cluster update-level 2>&1")?;
            ensure!(warning.contains(&format!("n2 last reported level {level}")), "{warning}");
        }
        for other in ["n1", "n2", "n3"] {
            lab.use_programs(if upgraded.contains(&other) { &new } else { &old });
            still_writes(&lab, other).with_context(|| format!("{node} was upgraded"))?;
            aged.exercise(&lab, other).with_context(|| format!("{node} was upgraded"))?;
        }
        machine.console.wait_more(3, DEADLINE).with_context(|| format!("{node} was upgraded"))?;
        machine.console.check(1)?;
        println!(
            "upgrade: {node} has the new release, the machine is on {}",
            Groups::of(&lab, "n1").owner("vm")?
        );
        let next = ["n3", "n1", "n2"].into_iter().find(|node| !upgraded.contains(node));
        lab.use_programs(if next.is_some() { &old } else { &new });
    }

    check_aged(&lab, &aged, snapshot)?;
    raise_the_level(&lab, &machine)?;
    lab.finish()
}

/// Uses what the new feature level allows, and stops the VM.
fn raise_the_level(lab: &Lab, machine: &Machine) -> anyhow::Result<()> {
    let groups = Groups::of(lab, "n1");
    let move_disk = format!("vm move-disk vm disk --to {MOUNT}/moved");
    lab.ctl("n1", &["cluster", "update-level"])?;
    ensure!(groups.db()?.feature_level == FEATURE_LEVEL, "the feature level was not raised");
    // The guest still has the hardware that the earlier release gave it.
    lab.sh(
        "n1",
        &format!(
            "csvctl {move_disk}; csvctl vm limit-disk vm disk --iops 1000; test -f {MOUNT}/moved/vm.img"
        ),
    )?;
    // Nodes whose credentials are from the earlier release, and one that joined with this one.
    lab.ctl("n3", &["cluster", "leave"])?;
    let token = lab.ctl("n1", &["cluster", "token"])?;
    lab.ctl("n3", &["cluster", "join", token.trim()])?;
    lab.wait_mode("n3", "direct")?;
    groups.move_to("vm", "n3", csv_cluster::db::MoveKind::Live)?;
    machine.console.wait_more(3, DEADLINE)?;
    machine.console.check(1)?;
    for node in ["n1", "n2"] {
        still_writes(lab, node)?;
    }
    groups.offline("vm")
}

/// Upgrades each node without a drain, under a process whose every operation fails if it is repeated or lost.
#[test]
#[ignore = "needs the programs of an earlier release: make test-upgrade"]
fn an_upgrade_in_place_fails_no_operation() -> anyhow::Result<()> {
    let old = std::env::var_os("CSV_TEST_OLD_CSVCTL").context("CSV_TEST_OLD_CSVCTL names no csvctl")?;
    let mut lab =
        Lab::start(Setup::new("in-place", &["--size", "1G", "--all-paths"]).any_fs().release(old.as_ref()))?;
    let (machine, groups) = (Machine::make(&lab, &Guest::make()?, "n1", "vm")?, Groups::of(&lab, "n1"));
    groups.add("vm", &["--preferred", "n1"])?;
    groups.add_resource(&machine.resource())?;
    groups.online("vm")?;
    machine.console.wait_boot(1, BOOT)?;
    let (aged, snapshot) = aged_image(&lab)?;
    let load = aged.start_load(&lab, "n1")?;
    let nodes = ["n2", "n1", "n3"];
    let workers = nodes.map(|node| handover::work(&lab, node));
    lab.use_programs(&tools::csvctl()?);
    for node in nodes {
        kill_csvd(&lab, node)?;
        start_csvd(&lab, node)?;
        wait_state(&lab, node, node, "Up")?;
        replace_csvfs(&lab, node, &format!("{} volume renew {VOLUME}", lab.csvctl().display()))?;
    }
    for (node, worker) in nodes.into_iter().zip(workers) {
        handover::check_work(&lab, node, worker?)?;
    }
    check_aged(&lab, &load.stop()?, snapshot)?;
    lab.ctl("n1", &["cluster", "update-level"])?;
    lab.ctl("n1", &["vm", "move-disk", "vm", "disk", "--to", &format!("{MOUNT}/moved")])?;
    machine.console.wait_more(3, DEADLINE)?;
    machine.console.check(1)?;
    lab.ctl("n1", &["vm", "stop", "vm", "--kill"])?;
    lab.finish()
}

/// The earlier release stored the passwords with the first share, and this one stores them with the group.
#[test]
#[ignore = "needs the programs of an earlier release: make test-upgrade"]
fn a_file_server_keeps_its_passwords() -> anyhow::Result<()> {
    let old = std::env::var_os("CSV_TEST_OLD_CSVCTL").context("CSV_TEST_OLD_CSVCTL names no csvctl")?;
    let mut lab = Lab::start(Setup::new("passwords", &["--size", "512M"]).any_fs().release(old.as_ref()))?;
    let own = lab.sh("n1", "ip -4 -o addr show dev eth0 | awk '{print $4}'")?;
    let address = format!("{}.100", own.rsplit_once('.').context("n1 has no address")?.0);
    let script = format!(
        r#"set -e
        csvctl group add files --preferred n1
        csvctl resource add ip --group files --type IPAddress --set address={address}/24
        for share in one two; do
            mkdir {MOUNT}/$share
            csvctl resource add $share --group files --type FileShare --depends '[ip]' \
                --set share=$share --set path={MOUNT}/$share --set write_users=backup
        done
        csvctl group online files
        csvctl resource control one set-user '{{"user": "backup", "password": "kept"}}'"#
    );
    lab.sh("n1", &script)?;
    Groups::of(&lab, "n1").wait_kept("n1", "/var/lib/csv/fileserver/files/private/passdb.tdb", DEADLINE)?;
    lab.use_programs(&tools::csvctl()?);
    for node in ["n3", "n2", "n1"] {
        kill_csvd(&lab, node)?;
        start_csvd(&lab, node)?;
        wait_state(&lab, node, node, "Up")?;
    }
    // Neither node has run the server before.
    let after_the_level =
        "csvctl cluster update-level; csvctl group offline files; csvctl resource remove one";
    for (node, first) in [("n2", "true"), ("n3", after_the_level)] {
        lab.sh(
            "n1",
            &format!("set -e; {first}; csvctl group online files; csvctl group move files --to {node}"),
        )?;
        let list = format!("smbclient -s /dev/null //{address}/two -U backup%kept -c ls");
        wait::until(&format!("the password to work on {node}"), DEADLINE, || Ok(lab.sh("n1", &list).ok()))?;
    }
    lab.finish()
}
