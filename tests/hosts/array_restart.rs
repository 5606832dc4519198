//! The array loses power after a node has left. The last REGISTER command decides whether all reservations persist (APTPL), so
//! a node that unregisters without that flag would leave the LUN unprotected after the restart.

use super::manual::COMMAND_LIMIT;
use super::writer::{MOUNT, Writer, await_mode};
use anyhow::{Context as _, ensure};
use csv_tests::guest::net::Network;
use csv_tests::guest::{Rig, Vm};
use csv_tests::wait;
use std::collections::BTreeSet;
use std::time::Duration;

const LIMIT: Duration = Duration::from_secs(180);
/// Expands to one path of the LUN. Unlike the multipath device, it does not queue I/O.
const PATH: &str = "$(ls /dev/disk/by-path/*-iscsi-*-lun-1 | head -n 1)";

pub(crate) fn run(rig: &Rig) -> anyhow::Result<()> {
    let (leaver, members) = rig.nodes.split_last().context("no host")?;
    let file = format!("{MOUNT}/kept");
    let checksum = leaver.sh(&format!("head -c 1M /dev/urandom | tee {file} | cksum; sync {file}"))?;
    let registered = keys(leaver, "--read-keys")?.len();
    leaver.start("csvctl cluster leave", COMMAND_LIMIT)?.ok()?;
    wait::until("the key of the node that left is removed", LIMIT, || {
        Ok((keys(leaver, "--read-keys")?.len() < registered).then_some(()))
    })?;
    members.iter().try_for_each(|host| await_mode(host, "direct").map(drop))?;

    // The members stay disconnected until the check is done, because they would repair a lost reservation.
    for host in members {
        Network::taps(&host.name)[1..].iter().try_for_each(|tap| rig.network.cut(tap))?;
    }
    let state = || anyhow::Ok((keys(leaver, "--read-keys")?, keys(leaver, "--read-reservation")?));
    let before = state()?;
    ensure!(!before.1.is_empty(), "the LUN is not reserved");
    rig.storage.restart(&rig.common)?;
    let after = state()?;
    ensure!(after == before, "the restart changed keys and holder from {before:?} to {after:?}");
    let rewrite = format!("dd if={PATH} of={PATH} bs=4k count=1 iflag=direct oflag=direct conv=notrunc");
    let refusal = leaver.start(&rewrite, LIMIT)?.wait()?.failed("a write by the node that left")?;
    ensure!(
        refusal.contains("Invalid exchange"),
        "the write did not fail with a reservation conflict: {refusal}"
    );

    members.iter().try_for_each(|host| rig.network.plug(&host.name))?;
    for host in members {
        // An idle host can report direct I/O before its paths have recovered.
        host.sh("until [ $(multipath -ll | grep -c 'active ready running') = 2 ]; do sleep 1; done; csvctl volume wait")?;
        await_mode(host, "direct")?;
    }
    for host in members {
        let read = host.sh(&format!("dd if={file} bs=1M iflag=direct | cksum"))?;
        ensure!(read == checksum, "{file} has changed on {}", host.name);
        Writer::start(host)?.finish()?;
    }
    Ok(())
}

/// The keys in the reply to a PERSISTENT RESERVE IN command, which is retried until the path works.
fn keys(host: &Vm, action: &str) -> anyhow::Result<BTreeSet<String>> {
    let script = format!(
        "until sg_persist --no-inquiry --in {action} {PATH} >/tmp/keys; do sleep 1; done; cat /tmp/keys"
    );
    let reply = host.start(&script, LIMIT)?.ok()?;
    let lines = reply.lines().map(|line| line.trim().trim_start_matches("Key="));
    Ok(lines.filter(|line| line.starts_with("0x")).map(str::to_owned).collect())
}
