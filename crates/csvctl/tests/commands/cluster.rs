use crate::{Cluster, csvctl, proxy};
use csv_api_server::simulated::db::operation::Stage;
use csv_api_server::simulated::db::{Claim, Command, Operation, OperationChange, VolumeSettings};
use std::os::unix::fs::MetadataExt;

#[test]
fn balancing_reports_each_move() {
    let cluster = Cluster::new();
    cluster.expect(0, "cluster balance --dry-run", &["would be moved", "vm n1 n2 busy", "db in maintenance"]);
    cluster.expect(
        1,
        "cluster balance --no-wait",
        &["1 of 2 groups are being moved", "gone: there is no group"],
    );
    assert_eq!(cluster.json("vm show vm")["moving_to"], "n2");
}

#[test]
fn a_node_and_a_volume_are_shown() {
    let cluster = Cluster::new();
    cluster.expect(0, "node show N1", &["node n1", "volumes V", "groups vm"]);
    cluster.expect(0, "node show n2", &["volumes -", "groups -"]);
    assert_eq!(cluster.json("node show n1")["group_names"][0], "vm");
    cluster.expect(0, "volume show", &["path /ClusterStorage/V", "owner n1", "NODE MODE"]);
    assert_eq!(cluster.json("volume show v")["coordinator"], "n1");
    cluster.refuses(1, "node show n9", "no node");
}

#[test]
fn remove_and_delete_are_the_same() {
    let cluster = Cluster::new();
    for noun in ["group", "resource", "snapshot", "snapshot schedule", "subvolume", "vm", "volume"] {
        assert_eq!(
            cluster.ok(&format!("{noun} remove --help")),
            cluster.ok(&format!("{noun} delete --help"))
        );
    }
}

#[test]
fn each_kind_of_damaged_record_raises_an_alert_and_refuses_changes() {
    let cluster = Cluster::new();
    let kinds = csv_api_server::records::kinds();
    let mut keys = Vec::from_iter(kinds.iter().map(|kind| kind.pattern.replace('*', "a.b")));
    cluster
        .node
        .change(|bed| bed.db.properties.extend(keys.iter().map(|key| (key.clone(), "{secret".into()))));
    let alerts = cluster.json("alert list");
    assert!(!alerts.to_string().contains("{secret"));
    cluster.ok("vm stop vm --no-wait");
    keys.sort();
    for key in &keys {
        let is_its =
            |alert: &serde_json::Value| alert["kind"] == "record-damaged" && alert["subject"] == **key;
        assert!(alerts.as_array().unwrap().iter().any(is_its), "{key}");
        cluster.refuses(1, "vm start vm --no-wait", &format!("csvctl db discard {key}"));
        cluster.ok(&format!("db discard {key}"));
    }
    cluster.ok("network use data 10.0.1.0/24");
    cluster.refuses(1, "db discard network.data", "no damaged record");
    cluster.ok("vm start vm --no-wait");
}

#[test]
fn mistakes_are_refused() {
    let cluster = Cluster::new();
    cluster.ok("network use data 10.0.1.0/24");
    cluster.ok("cluster backup file");
    assert_eq!(cluster.dir.path().join("file").metadata().unwrap().mode() & 0o777, 0o600);
    for (line, why) in [
        ("cluster backup file", "never overwritten"),
        ("cluster evict N2", "exactly that name"),
        ("volume remove v", "exactly that name"),
        ("volume move v N1", "already owns"),
        ("volume map /ClusterStorage/W/a.img", "volumes: V"),
        ("quorum set --vote n2=off --vote n9=off", "no node \"n9\""),
        ("network exclude 10.0.1.0/24", "selected for data"),
        ("network use data 10.0.2.0/24", "10.0.0.0/24, 10.0.1.0/24"),
        ("--token-file file node pause n1", "need --url"),
        ("--url http://node.invalid --token-file file node list", "not an HTTPS URL"),
    ] {
        cluster.refuses(1, line, why);
    }
}

#[test]
fn volume_modes_are_stored_for_the_next_coordinator() {
    let cluster = Cluster::new();
    for (line, all, nodes, maintenance) in [
        ("redirect on --node n2", false, &[2][..], false),
        ("redirect on --node n3", false, &[2, 3], false),
        ("redirect off --node n2", false, &[3], false),
        ("redirect on", true, &[], false),
        ("maintenance on", true, &[], true),
        ("redirect off", false, &[], true),
    ] {
        cluster.ok(&format!("volume {line}"));
        let set = cluster.node.change(|bed| VolumeSettings::of(&bed.db, "V"));
        assert_eq!((set.redirect_all, set.maintenance), (all, maintenance), "{line}");
        assert_eq!(Vec::from_iter(set.redirect_nodes.iter().map(|node| node.0)), nodes, "{line}");
    }
    cluster.expect(0, r#"api PUT /v1/volumes/V/mode {"maintenance":true}"#, &[r#""changed":false"#]);
}

#[test]
fn formatting_takes_the_lock_unless_the_cluster_is_named() {
    let (cluster, lun) =
        (Cluster::new(), tempfile::NamedTempFile::new_in(env!("CARGO_TARGET_TMPDIR")).unwrap());
    lun.as_file().set_len(64 << 20).unwrap();
    let create = format!("volume create --name W --lun {}", lun.path().display());
    cluster.node.change(|bed| {
        let other = Operation {
            id: "other".into(),
            kind: "format".into(),
            title: "Format a LUN, on n2".into(),
            user: "root".into(),
            needs_administrator: true,
            begun_unix_ms: bed.now,
            request: None,
            awaits: None,
            driver: csv_types::NodeId(2),
            turn: 0,
            stage: Stage { claims: vec![Claim::activity("formatting")], ..Stage::default() },
            is_cancelled: false,
            ending: None,
            is_routine: false,
        };
        bed.ok(Command::Operation(Box::new(OperationChange::Begin(other))))
    });
    // The first attempt meets the lock. The second gets another error, which ends the wait.
    let mut attempts = 0;
    let dir = proxy::start(&cluster, move |request| {
        attempts += u32::from(request.starts_with("POST /v1/volumes/W/format "));
        if attempts > 1 { proxy::NOTHING } else { request }.to_owned()
    });
    let forced = csvctl(dir.path(), &format!("{create} --force")).output().unwrap();
    assert!(String::from_utf8_lossy(&forced.stderr).contains("there is no task none"), "{forced:?}");
    cluster.expect(0, "task list", &["Format a LUN, on n2"]);
    cluster.refuses(2, &format!("{create} --fs btrfs"), "choose ext4 or xfs");
    std::fs::remove_file(cluster.dir.path().join("csv.toml")).unwrap();
    cluster.refuses(1, &create, "--cluster-id");
    let create = format!("{create} --cluster-id 6f1d6c38-6f0e-4b8a-9f0e-2f7b3c1d2e3f");
    cluster.expect(0, &create, &["ext4, 63 MiB", "`csvctl volume add W`"]);
    cluster.refuses(1, &create, "volume add");
}

#[test]
fn a_volume_is_added_under_the_name_in_its_label() {
    let (cluster, lun) =
        (Cluster::new(), tempfile::NamedTempFile::new_in(env!("CARGO_TARGET_TMPDIR")).unwrap());
    lun.as_file().set_len(64 << 20).unwrap();
    let lun = lun.path().display();
    cluster
        .ok(&format!("volume create --name W --lun {lun} --cluster-id 6f1d6c38-6f0e-4b8a-9f0e-2f7b3c1d2e3f"));
    cluster.ok(&format!("volume add w --lun {lun}"));
    cluster.refuses(1, &format!("volume add x --lun {lun}"), "not simulated");
}

#[test]
fn a_format_checks_its_names_before_it_starts() {
    let cluster = Cluster::new();
    for (name, node, why) in
        [("a%23b", "n1", "SMB export"), ("W", "n2", "chosen on n2"), ("W", "N1", "absolute")]
    {
        let line = format!(r#"api POST /v1/volumes/{name}/format {{"lun":"x","lun_node":"{node}"}}"#);
        cluster.refuses(1, &line, why);
    }
}

#[test]
fn a_port_that_is_in_use_is_refused() {
    let cluster = Cluster::new();
    cluster.node.change(|bed| bed.volume("W", 1));
    for (line, why) in [
        ("web enable --port 7440", "that is cluster_port"),
        ("web enable --port 7460", "that is control_port of volume W"),
        ("cluster settings smb_port 7460", "that is control_port of volume W"),
        ("cluster settings smb_port 7430", "smb_port of volume W cannot be 7440"),
    ] {
        cluster.refuses(1, line, why);
    }
    cluster.ok("cluster settings smb_port 7443");
    cluster.refuses(1, "web enable", "cannot be 7443: that is smb_port");
}

#[test]
fn web_settings_that_cannot_work_are_refused() {
    let cluster = Cluster::new();
    for name in ["https://cluster.example.org", "a.example.org,b.example.org", "cluster:7443"] {
        cluster.refuses(1, &format!("web enable --name {name}"), "not a DNS name");
    }
    let oidc = r#"{"oidc":{"issuer":"https://idp.invalid","client_id":"~","client_secret":"s"}}"#;
    cluster.refuses(1, &format!("api PUT /v1/web {oidc}"), "needs a client_id");
    cluster.ok(r#"api PUT /v1/web {"names":["*.example.org","cluster","192.0.2.1"]}"#);
}
