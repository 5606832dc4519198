//! Renamed volumes and subvolumes, with default settings. `subvolume-quotas.sh` tests the size limits.

use anyhow::ensure;
use csv_tests::groups::Groups;
use csv_tests::lab::Lab;
use csv_tests::wait;
use std::time::Duration;

const DEADLINE: Duration = Duration::from_secs(120);
const VM: &str = "--memory 32 --set accelerator=tcg --set offline_action=kill";

/// Runs a script in `/ClusterStorage`. `refused WORDS COMMAND...` expects a failure with these words.
fn sh(lab: &Lab, node: &str, script: &str) -> anyhow::Result<String> {
    let refused = r#"refused() { words=$1; shift; if said=$("$@" 2>&1); then exit 1; fi; echo "$said" | grep -F "$words"; }"#;
    lab.sh(node, &format!("cd /ClusterStorage; {refused}; set -ex; {script}"))
}

fn eventually(lab: &Lab, node: &str, script: &str) -> anyhow::Result<()> {
    wait::until(script, DEADLINE, || sh(lab, node, script).map(|_| Some(())))
}

/// fio reopens its file for each pass, so it works in the volume.
fn start_fio(lab: &Lab, node: &str) -> anyhow::Result<String> {
    let job = "--size=2m --rw=randwrite --direct=1 --rate_iops=200 --verify=crc32c --verify_backlog=64 --verify_state_save=0";
    let fio = format!(
        "fio --name=a --filename={node} {job} --time_based --runtime=900 --thread >/run/csv/fio 2>&1 </dev/null"
    );
    sh(
        lab,
        node,
        &format!("cd Volume1; head -c 2M /dev/zero >{node}; setsid {fio} & echo $! >/run/csv/fio.pid"),
    )
}

fn wait_for_writes(lab: &Lab, node: &str) -> anyhow::Result<()> {
    let writes = || lab.state(node).map(|row| row.io.direct_writes + row.io.block_writes);
    let before = writes()?;
    wait::until("fio to write", DEADLINE, || Ok((writes()? > before + 200).then_some(())))
}

#[test]
fn a_volume_is_renamed_under_a_vm_and_fio_while_a_node_is_down() -> anyhow::Result<()> {
    let lab = Lab::up_with("rename", &["--size", "512M"])?;
    let guest = || sh(&lab, "n2", "pidof qemu-system-x86_64");
    sh(
        &lab,
        "n2",
        &format!(
            "head -c 1M /dev/urandom >Volume1/a; csvctl vm add a --disk $PWD/Volume1/a {VM} --node n2 --start; csvctl vm snapshot a old
             qemu-img create -f qcow2 -F raw -b $PWD/Volume1/a -u Volume1/b.qcow2 1M; csvctl vm add b --disk $PWD/Volume1/b.qcow2"
        ),
    )?;
    let (writers, before) = (["n2", "n3"], guest()?);
    writers.iter().try_for_each(|node| start_fio(&lab, node).and_then(|_| wait_for_writes(&lab, node)))?;
    lab.lab("crash", &["n1"])?;
    eventually(&lab, "n2", "csvctl volume rename volume1 IT")?;
    sh(
        &lab,
        "n2",
        "cmp IT/a Volume1/a; csvctl volume list | grep -F 'IT (Volume1)'; csvctl volume map IT/a",
    )?;
    writers.iter().try_for_each(|node| wait_for_writes(&lab, node))?;
    let disk = || anyhow::Ok(Groups::of(&lab, "n2").resource("a")?.properties["disk"].clone());
    ensure!(guest()? == before && disk()?.starts_with("/ClusterStorage/IT/a"), "{}", disk()?);

    lab.lab("restart", &["n1"])?;
    sh(&lab, "n1", "csvctl volume wait IT; cmp IT/a Volume1/a")?;
    eventually(&lab, "n1", "csvctl vm move a --to n1")?;
    sh(
        &lab,
        "n1",
        "refused 'a is running' csvctl volume drop-old-paths IT; csvctl vm stop a
         refused 'b needs one for /ClusterStorage/Volume1/a' csvctl volume drop-old-paths IT; csvctl vm remove b
         csvctl volume drop-old-paths IT",
    )?;
    lab.nodes()
        .iter()
        .try_for_each(|node| eventually(&lab, node, r#"[ "$(ls)" = IT ]; [ ! -L IT ]; mountpoint IT"#))?;
    writers.iter().try_for_each(|node| wait_for_writes(&lab, node))?;
    sh(&lab, "n2", "csvctl volume move IT n1; csvctl volume renew IT")?;
    writers.iter().try_for_each(|node| wait_for_writes(&lab, node))?;
    sh(
        &lab,
        "n1",
        "refused 'held open' csvctl api DELETE '/v1/volumes/IT/files?path=n3'; csvctl vm restore a old; csvctl vm start a",
    )?;
    ensure!(disk()?.starts_with("/ClusterStorage/IT/a"), "the restore has set {}", disk()?);
    for node in writers {
        sh(&lab, node, "kill -INT $(cat /run/csv/fio.pid)")?;
        eventually(
            &lab,
            node,
            "cat /run/csv/fio; grep 'err= 0' /run/csv/fio; ! grep 'verify:' /run/csv/fio",
        )?;
    }
    sh(&lab, "n1", "csvctl vm stop a")?;
    lab.finish()
}

#[test]
fn a_subvolume_of_a_renamed_volume_survives_a_total_outage_of_two_nodes() -> anyhow::Result<()> {
    let lab = Lab::up_with("subvol", &["--size", "512M", "--nodes", "2", "--witness", "--all-paths"])?;
    sh(&lab, "n2", "mkdir Sales; truncate --size 1M Sales/a")?;
    let script = format!(
        r#"csvctl subvolume create Sales; csvctl volume rename Volume1 IT; csvctl volume drop-old-paths IT
        refused 'already exists' csvctl subvolume create Sales; refused 'former name' csvctl subvolume create volume1
        head -c 1M /dev/urandom >IT/iso; cp IT/iso IT/moved; mv IT/moved Sales; csvctl clone IT/iso Sales/a
        upload=$(csvctl api POST /v1/volumes/IT/uploads '{{"path": "Sales/uploaded", "size_bytes": 1048576}}' | jq -r .id)
        curl --fail-with-body -sS --unix-socket /run/csv/api.http -T IT/iso "http://csvd/v1/volumes/IT/uploads/$upload?offset_bytes=0"
        csvctl vm add a --disk $PWD/Sales/a {VM} --node n2; csvctl vm snapshot a one; echo changed >Sales/a; csvctl vm restore a one
        refused 'VM a' csvctl api DELETE '/v1/volumes/IT/files?path=Sales/a'; refused 'not empty' csvctl subvolume remove Sales
        sync Sales/* IT/iso Sales IT; csvctl vm start a"#
    );
    sh(&lab, "n1", &script)?;
    ensure!(Groups::of(&lab, "n1").owner("a")? == "n1", "the VM runs with a local file of n2");
    sh(
        &lab,
        "n2",
        r#"csvctl volume wait IT Volume1; words='the link from /ClusterStorage/Sales'
        refused "$words" csvctl volume wait sales --timeout-s 5; refused "$words" csvctl volume wait --timeout-s 5
        refused "$words" csvctl api PUT /v1/volumes/IT/disks/Sales%2Fnew '{"size_mib": 64}'; [ ! -e Sales/new ]"#,
    )?;
    lab.nodes().iter().try_for_each(|node| lab.lab("crash", &[node]).map(drop))?;
    lab.nodes().iter().try_for_each(|node| lab.lab("restart", &[node, "--wait-s", "0"]).map(drop))?;
    wait::until("the VM to run again", DEADLINE, || {
        Ok(lab.nodes().iter().find_map(|node| sh(&lab, node, "pidof qemu-system-x86_64").ok()))
    })?;
    for node in lab.nodes() {
        sh(
            &lab,
            node,
            "csvctl volume wait Sales; [ ! -e Volume1 ]; for file in a moved uploaded; do cmp IT/iso Sales/$file; done",
        )?;
    }
    sh(&lab, "n2", "csvctl vm stop a; rm Sales")?;
    eventually(&lab, "n2", "cmp IT/iso Sales/moved")?;
    sh(
        &lab,
        "n2",
        r#"csvctl subvolume list | grep Sales; rm Sales/*; csvctl subvolume remove sales; [ "$(ls)" = IT ]"#,
    )?;
    lab.finish()
}
