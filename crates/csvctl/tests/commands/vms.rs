use crate::Cluster;
use serde_json::json;

#[test]
fn a_vm_is_created_whole_or_not_at_all() {
    let cluster = Cluster::new();
    for (status, line, why) in [
        (1, "add web", "--disk"),
        (1, "add web --disk ''", "names no file"),
        (1, "add web --disk /a --set disk=/b", "disk is given twice"),
        (1, "add web --disk /a --node n9", "nodes: n1, n2, n3"),
        (1, "add vm --disk /a", "exists already"),
        (2, "add web --disk /a --node n1 --preferred n2", "cannot be used with"),
        (2, "stop vm --save --kill", "cannot be used with"),
        (1, "remove vm", "csvctl vm stop vm"),
        (1, "remove web", "virtual machines: vm"),
    ] {
        cluster.refuses(status, &format!("vm {line}"), why);
    }
    cluster.ok("vm add web --disk /a,bus=scsi --disk b --memory 2G --node n2");
    let (mut shown, b) = (cluster.json("vm show web"), cluster.dir.path().join("b"));
    assert!(shown["properties"].as_object_mut().unwrap().remove("generation_id").is_some());
    assert_eq!(
        shown["properties"],
        json!({ "disk": "/a,bus=scsi", "disk1": b, "hotplug": "true", "memory_mib": "2048", "vhost_net": "true" })
    );
    assert_eq!(shown["placement"]["preferred"], json!(["n2"]));
    cluster.refuses(1, "vm stop web --save", "nothing to save");
    assert_eq!(cluster.json(r#"api POST /v1/vms/web/stop {"how":"save"}"#)["changed"], false);
    assert_eq!(cluster.json("vm remove web")["kept"], json!(["/a,bus=scsi", b]));
    cluster.refuses(1, "group show web", "there is no group");
}

#[test]
fn csvctl_and_the_api_keep_their_own_words_for_the_true_state() {
    let cluster = Cluster::new();
    cluster.node.change(|bed| ["halted", "ended", "silent"].map(|name| bed.machine(name, 2)));
    cluster.ok("resource set ended --set on_guest_shutdown=stay");
    let states = |name| {
        ["vm show ", "api GET /v1/vms/"].map(|get| cluster.json(&format!("{get}{name}"))["state"].take())
    };
    assert_eq!(["halted", "ended"].map(states), [["paused", "paused"], ["off", "stopped"]]);
    cluster.expect(0, "vm list", &["halted n2 paused 1024 MiB 2 paused on request", "; pending: cpus"]);
    assert_eq!(cluster.json("api GET /v1/cluster")["vms"], json!({ "working": 2, "all": 4 }));
    assert_eq!(
        ["ended", "vm"].map(|name| cluster.json(&format!("api POST /v1/vms/{name}/start"))["changed"].take()),
        [true, false]
    );
    cluster.expect(0, "vm show vm", &["QEMU process 4711", "q35, max"]);
    cluster.expect(0, "vm show silent", &["cannot be queried"]);
    cluster.refuses(1, "vm stop silent --save", "it keeps running");
    cluster.ok("vm move vm --to n3 --no-wait");
    cluster.expect(0, "vm list", &["vm n1 moving to n3 1024 MiB 1 60 % sent"]);
    cluster.node.change(|bed| bed.down(2));
    assert_eq!(states("silent"), ["lost", "unknown"]);
}

#[test]
fn a_vm_with_a_neighbour_is_switched_without_its_group() {
    let cluster = Cluster::new();
    cluster.ok("resource add second --group vm --type VirtualMachine");
    assert_eq!(cluster.json("vm start vm")["state"], "online");
    cluster.ok("vm stop vm --no-wait");
    assert_eq!(
        ["group", "resource"].map(|noun| cluster.json(&format!("{noun} show vm"))["want_online"].take()),
        [true, false]
    );
}

#[test]
fn a_repeated_put_keeps_the_failover_count_and_a_late_kill_is_audited() {
    let cluster = Cluster::new();
    cluster.node.change(|bed| {
        bed.tell("vm", &[("vm", csv_api_server::simulated::db::ResourceState::OnlinePending, "")], None);
        bed.db.groups.get_mut("vm").unwrap().failovers.push(bed.now);
    });
    assert_eq!(cluster.json(r#"api PUT /v1/vms/vm?watch=false {"running":true}"#)["changed"], false);
    cluster.expect(0, "group show vm", &["failovers (2 allowed within 6h)"]);
    cluster.ok("vm stop vm --no-wait");
    cluster.ok("vm stop vm --kill --no-wait");
    assert!(cluster.node.events.lock().last().unwrap().contains("kill"));
}

#[test]
fn verbs_ignore_case() {
    let cluster = Cluster::new();
    cluster.ok("vm control vm Status");
    cluster.ok("vm control vm PAUSE");
    let events = cluster.node.events.lock();
    assert!(events.len() == 1 && events[0].ends_with(r#"{"verb":"pause"}"#), "{events:?}");
}
