//! `disk import`. The formats and the sandbox are tested in csv-node-tools, and the API's task in a lab.

use crate::{Cluster, csvctl};
use serde_json::{Value, json};
use std::process::Command;

/// A cluster whose directory holds an empty `a.vmdk` of 1 MiB and one sector.
fn with_image() -> Cluster {
    csv_test_support::unless_privileged();
    csv_test_support::unless_installed("qemu-img");
    let cluster = Cluster::new();
    let mut create = Command::new("qemu-img");
    create.args(["create", "-q", "-f", "vmdk", "a.vmdk", "1049088"]).current_dir(cluster.dir.path());
    assert!(create.status().unwrap().success());
    cluster
}

#[test]
fn an_import_reports_its_progress_and_result_and_replaces_nothing() {
    let cluster = with_image();
    let printed = cluster.ok("--json disk import a.vmdk a.img --format VMDK");
    let lines: Vec<Value> = printed.lines().map(|line| serde_json::from_str(line).unwrap()).collect();
    assert!(lines.contains(&json!({ "step": "converting", "percent": 100 })), "{printed}");
    let target = cluster.dir.path().canonicalize().unwrap().join("a.img");
    let result =
        json!({ "target": target, "target_format": "raw", "source_format": "vmdk", "size_bytes": 1_052_672 });
    assert_eq!((lines.last(), target.metadata().unwrap().len()), (Some(&result), 1_052_672));
    cluster.expect(0, "disk import a.vmdk a.qcow2 --sparse", &["imported and verified", "vmdk to qcow2"]);
    cluster.refuses(1, "disk import a.vmdk a.img", "never replaced");
    cluster.refuses(1, "disk import a.vmdk b.img --format vhdx", "cannot read");
    cluster.refuses(1, "disk import a.vmdk none/b.img", "cannot open the directory");
    cluster.refuses(2, "disk import a.vmdk b.img --format ova", "choose raw, qcow2");
}

#[test]
fn closing_the_output_aborts_the_import() {
    let cluster = with_image();
    let (reader, writer) = std::io::pipe().unwrap();
    drop(reader);
    let output =
        csvctl(cluster.dir.path(), "--json disk import a.vmdk a.img").stdout(writer).output().unwrap();
    assert!(String::from_utf8_lossy(&output.stderr).contains("aborted"), "{output:?}");
    assert!(!["a.img", ".a.img.partial"].iter().any(|name| cluster.dir.path().join(name).exists()));
}

#[test]
fn the_api_accepts_only_files_on_volumes() {
    let (cluster, good) = (Cluster::new(), "/ClusterStorage/V/a");
    for (bad, why) in [
        ("/tmp/a", "not a path below"),
        ("V/a", "not a path below"),
        ("/ClusterStorage/V", "is a volume"),
        ("/ClusterStorage/W/a", "on no volume"),
        ("/ClusterStorage/V/../a", "contains"),
    ] {
        for (source, target) in [(bad, good), (good, bad)] {
            let line = format!("api POST /v1/disk-imports {}", json!({ "source": source, "target": target }));
            cluster.refuses(1, &line, why);
        }
    }
    assert_eq!(cluster.json("task list"), json!([]));
}
