use crate::Cluster;
use csv_api::simulated::db::Command;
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
fn formatting_takes_the_lock_unless_the_cluster_is_named() {
    let (cluster, lun) =
        (Cluster::new(), tempfile::NamedTempFile::new_in(env!("CARGO_TARGET_TMPDIR")).unwrap());
    lun.as_file().set_len(64 << 20).unwrap();
    let create = format!("volume create --name W --lun {}", lun.path().display());
    cluster.node.change(|bed| {
        bed.ok(Command::Property { key: "formatting.n2".into(), value: Some(bed.now.to_string()) })
    });
    cluster.expect(1, &format!("{create} --force"), &["n2 is formatting a LUN"]);
    cluster.refuses(2, &format!("{create} --fs btrfs"), "choose ext4 or xfs");
    std::fs::remove_file(cluster.dir.path().join("csv.toml")).unwrap();
    cluster.refuses(1, &create, "--cluster-id");
    let create = format!("{create} --cluster-id 6f1d6c38-6f0e-4b8a-9f0e-2f7b3c1d2e3f");
    cluster.expect(0, &create, &["ext4, 63 MiB", "`csvctl volume add W`"]);
    cluster.refuses(1, &create, "volume add");
}
