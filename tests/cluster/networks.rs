//! Nodes with two networks: data goes by the one that was chosen, one may fail without anybody noticing, and a node may
//! get another address.

use anyhow::{Context as _, ensure};
use csv_tests::fio::Fio;
use csv_tests::lab::{Lab, MOUNT};
use csv_tests::membership::{kill_csvd, start_csvd, wait_state};
use csv_tests::node_agent::NodeAgent;
use csv_tests::ops::{How, Op, Reply};
use csv_tests::wait;
use serde_json::Value;
use std::time::{Duration, Instant};

const DEADLINE: Duration = Duration::from_secs(60);
/// The lab's second network; the first is another one in each lab.
const SECOND: &str = "172.31.2.0/24";
/// Longer than it takes until a node that is not heard is given up.
const LONG_ENOUGH: Duration = Duration::from_secs(10);
const PAYLOAD_MIB: u64 = 8;

/// Where `from` sends its data for `to`.
fn way(lab: &Lab, from: &str, to: &str) -> anyhow::Result<Option<String>> {
    let networks: Vec<Value> = serde_json::from_str(&lab.ctl(from, &["network", "list", "--json"])?)?;
    let members = networks.iter().filter_map(|network| network["nodes"].as_array()).flatten();
    let used = members.filter(|member| member["node"] == to && member["in_use"] == true);
    Ok(used.filter_map(|member| Some(member["addr"].as_str()?.to_owned())).next())
}

fn wait_way(lab: &Lab, from: &str, to: &str, second: bool) -> anyhow::Result<()> {
    let began = Instant::now();
    wait::until(&format!("the way from {from} to {to}, by the second network: {second}"), DEADLINE, || {
        let used = way(lab, from, to)?;
        Ok(used.is_some_and(|addr| addr.starts_with("172.31.") == second).then_some(()))
    })?;
    println!("{from} takes the other way to {to} after {:.1} s", began.elapsed().as_secs_f64());
    Ok(())
}

/// Bytes that a node has sent by one of its networks.
fn sent(lab: &Lab, node: &str, interface: &str) -> anyhow::Result<u64> {
    // The node's own /sys would show the host's.
    let text = lab.sh(node, "cat /proc/net/dev")?;
    let line = text.lines().find_map(|line| line.trim().strip_prefix(&format!("{interface}:")));
    let sent = line.and_then(|line| line.split_whitespace().nth(8)).context("no such interface")?;
    Ok(sent.parse()?)
}

/// n3 has no path to the LUN: all that it writes goes to the coordinator n2.
fn data_goes_where_it_is_to(lab: &Lab) -> anyhow::Result<()> {
    wait_way(lab, "n3", "n2", false)?;
    lab.ctl("n1", &["network", "use", "data", SECOND])?;
    wait_way(lab, "n3", "n2", true)?;
    lab.wait_mode("n3", "block-redirected")?;
    let write = |name: &str| -> anyhow::Result<[u64; 2]> {
        let before = [sent(lab, "n3", "eth0")?, sent(lab, "n3", "eth1")?];
        lab.sh(
            "n3",
            &format!("dd if=/dev/urandom of={MOUNT}/{name} bs=1M count={PAYLOAD_MIB} conv=fsync 2>/dev/null"),
        )?;
        Ok([sent(lab, "n3", "eth0")? - before[0], sent(lab, "n3", "eth1")? - before[1]])
    };
    // csvd lists the new address before it has passed it to csvfs.
    wait::until("csvfs of n3 to use the second network", DEADLINE, || {
        Ok((write("probe")?[1] > PAYLOAD_MIB << 20).then_some(()))
    })?;
    let [first, second] = write("big")?;
    ensure!(
        second > PAYLOAD_MIB << 20 && first < 1 << 20,
        "by the first network {first} bytes, by the second {second}"
    );
    Ok(())
}

/// Each network fails in turn under load: nobody is given up, and nobody sees an error.
fn networks_fail(lab: &Lab) -> anyhow::Result<()> {
    let fios = ["n1", "n3"].map(|node| Fio::start(lab, node, "networks"));
    lab.lab("partition", &["n3", "--network", "2"])?;
    wait_way(lab, "n3", "n2", false)?;
    lab.lab("heal", &[])?;
    wait_way(lab, "n3", "n2", true)?;
    // That by which the cluster knows the nodes.
    for node in ["n3", "n1"] {
        lab.lab("partition", &[node, "--network", "1"])?;
        std::thread::sleep(LONG_ENOUGH);
        lab.sh(node, &format!("echo {node} > {MOUNT}/{node}; sync {MOUNT}/{node}"))?;
        lab.lab("heal", &[])?;
    }
    for fio in fios {
        fio?.stop(DEADLINE)?;
    }
    let events = lab.ctl("n2", &["events"])?;
    // csvfs learns of the second network while it starts smbd for the first one.
    for word in
        ["given up", "declared down", "aborted", "released its access", "isolated", "fenced", "no SMB export"]
    {
        ensure!(!events.contains(word), "the events say {word:?}:\n{events}");
    }
    Ok(())
}

/// csvd and csvfs of n1 are updated while it has lost the address by which the cluster knows it. Its open files stay.
fn a_restart_without_the_first_address(lab: &Lab) -> anyhow::Result<()> {
    let first = lab.sh("n1", "ip -o -4 addr show dev eth0 | awk '{print $4; exit}'")?;
    let mut program = NodeAgent::start(lab, "n1", MOUNT)?;
    let how = How { create: true, ..How::default() };
    program.expect(&Op::Open { slot: 0, name: "open".into(), how }, &Reply::Done)?;
    lab.sh("n1", &format!("ip addr del {} dev eth0", first.trim()))?;
    kill_csvd(lab, "n1")?;
    start_csvd(lab, "n1")?;
    wait::until("a new csvfs", DEADLINE, || lab.ctl("n1", &["volume", "renew"]).map(Some))?;
    ensure!(lab.owner("n2")? == "n2", "the volume has left n2:\n{}", lab.ctl("n2", &["events"])?);
    program.expect(&Op::Write { slot: 0, offset: 0, len: 4096, seed: 1 }, &Reply::Count { count: 4096 })?;
    program.expect(&Op::Sync { slot: 0 }, &Reply::Done)?;
    lab.sh("n1", &format!("ip addr add {} dev eth0", first.trim()))?;
    program.stop()
}

/// The file of n1 names another address: the cluster knows it by that from then on.
fn an_address_changes(lab: &Lab) -> anyhow::Result<()> {
    let old = lab.sh("n1", "ip -o -4 addr show dev eth0 | awk '{print $4; exit}'")?;
    let (old, prefix) = old.trim().split_once('/').context("no address")?;
    let (network, _) = old.rsplit_once('.').context("no IPv4 address")?;
    let new = format!("{network}.101");
    kill_csvd(lab, "n1")?;
    lab.sh(
        "n1",
        &format!(
            "ip addr add {new}/{prefix} dev eth0; ip addr del {old}/{prefix} dev eth0; ip addr add {new}/{prefix} dev eth0 || true
             sed -i 's/{old}/{new}/' /etc/csv/csv.toml"
        ),
    )?;
    start_csvd(lab, "n1")?;
    wait::until("the new address", DEADLINE, || {
        let nodes: Vec<Value> = serde_json::from_str(&lab.ctl("n2", &["node", "list", "--json"])?)?;
        Ok(nodes.iter().any(|node| node["addr"] == new.as_str()).then_some(()))
    })?;
    wait_state(lab, "n2", "n1", "Up")?;
    lab.wait_mode("n1", "direct")?;
    // The others reach its coordinator.
    lab.move_volume("n1")?;
    lab.sh("n3", &format!("echo moved > {MOUNT}/moved; sync {MOUNT}/moved"))?;
    ensure!(lab.sh("n1", &format!("cat {MOUNT}/moved"))? == "moved\n");
    Ok(())
}

#[test]
fn two_networks() -> anyhow::Result<()> {
    let lab = Lab::up_with("networks", &["--size", "512M", "--networks", "2"])?;
    data_goes_where_it_is_to(&lab)?;
    networks_fail(&lab)?;
    a_restart_without_the_first_address(&lab)?;
    an_address_changes(&lab)?;
    lab.finish()
}
