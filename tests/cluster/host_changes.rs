//! Hosts are cloned, restored on new hardware, and moved to another subnet.

use anyhow::{Result, ensure};
use csv_tests::lab::{Lab, MOUNT};
use csv_tests::membership::{kill_csvd, numbers, start_csvd, wait_state};
use csv_tests::wait;
use serde_json::Value;
use std::time::Duration;

const DEADLINE: Duration = Duration::from_secs(90);

fn node_row(lab: &Lab, node: &str) -> Result<Value> {
    let nodes: Vec<Value> = serde_json::from_str(&lab.ctl("n1", &["node", "list", "--json"])?)?;
    Ok(nodes.into_iter().find(|row| row["name"] == node).unwrap_or_default())
}

fn refusal(lab: &Lab, node: &str) -> Result<String> {
    lab.exec(node, &["csvctl", "cluster", "status"], DEADLINE)?.failed("the status of a clone")
}

fn set_name(lab: &Lab, node: &str, name: &str) -> Result<()> {
    kill_csvd(lab, node)?;
    lab.sh(node, &format!("sed -i 's/^node = .*/node = \"{name}\"/' /etc/csv/csv.toml"))?;
    start_csvd(lab, node)
}

#[test]
fn a_clone_is_refused_and_a_restored_node_is_not() -> Result<()> {
    let lab = Lab::up_with("clone", &["--size", "512M", "--nodes", "4", "--all-paths"])?;
    lab.ctl("n4", &["cluster", "leave"])?;
    lab.lab("stop", &["n3", "n4"])?;
    let dir = lab.dir().display();
    lab.sh("n1", &format!("cd {dir}; rm -r n4/state; cp -a n3/state n4/; cp -a n3/etc/secrets n4/etc/"))?;
    lab.lab("restart", &["n4", "--wait-s", "0"])?;
    ensure!(refusal(&lab, "n4")?.contains("another name (n4)"), "the original need not be running");
    lab.lab("restart", &["n3"])?;
    let original = node_row(&lab, "n3")?;
    set_name(&lab, "n4", "n3")?;
    ensure!(refusal(&lab, "n4")?.contains("n3 is already running"));
    ensure!(node_row(&lab, "n3")? == original, "the clone has disturbed n3");

    // The copy replaces the original, which must not displace it when it is switched on again.
    lab.lab("crash", &["n3"])?;
    set_name(&lab, "n4", "n3")?;
    wait::until("n3 to have the new address", DEADLINE, || {
        Ok((node_row(&lab, "n3")?["addr"] != original["addr"]).then_some(()))
    })?;
    wait_state(&lab, "n1", "n3", "Up")?;
    lab.lab("restart", &["n3", "--wait-s", "0"])?;
    ensure!(refusal(&lab, "n3")?.contains("cluster rejoin"));
    set_name(&lab, "n3", "n5")?;
    lab.ctl("n3", &["cluster", "rejoin", lab.ctl("n1", &["cluster", "token"])?.trim()])?;
    wait_state(&lab, "n1", "n5", "Up")?;
    ensure!(numbers(&lab, "n1")?.len() == 4 && node_row(&lab, "n3")?["state"] == "Up");
    lab.finish()
}

#[test]
fn a_node_whose_interface_is_down_does_not_take_itself_for_a_clone() -> Result<()> {
    let lab = Lab::up_with("ifdown", &["--size", "512M", "--all-paths"])?;
    let starts = || anyhow::Ok(lab.ctl("n3", &["events", "--local"])?.matches("csvd started").count());
    let before = starts()?;
    lab.sh("n3", "ip link set eth0 down")?;
    wait_state(&lab, "n1", "n3", "Down")?;
    std::thread::sleep(Duration::from_secs(5));
    lab.sh("n3", "ip link set eth0 up")?;
    wait_state(&lab, "n1", "n3", "Up")?;
    ensure!(before > 0 && starts()? == before, "csvd has restarted");
    lab.finish()
}

#[test]
fn all_nodes_change_their_addresses_at_once() -> Result<()> {
    let lab = Lab::up_with("subnet", &["--size", "512M", "--all-paths"])?;
    let addrs = ["192.0.2.1", "192.0.2.2", "192.0.2.3"];
    for node in ["n3", "n2", "n1"] {
        lab.ctl(node, &["node", "stop"])?;
    }
    for (node, addr) in lab.nodes().iter().zip(addrs) {
        lab.sh(node, &format!(
            "while pgrep -x csvd; do sleep 0.1; done; ip -4 addr flush dev eth0; ip addr add {addr}/24 dev eth0
             sed -i 's/^addr = .*/addr = \"{addr}\"/' /etc/csv/csv.toml"
        ))?;
        start_csvd(&lab, node)?;
    }
    wait::until("the alert to name the cause", DEADLINE, || {
        Ok(lab.ctl("n2", &["alert", "list"])?.contains("to 192.0.2.2").then_some(()))
    })?;
    let wrong = lab
        .exec("n1", &["csvctl", "cluster", "reconnect", "192.0.2.9"], DEADLINE)?
        .failed("an unused address")?;
    ensure!(wrong.contains("cannot reconnect to 192.0.2.9"), "{wrong}");
    lab.ctl("n1", &[&["cluster", "reconnect"][..], &addrs].concat())?;
    for (node, addr) in lab.nodes().iter().zip(addrs) {
        wait::until(&format!("the new address of {node}"), DEADLINE, || {
            Ok((node_row(&lab, node)?["addr"] == addr).then_some(()))
        })?;
    }
    for node in lab.nodes() {
        wait::until(&format!("{node} to write"), DEADLINE, || {
            lab.sh(node, &format!("timeout 5 touch {MOUNT}/{node}")).map(Some)
        })?;
    }
    lab.finish()
}
