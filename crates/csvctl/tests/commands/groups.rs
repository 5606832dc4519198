use crate::{Cluster, csvctl, proxy};
use csv_api_server::simulated::db::{Command, GroupState, ResourceState};
use serde_json::json;

#[test]
fn policies_are_shown_as_given_and_can_be_cleared() {
    let cluster = Cluster::new();
    let options = "--preferred n2,n1 --persistent off --priority high --start-after vm --failover-threshold 4 \
        --failover-period 2h --failback 22:00-04:05 --anti-affinity dc:hard,web --move-kind quick";
    cluster.ok(&format!("group add g {options}"));
    cluster.ok("group maintenance g on");
    cluster.shows_options("group show g", options);
    cluster.expect(0, "group list", &["g offline, maintenance - n2,n1 high"]);
    cluster.ok("group set g --preferred '' --start-after '' --failover-threshold default");
    cluster.expect(
        0,
        "group show g",
        &["preferred -", "start-after -", "default (2)", "priority high", "resource add R --group g"],
    );
    cluster.ok(r#"api PUT /v1/groups/g {"priority":"Low","failover_period_ms":"1.5h","failback":"At-Once"}"#);
    cluster.shows_options("group show g", "--priority low --failover-period 1h30m --failback at-once");
}

#[test]
fn bad_requests_change_nothing() {
    let cluster = Cluster::new();
    cluster.ok("group add g");
    for (status, line, why) in [
        (2, "set g --priority 10001", "no-auto-start or 0 to 10000"),
        (2, "set g --failback 25:00-01:00", "22:00-04:00"),
        (2, "set g --failback 01:00-01:00", "at-once"),
        (2, "set g --failover-period 6", "unit"),
        (2, "set g --anti-affinity web:hot", "hard"),
        (2, "set g --preferred n1,,n2", "comma"),
        (2, "move g --live --quick", "cannot be used with"),
        (1, "set g --preferred n7", "nodes: n1, n2, n3"),
        (1, "set g", "nothing to change"),
        (1, "set h --priority low", "groups: g, vm"),
        (1, "add g --priority low", "exists already"),
        (1, "remove h", "there is no group"),
        (1, "move g --to n2", "csvctl group online g"),
        (1, "move vm --to n1", "already on n1"),
    ] {
        cluster.refuses(status, &format!("group {line}"), why);
    }
    assert_eq!(cluster.json(r#"api POST /v1/groups/vm/move {"to":"n1"}"#)["changed"], false);
}

#[test]
fn a_move_takes_the_best_other_node() {
    let cluster = Cluster::new();
    cluster.ok("node pause n2");
    cluster.ok("node pause n3");
    cluster.refuses(1, "group move vm", "n3 is paused");
    cluster.ok("node resume n3");
    cluster.ok("group move vm --no-wait");
    cluster.expect(0, "group list", &["vm moving n1", "to n3 (live): requested by root"]);
    assert_eq!(
        (&cluster.json("group show vm")["moving_to"], cluster.json("task list")),
        (&json!("n3"), json!([]))
    );
    cluster.node.change(|bed| bed.down(1));
    cluster.expect(0, "group list", &["n1 was lost"]);
}

#[test]
fn a_lost_task_is_resumed_without_repeating_the_order() {
    let cluster = Cluster::new();
    cluster.ok("group add g");
    let (node, mut is_resumed) = (cluster.node.clone(), false);
    let dir = proxy::start(&cluster, move |request| {
        if request.starts_with("POST /v1/tasks ") {
            node.change(|bed| (bed.assign("g", 2), bed.tell_online("g")));
            is_resumed = true;
        }
        if request.starts_with("GET /v1/tasks/") && !is_resumed { proxy::NOTHING } else { request }.to_owned()
    });
    let output = csvctl(dir.path(), "group online g").output().unwrap();
    assert_eq!(output.stdout, b"group g is online on n2\n", "{output:?}");
    assert_eq!(cluster.node.events.lock().iter().filter(|event| event.contains("POST")).count(), 1);
}

#[test]
fn show_explains_a_failed_group() {
    let cluster = Cluster::new();
    let resources =
        [("a", ""), ("b", ""), ("c", ""), ("x", "([a] and [b]) or [c]"), ("y", "[x] and [a]"), ("z", "x")];
    cluster.node.change(|bed| bed.group("g", &resources.map(|(name, depends)| (name, "T", depends))));
    cluster.ok("group set g --preferred n2,n1");
    cluster.node.change(|bed| {
        bed.want("g");
        bed.assign("g", 1);
        bed.tell(
            "g",
            &[("a", ResourceState::Failed, "reserved")],
            Some(GroupState::Failed { reason: "a failed".into() }),
        );
        bed.by_owner("g", |name, generation, _| Command::GroupGiveUp {
            name,
            generation,
            reason: "no other".into(),
        });
        bed.tell("vm", &[], Some(GroupState::Partial { reason: "x".into() }));
    });
    let words = [
        "a failed; failover stopped: no other",
        "reserved",
        "failures since",
        "most preferred owner (n2)",
        "n3 yes",
    ];
    let text = cluster.expect(0, "group show g", &words);
    let lines = text
        .lines()
        .skip_while(|line| *line != "dependencies")
        .skip(1)
        .map_while(|line| line.strip_prefix("  "));
    let tree = Vec::from_iter(lines.map(|line| line.split(" (T)").next().unwrap())).join("\n");
    assert_eq!(
        tree,
        "y\n├─ x\n│  └─ one of\n│     ├─ all of\n│     │  ├─ a\n│     │  └─ b\n│     └─ c\n└─ a\nz\n└─ x"
    );
    assert_eq!(cluster.json("group show g")["failures"][0]["node"], "n1");
    assert_eq!(cluster.json("resource show x")["dependents"], json!(["y", "z"]));
    assert_eq!(cluster.json("group show vm")["state"], "partial");
}
