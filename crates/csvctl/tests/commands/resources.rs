use crate::Cluster;
use csv_api_server::simulated::db::{Command, FileHead};
use serde_json::json;

#[test]
fn an_edit_changes_only_what_was_given() {
    let cluster = Cluster::new();
    let options = "--restart-threshold 0 --restart-period 1h --restart-delay 2s --retry-after never --affects-group off \
        --looks-alive 700ms --is-alive 30s --pending-timeout 10m --deadlock-timeout 20m --separate-monitor on";
    cluster.ok("group add g");
    cluster.ok(&format!(
        "resource add r --group g --type IPAddress --set label=x --possible n2,n1 --offline {options}"
    ));
    cluster.ok("resource set r --checkpoint /a --checkpoint /b");
    cluster.shows_options("resource show r", options);
    let head = FileHead {
        path: "/a".into(),
        node: csv_types::NodeId(2),
        mode: 0,
        uid: 0,
        gid: 0,
        bytes: 1,
        modified_unix_ns: 1,
    };
    for name in [FileHead::key("r", 0), FileHead::key("r", 1)] {
        cluster
            .node
            .change(|bed| bed.ok(Command::CheckpointPut { name, value: head.encode(b"x"), owner: None }));
    }
    cluster.expect(
        0,
        "resource show r",
        &["label x set", "owners n2,n1", "wanted offline", "saved by n2), /b (not saved yet)"],
    );
    for (line, why) in [
        ("set r", "nothing to change"),
        ("set r --unset address", "address is not set"),
        ("set r --unset label --set label=y", "one of them"),
        ("set r --set a=1 --set a=2", "twice"),
        ("set s --set a=1", "there is no resource"),
        ("add r --group g --type IPAddress", "exists already"),
        ("add s --group h --type IPAddress", "groups: g, vm"),
        ("type-add T --library /t.so --property a --required a", "twice"),
    ] {
        cluster.refuses(1, &format!("resource {line}"), why);
    }
    cluster.ok("resource set r --unset Label --possible '' --checkpoint '' --looks-alive default");
    cluster.expect(
        0,
        "resource show r",
        &["label - default", "owners any", "settings -", "default (5s)", "is-alive 30s"],
    );
    cluster.expect(1, "resource online r", &["`csvctl group online g` brings both online"]);
}

#[test]
fn secrets_are_neither_shown_nor_audited_and_queries_are_not_audited() {
    let cluster = Cluster::new();
    cluster.expect(
        0,
        "resource set vm --set tsig_secret=XX= --set env=DB_PASSWORD=XX",
        &["the next time vm comes online"],
    );
    let shown = json!({ "tsig_secret": "(secret)", "env": "DB_PASSWORD=(not shown)" });
    assert_eq!(cluster.json("resource show vm")["properties"], shown);
    for line in [
        "vm show vm",
        "db dump",
        "api GET /v1/resources",
        "vm control vm status",
        r#"vm control vm qmp {"a":"XX"}"#,
    ] {
        assert!(!cluster.ok(line).contains("XX"), "{line}");
    }
    let events = cluster.node.events.lock();
    assert_eq!(
        Vec::from_iter(events.iter().map(|event| event.split_once("itself: ").unwrap().1)),
        [
            r#"PUT /v1/resources/vm {"properties":["env","tsig_secret"]}"#,
            r#"POST /v1/resources/vm/control {"verb":"qmp"}"#
        ]
    );
}

#[test]
fn types_are_described_and_manifests_checked() {
    let cluster = Cluster::new();
    cluster.expect(
        0,
        "resource types VirtualMachine",
        &["disk[N]", "16 to 16777216", "true|false", "\npowerdown "],
    );
    let write = |manifest: serde_json::Value| {
        std::fs::write(cluster.dir.path().join("m"), format!("\u{feff}{manifest}\r\n")).unwrap()
    };
    for (manifest, why) in [
        (json!({ "version": 2 }), "version 2"),
        (json!({ "version": 1, "links": [{ "label": "x", "url": "javascript:alert(1)" }] }), "https"),
        (
            json!({ "version": 1, "actions": [{ "label": "x", "verb": "v", "role": "read" }] }),
            "operate or administer",
        ),
        (
            json!({ "version": 1, "sections": [{ "label": "x", "fields": [{ "name": "b", "label": "x" }] }] }),
            "properties: a",
        ),
    ] {
        write(manifest);
        cluster.refuses(1, "resource type-add T --library t.so --required a --console m", why);
    }
    write(json!({ "version": 1, "status": [{ "name": "pid", "label": "Process" }] }));
    cluster.ok("resource type-add VirtualMachine --console m");
    assert_eq!(cluster.json("api GET /v1/resources/vm/status")["output"], json!({ "pid": 4711 }));
    cluster.ok("resource type-remove VirtualMachine");
    assert_eq!(cluster.json("api GET /v1/resources/vm/status")["output"], json!({}));
}
