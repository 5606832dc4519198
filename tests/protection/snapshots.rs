//! Clones and snapshots on XFS with default settings: n1 coordinates, n2 writes directly, n3 has no path to the LUN.

use anyhow::{Context as _, ensure};
use csv_tests::aged_image::AgedImage;
use csv_tests::groups::Groups;
use csv_tests::lab::{Lab, MOUNT};
use csv_tests::lab_setup::Setup;
use csv_tests::wait;
use serde_json::Value;
use std::os::unix::fs::PermissionsExt;
use std::time::Duration;

const DEADLINE: Duration = Duration::from_secs(90);
const NODES: [&str; 3] = ["n1", "n2", "n3"];

/// Runs a script in the volume. `put FILE KIB BLOCKS` overwrites blocks of 4 KiB with random data, with direct I/O.
fn sh(lab: &Lab, node: &str, script: &str) -> anyhow::Result<String> {
    let put = "put() { dd if=/dev/urandom of=$1 bs=4k seek=$(($2 / 4)) count=$3 \
        iflag=fullblock oflag=direct conv=notrunc,fsync status=none; }";
    lab.sh(node, &format!("set -e; cd {MOUNT}; {put}; {script}"))
}

fn refused(lab: &Lab, node: &str, command: &str, words: &str) -> anyhow::Result<()> {
    let said = sh(lab, node, &format!("if ({command}) 2>&1; then exit 1; fi"))?;
    ensure!(said.contains(words), "`{command}` said: {said}");
    Ok(())
}

fn hash(lab: &Lab, node: &str, path: &str) -> anyhow::Result<String> {
    sh(lab, node, &format!("sha256sum <{path}"))
}

fn is_everywhere(lab: &Lab, path: &str, expected: &str) -> anyhow::Result<()> {
    for node in NODES {
        ensure!(hash(lab, node, path)? == expected, "{path} has other contents on {node}");
    }
    Ok(())
}

fn json(lab: &Lab, node: &str, command: &str) -> anyhow::Result<Value> {
    Ok(serde_json::from_str(&sh(lab, node, &format!("csvctl --json {command}"))?)?)
}

fn up(suite: &str) -> anyhow::Result<Lab> {
    let lab = Lab::up_with(suite, &["--size", "512M", "--coordinator", "n1"])?;
    sh(&lab, "n2", "mkdir d; head -c 8M /dev/urandom >d/a; truncate -s 16M d/a; sync d/a d .")?;
    Ok(lab)
}

#[test]
fn writes_from_any_node_reach_neither_a_snapshot_nor_a_clone() -> anyhow::Result<()> {
    let lab = up("snapfiles")?;
    let first = hash(&lab, "n2", "d/a")?;
    sh(
        &lab,
        "n2",
        "csvctl snapshot create one d; csvctl clone d/a b; qemu-img convert -C -f raw -O raw d/a c",
    )?;
    let extents = |path| Ok::<_, anyhow::Error>(format!("{:?}", lab.map("n2", path)?));
    ensure!(extents("b")? == extents("c")?, "copy_file_range did not clone");

    for (node, kib) in NODES.into_iter().zip([4, 2048, 8188]) {
        sh(
            &lab,
            node,
            &format!("put d/a {kib} 3; printf x | dd of=d/a bs=1 seek={kib}001 conv=notrunc status=none"),
        )?;
    }
    sh(
        &lab,
        "n2",
        "fallocate -p -o 5M -l 1M d/a; fallocate -z -o 7M -l 4k d/a; truncate -s 8000001 d/a; sync d/a",
    )?;
    sh(&lab, "n2", "put c 0 300")?;
    let (second, other) = (hash(&lab, "n2", "d/a")?, hash(&lab, "n2", "c")?);
    ensure!(second != first && other != first && other != second);
    sh(&lab, "n3", "csvctl snapshot create two d/a")?;

    for change in
        ["echo x >>one/d/a", "rm one/d/a", "mv one/d/a one/d/z", "touch one/new", "chmod 777 one/d/a"]
    {
        refused(&lab, "n2", &format!("export LC_ALL=C; cd .snapshots; {change}"), "Read-only file system")?;
    }
    lab.lab("crash", &["n1"])?;
    sh(&lab, "n2", "put d/a 1024 8")?;
    lab.lab("restart", &["n1"])?;
    for (path, expected) in
        [(".snapshots/one/d/a", &first), ("b", &first), ("c", &other), (".snapshots/two/d/a", &second)]
    {
        is_everywhere(&lab, path, expected)?;
    }
    lab.wait_mode("n2", "direct")?;

    refused(&lab, "n2", "exec 3<d/a; csvctl snapshot restore one", "open")?;
    sh(&lab, "n3", "csvctl snapshot restore one; csvctl snapshot hold two")?;
    is_everywhere(&lab, "d/a", &first)?;
    refused(&lab, "n1", "csvctl snapshot delete two", "held")?;
    sh(
        &lab,
        "n1",
        "csvctl snapshot release two; csvctl snapshot delete two; csvctl snapshot delete one; csvctl snapshot delete $(ls .snapshots | grep undo-)",
    )?;
    ensure!(json(&lab, "n2", "snapshot list")? == serde_json::json!([]));
    is_everywhere(&lab, "d/a", &first)?;
    lab.finish()
}

#[test]
fn an_aged_image_is_snapshotted_cloned_sent_and_restored() -> anyhow::Result<()> {
    let lab = Lab::up_with("snapaged", &["--size", "1G", "--coordinator", "n1"])?;
    let mut image = AgedImage::with_extents(&lab, "aged.raw", 20_000)?;
    image.exercise(&lab, "n2")?;
    image.verify(&lab, "n2")?;
    sh(&lab, "n2", "csvctl snapshot create one aged.raw; csvctl clone aged.raw clone.raw")?;
    let (mut snapshot, mut clone) =
        (image.copied_to(".snapshots/one/aged.raw"), image.copied_to("clone.raw"));
    let load = image.start_load(&lab, "n2")?;
    clone.exercise(&lab, "n3")?;
    let stream = lab.dir().join("stream").display().to_string();
    sh(&lab, "n1", &format!("csvctl snapshot create two aged.raw; csvctl snapshot send one >{stream}"))?;
    lab.move_volume("n2")?;
    for copy in [&load.stop()?, &snapshot, &clone] {
        copy.verify(&lab, "n1")?;
    }
    sh(&lab, "n1", "csvctl snapshot restore one; csvctl snapshot delete one")?;
    snapshot.copied_to("aged.raw").verify(&lab, "n2")?;
    sh(&lab, "n2", &format!("csvctl snapshot receive --volume Volume1 <{stream}"))?;
    snapshot.verify(&lab, "n1")?;
    lab.finish()
}

#[test]
fn a_snapshot_takes_files_in_use_at_one_instant() -> anyhow::Result<()> {
    // The writer counts, first in one file and then in the other.
    const WRITER: &str = "import os\n\
        files = [os.open(f'd/{name}', os.O_RDWR | os.O_DSYNC) for name in 'xy']\n\
        count = 0\n\
        while not os.path.exists('stop'):\n\
        \tcount += 1\n\
        \tfor file in files: os.pwrite(file, count.to_bytes(4, 'little') * 1024, 0)\n";
    let lab = up("snapbusy")?;
    sh(&lab, "n2", "head -c 1M /dev/zero | tee d/x >d/y; sync d/x d/y")?;
    let counts = |place: &str| -> anyhow::Result<Vec<u32>> {
        let text = sh(&lab, "n1", &format!("for name in x y; do od -An -tu4 -N4 {place}/$name; done"))?;
        text.split_whitespace().map(|word| Ok(word.parse()?)).collect()
    };
    let take = || {
        (0..6).try_fold(Vec::new(), |mut taken, number| {
            let before = counts("d")?[1];
            wait::until("the writer to go on", DEADLINE, || Ok((counts("d")?[1] > before).then_some(())))?;
            sh(&lab, NODES[number % 3], &format!("csvctl snapshot create s{number} d/x d/y"))?;
            let found = counts(&format!(".snapshots/s{number}/d"))?;
            ensure!(found[1] > before, "snapshot {number} lacks an acknowledged write: {found:?}");
            ensure!((found[1]..=found[1] + 1).contains(&found[0]), "snapshot {number} has {found:?}");
            taken.push(found);
            Ok(taken)
        })
    };
    let taken = std::thread::scope(|scope| {
        let writer = scope.spawn(|| sh(&lab, "n2", &format!("python3 - <<'END'\n{WRITER}END")));
        let taken = take();
        sh(&lab, "n1", "touch stop")?;
        writer.join().ok().context("the thread panicked")??;
        taken
    })?;
    for (number, found) in taken.iter().enumerate() {
        ensure!(counts(&format!(".snapshots/s{number}/d"))? == *found, "snapshot {number} has changed");
    }
    lab.finish()
}

#[test]
fn streams_are_incremental_checked_and_resumable() -> anyhow::Result<()> {
    let lab = up("snapsend")?;
    let (full, more) = (lab.dir().join("full"), lab.dir().join("more"));
    let (full, more) = (full.display(), more.display());
    sh(&lab, "n2", "ln -s a d/link; csvctl snapshot create one d; put d/a 4096 1; echo new >d/new")?;
    sh(&lab, "n2", "csvctl snapshot create two d")?;
    let sums = |name| sh(&lab, "n3", &format!("cd .snapshots/{name}; sha256sum d/*"));
    let expected = (sums("one")?, sums("two")?);

    sh(&lab, "n2", "echo newer >d/new; ln -sf new d/link; csvctl snapshot restore two d/link")?;
    ensure!(
        sh(&lab, "n2", "readlink d/link; cat d/new")? == "a\nnewer\n",
        "the link's present target was restored"
    );

    let diff = json(&lab, "n3", "snapshot diff one two")?;
    let range = &diff[0]["ranges"][0];
    ensure!(diff[0]["path"] == "d/a" && diff[1]["change"] == "added", "{diff}");
    ensure!(range["offset_bytes"] == 4 << 20 && range["length_bytes"].as_u64() <= Some(1 << 20), "{diff}");

    sh(
        &lab,
        "n2",
        &format!("csvctl snapshot send one >{full}; csvctl snapshot send two --from one >{more}"),
    )?;
    ensure!(
        std::fs::metadata(more.to_string())?.len() < 2 << 20,
        "the incremental stream has unchanged data"
    );
    sh(&lab, "n2", "for name in $(ls .snapshots); do csvctl snapshot delete $name; done")?;

    let receive = "csvctl snapshot receive --volume Volume1";
    refused(&lab, "n2", &format!("{receive} <{more}"), "lacks its base")?;
    refused(&lab, "n2", &format!("echo some other kind of file | {receive}"), "not a snapshot stream")?;
    refused(&lab, "n2", &format!("head -c 3M {full} | {receive}"), "--resume")?;
    ensure!(json(&lab, "n2", "snapshot list")? == serde_json::json!([]), "half a snapshot was published");
    sh(&lab, "n2", &format!("{receive} <{full}; {receive} <{more}"))?;
    ensure!((sums("one")?, sums("two")?) == expected, "the received snapshots differ");
    refused(&lab, "n2", "csvctl snapshot delete one", "--volume")?;
    refused(&lab, "n2", "csvctl snapshot replicate one --to Volume1", "another volume")?;
    sh(&lab, "n2", "csvctl snapshot delete one --volume Volume1")?;
    lab.finish()
}

#[test]
fn a_running_vm_is_snapshotted_cloned_and_restored() -> anyhow::Result<()> {
    let lab = up("snapvm")?;
    let first = hash(&lab, "n2", "d/a")?;
    let options = "--memory 32 --node n2 --set accelerator=tcg --set nic=user --set offline_action=kill";
    sh(&lab, "n2", &format!("csvctl vm add a --disk {MOUNT}/d/a {options} --start"))?;
    sh(&lab, "n1", "csvctl vm snapshot a before; csvctl vm clone a b; csvctl vm start b")?;
    let properties = |name| Ok::<_, anyhow::Error>(Groups::of(&lab, "n1").resource(name)?.properties);
    let (original, clone) = (properties("a")?, properties("b")?);
    ensure!(clone["disk"] != original["disk"], "{clone:?}");
    is_everywhere(&lab, &clone["disk"], &first)?;
    refused(&lab, "n1", "csvctl vm restore a before", "stop")?;

    sh(&lab, "n2", "csvctl vm stop a; put d/a 0 4; csvctl resource set a --set memory_mib=64")?;
    sh(
        &lab,
        "n2",
        &format!("qemu-img create -f qcow2 -F raw -b a d/c.qcow2; csvctl vm add c --disk {MOUNT}/d/c.qcow2"),
    )?;
    refused(&lab, "n1", "csvctl vm restore a before", "used by VM c")?;
    sh(&lab, "n2", "csvctl vm remove c; mv d/a d/moved; ln -s moved d/a")?;
    sh(&lab, "n2", "csvctl vm restore a before; test -L d/a")?;
    is_everywhere(&lab, "d/moved", &first)?;
    sh(&lab, "n2", "mv d/moved d/a; put d/a 0 4")?;
    sh(&lab, "n3", "csvctl vm restore a before; csvctl vm start a")?;
    is_everywhere(&lab, "d/a", &first)?;
    let (mut restored, mut original) = (properties("a")?, original);
    let generations = [&mut restored, &mut original].map(|vm| vm.remove("generation_id"));
    ensure!(
        generations[0].is_some() && generations[0] != generations[1],
        "the generation ID was not renewed"
    );
    ensure!(restored == original, "the definition was not restored: {restored:?}");

    let schedule = "csvctl snapshot schedule set daily --vm a --every 1d --keep 2";
    refused(&lab, "n1", &format!("{schedule} --replicate-to Volume1"), "another volume")?;
    sh(&lab, "n1", schedule)?;
    let edits = ["hourly", "daily", "weekly"]
        .map(|period| format!("csvctl snapshot schedule set daily --keep-{period} 3 &"));
    sh(
        &lab,
        "n2",
        &format!("{} wait; csvctl snapshot schedule set daily --unset keep-daily", edits.concat()),
    )?;
    let spec = &json(&lab, "n2", "snapshot schedule list")?[0]["spec"];
    let counts = ["keep", "keep_hourly", "keep_daily", "keep_weekly"].map(|count| spec[count].as_u64());
    ensure!(counts == [Some(2), Some(3), None, Some(3)] && spec["vm"] == "a", "the edits have left {spec}");
    wait::until("the schedule's first snapshot", DEADLINE, || {
        let schedules = json(&lab, "n2", "snapshot schedule list")?;
        ensure!(schedules[0]["last_unix_ms"].is_u64(), "{schedules}");
        Ok(Some(()))
    })?;
    sh(&lab, "n1", "csvctl snapshot schedule remove daily; csvctl vm stop a; csvctl vm stop b")?;
    lab.finish()
}

#[test]
fn on_ext4_a_clone_is_a_copy_and_a_snapshot_is_refused() -> anyhow::Result<()> {
    let lab = Lab::start(
        Setup::new("snapext4", &["--size", "256M"])
            .fs("ext4", "the test is about a volume without snapshots"),
    )?;
    sh(&lab, "n2", "head -c 3M /dev/urandom >a")?;
    ensure!(json(&lab, "n2", "clone a b")?["shared"] == false);
    is_everywhere(&lab, "b", &hash(&lab, "n2", "a")?)?;
    refused(&lab, "n2", "csvctl snapshot create one a", "XFS")?;
    lab.finish()
}

/// A transfer to `Far` stops before that volume is full, and can be resumed when there is space.
fn a_transfer_leaves_space(lab: &Lab) -> anyhow::Result<()> {
    let free_mib = "$(df --output=avail -m ../Far | tail -n 1)";
    sh(
        lab,
        "n1",
        &format!(
            "yes | head -c 64M >large; csvctl snapshot create large large; fallocate -l $(({free_mib} - 48))M ../Far/filler"
        ),
    )?;
    refused(lab, "n1", "csvctl snapshot replicate large --to Far", "95 % full")?;
    sh(lab, "n1", "put ../Far/same 1024 256; truncate -s 0 ../Far/filler")?;
    let receive = "csvctl snapshot receive --volume Far";
    sh(lab, "n2", &format!("csvctl snapshot send --resume $({receive} --status) | {receive}"))?;
    ensure!(hash(lab, "n2", "../Far/.snapshots/large/large")? == hash(lab, "n2", "large")?);
    Ok(())
}

/// Replicates to `Far` through an `ssh` stub, which records its input and runs the command on the same node.
fn replication_works_over_ssh(lab: &Lab) -> anyhow::Result<()> {
    const STUB: &str = r#"#!/bin/sh
while [ "$1" != -- ]; do shift || exit 255; done
[ "$2" = backup@site2.invalid ] || { echo "ssh: unknown host $2" >&2; exit 255; }
shift 2
tee "$0.input" | sh -c "$*"
"#;
    let dir = lab.dir().join("stubs");
    std::fs::create_dir(&dir)?;
    std::fs::write(dir.join("ssh"), STUB)?;
    std::fs::set_permissions(dir.join("ssh"), std::fs::Permissions::from_mode(0o755))?;
    let command = |name: &str, host: &str| {
        let dir = dir.display();
        format!(
            "test -x {dir}/ssh && PATH={dir}:$PATH csvctl --json snapshot replicate {name} --to {host}:Far"
        )
    };
    let replicate = |name: &str| -> anyhow::Result<(bool, u64)> {
        let reply: Value = serde_json::from_str(&sh(lab, "n1", &command(name, "backup@site2.invalid"))?)?;
        let path = format!(".snapshots/{name}/remote");
        ensure!(hash(lab, "n2", &format!("../Far/{path}"))? == hash(lab, "n2", &path)?, "{name} differs");
        Ok((reply["sent"] == true, std::fs::metadata(dir.join("ssh.input"))?.len()))
    };
    sh(lab, "n1", "put remote 0 1024; csvctl snapshot create ssh1 remote")?;
    sh(lab, "n1", "put remote 4 1; csvctl snapshot create ssh2 remote")?;
    refused(lab, "n1", &command("ssh1", "other.invalid"), "unknown host other.invalid")?;
    let (full, incremental, repeated) = (replicate("ssh1")?, replicate("ssh2")?, replicate("ssh2")?);
    ensure!(full.0 && full.1 > 4 << 20, "the first transfer: {full:?}");
    ensure!(incremental.0 && incremental.1 < 2 << 20, "the second transfer: {incremental:?}");
    ensure!(repeated == (false, 0), "the repeated transfer: {repeated:?}");
    Ok(())
}

/// A full volume deletes the spare snapshot of the schedule `often`, which continues, and keeps what restores have promised.
fn a_full_volume_is_pruned(lab: &Lab) -> anyhow::Result<()> {
    sh(lab, "n1", "mkdir u; csvctl snapshot create empty u")?;
    for change in ["echo only >u/copy", "put u/bulk 0 512"] {
        sh(lab, "n1", &format!("{change}; csvctl snapshot restore empty"))?;
    }
    wait::until("the early pruning", DEADLINE, || {
        // Deleted files and the credit of a change log become free a moment later.
        let more = "mib=$(($(df --output=avail -m . | tail -n 1) - 14)); : >>filler";
        sh(
            lab,
            "n1",
            &format!("{more}; [ $mib -le 0 ] || fallocate -o $(stat -c %s filler) -l ${{mib}}M filler"),
        )?;
        sh(
            lab,
            "n1",
            "put d/a 0 256; until cmp -s d/a $(ls .snapshots/often-*/d/a | tail -n 1); do sleep 0.2; done",
        )?;
        sh(lab, "n2", "csvctl events | grep 'often-.* deleted early, because Volume1'").map(Some)
    })?;
    sh(lab, "n2", "cmp d/a $(ls .snapshots/often-*/d/a | tail -n 1)")?;
    sh(lab, "n1", "grep -q only .snapshots/undo-*/u/copy; test -s .snapshots/undo-*/u/bulk")?;
    sh(lab, "n1", "test -d .snapshots/both; test -d .snapshots/large; rm filler").map(drop)
}

#[test]
fn a_schedule_replicates_and_goes_on_after_a_total_outage() -> anyhow::Result<()> {
    const PAIR: [&str; 2] = ["n1", "n2"];
    let args = ["--size", "512M", "--nodes", "2", "--witness", "--all-paths", "--disk", "512M:Far"];
    let lab = Lab::up_with("snaprepl", &args)?;
    sh(
        &lab,
        "n1",
        r#"csvctl volume create --name Far --lun "$(grep '^Far = ' /etc/csv/csv.toml | cut -d'"' -f2)""#,
    )?;
    sh(&lab, "n1", "csvctl volume add Far; mkdir d; put d/a 0 1024; sync d .")?;
    PAIR.iter().try_for_each(|node| sh(&lab, node, "csvctl volume wait Far").map(drop))?;
    // The parts of one snapshot are different data, so neither is a base or a replica of the other.
    sh(&lab, "n1", "put same 0 64; put ../Far/same 0 64; csvctl snapshot create both same ../Far/same")?;
    sh(&lab, "n1", "csvctl snapshot create solo same; csvctl snapshot replicate solo --to Far")?;
    ensure!(hash(&lab, "n2", "../Far/.snapshots/solo/same")? == hash(&lab, "n2", "same")?);
    refused(&lab, "n1", "csvctl snapshot replicate both --volume Volume1 --to Far", "another snapshot")?;
    ensure!(
        json(&lab, "n1", "snapshot replicate both --volume Volume1 --to Far --resume-only")?["present"]
            == false
    );

    sh(&lab, "n1", "put ../Far/same 0 1; csvctl snapshot delete solo")?;
    let newer = hash(&lab, "n2", "../Far/same")?;
    refused(&lab, "n1", "exec 3<same; csvctl snapshot restore both", "open")?;
    refused(&lab, "n1", "csvctl snapshot restore solo", "--volume")?;
    ensure!(hash(&lab, "n2", "../Far/same")? == newer, "a refused restore has changed a file");
    sh(&lab, "n1", "csvctl snapshot restore both")?;
    ensure!(hash(&lab, "n2", "../Far/same")? == hash(&lab, "n2", "../Far/.snapshots/both/same")?);
    replication_works_over_ssh(&lab)?;
    a_transfer_leaves_space(&lab)?;

    sh(&lab, "n1", "csvctl snapshot schedule set often d --every 10s --keep 2 --replicate-to Far")?;
    let arrives = || {
        let expected = hash(&lab, "n1", "d/a")?;
        wait::until("the replica to be current", DEADLINE, || {
            let found = hash(&lab, "n2", "\"$(ls ../Far/.snapshots/*/d/a | tail -n 1)\"")?;
            ensure!(found == expected, "{}", json(&lab, "n2", "snapshot schedule list")?);
            Ok(Some(()))
        })
    };
    arrives()?;

    PAIR.iter().try_for_each(|node| lab.lab("crash", &[node]).map(drop))?;
    PAIR.iter().try_for_each(|node| lab.lab("restart", &[node, "--wait-s", "0"]).map(drop))?;
    wait::until("the volume to be back", DEADLINE, || hash(&lab, "n1", "d/a").map(Some))?;
    for kib in [0, 2048] {
        sh(&lab, "n1", &format!("put d/a {kib} 1"))?;
        arrives()?;
    }
    a_full_volume_is_pruned(&lab)?;
    sh(&lab, "n1", "csvctl snapshot schedule remove often")?;
    lab.finish()
}
