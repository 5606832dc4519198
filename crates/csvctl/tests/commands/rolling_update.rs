//! `cluster rolling-update`. The simulated cluster moves nothing, so only n2 and n3, which own nothing, can be updated.

use crate::{Cluster, csvctl, proxy};
use csv_api_server::simulated::db::{AdminState, Command};
use csv_types::NodeId;
use serde_json::{Value, json};

/// Appends both forms of the node's name to the file `log`, and prints a line that is not JSON.
const LOG: &str = "sh -c echo~{node}=$CSV_NODE|tee~-a~log";

fn log(cluster: &Cluster) -> String {
    std::fs::read_to_string(cluster.dir.path().join("log")).unwrap_or_default()
}

fn is_active(cluster: &Cluster, node: u32) -> bool {
    cluster.node.change(|bed| bed.db.nodes[&NodeId(node)].admin == AdminState::Active)
}

#[test]
fn nodes_are_updated_in_order_and_a_paused_one_stays_paused() {
    let cluster = Cluster::new();
    cluster.ok("node pause n2");
    let report = cluster.json(&format!("cluster rolling-update --nodes n3,N2 -- {LOG}"));
    assert_eq!(log(&cluster), "n3=n3\nn2=n2\n");
    assert_eq!((is_active(&cluster, 2), is_active(&cluster, 3)), (false, true));
    let command = ["sh", "-c", "echo n2=$CSV_NODE|tee -a log"];
    let paused = json!({ "node": "n2", "updated": true, "stays_paused": true, "command": command });
    assert_eq!((&report["nodes"][1], &report["failure"]), (&paused, &Value::Null));
}

#[test]
fn a_failing_command_stops_the_update() {
    let cluster = Cluster::new();
    let words = ["stopped at n2", "exit status: 1", "csvctl node resume n2", "--nodes n2,n3"];
    let printed =
        cluster.expect(1, "--json cluster rolling-update --nodes n2,n3 -- test {node} = n3", &words);
    let report: Value = serde_json::from_str(&printed).unwrap();
    assert_eq!([&report["failure"]["node"], &report["failure"]["step"]], ["n2", "run"]);
    assert_eq!(report["nodes"][1]["updated"], false);
    assert_eq!((is_active(&cluster, 2), is_active(&cluster, 3)), (false, true));
}

#[test]
fn a_node_that_does_not_restart_stays_paused() {
    let cluster = Cluster::new();
    let line = format!("cluster rolling-update --nodes n2,n3 --wait-for-restart --timeout 2s -- {LOG}");
    cluster.expect(1, &line, &["n2 has not restarted", "the command succeeded", "`--nodes n3`"]);
    assert_eq!((log(&cluster).as_str(), is_active(&cluster, 2)), ("n2=n2\n", false));
}

#[test]
fn the_update_outlasts_an_outage_of_the_api_and_sees_the_restart() {
    let cluster = Cluster::new();
    let (node, log, mut requests) = (cluster.node.clone(), cluster.dir.path().join("log"), 0);
    let line = format!("cluster rolling-update --nodes n2 --wait-for-restart -- touch {}", log.display());
    let dir = proxy::start(&cluster, move |request| {
        requests += u32::from(log.exists());
        if requests == 2 {
            node.change(|bed| bed.ok(Command::NodeUp { node: NodeId(2), incarnation: 2 }));
        }
        if (1..=2).contains(&requests) { proxy::NOTHING } else { request }.to_owned()
    });
    let output = csvctl(dir.path(), &line).output().unwrap();
    assert!(output.status.success() && is_active(&cluster, 2), "{output:?}");
    assert!(String::from_utf8_lossy(&output.stderr).contains("has no {node}"), "{output:?}");
}

#[test]
fn a_dry_run_and_a_refusal_change_nothing() {
    let cluster = Cluster::new();
    let refuses = |status, options: &str, why| {
        cluster.refuses(status, &format!("cluster rolling-update {options} -- {LOG}"), why);
    };
    refuses(0, "--dry-run --nodes n3", "n3 no - sh -c echo n3=");
    refuses(1, "--nodes n9", "there is no node \"n9\"");
    refuses(1, "--nodes ''", "--nodes is empty");
    refuses(1, "--timeout 2s", "cannot be moved to another node");
    cluster.refuses(2, "cluster rolling-update", "<COMMAND>");
    cluster.node.change(|bed| bed.down(3));
    refuses(1, "--timeout 1s", "n3 is not up");
    refuses(1, "--timeout 1s --nodes n2", "would lose quorum without n2");
    assert_eq!(log(&cluster), "");
}
