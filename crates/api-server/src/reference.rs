//! Generates `docs/reference/metrics.md` from what `/metrics` returns, and fails when the committed page is out of date.
//! `CSV_TEST_UPDATE=1` rewrites it.

use crate::alerts::Facts;
use crate::monitor::Rows;
use csv_api_client::model::{DiskStats, GuestInterface, ScheduleSpec, VmStats};
use csv_requests::testbed::{Bed, row};
use csv_tasks::config::schedule::{DEFINITIONS, Definition};
use csv_types::admin::Space;
use std::collections::BTreeMap;
use std::sync::Arc;

/// The metrics of a cluster in which every family has a sample. The expired certificate raises an alert.
fn scrape() -> String {
    let mut bed = Bed::nodes(3);
    bed.volume("A", 1);
    bed.machine("vm", 3);
    let spec =
        ScheduleSpec { every_s: 60, keep: 1, replicate_to: Some("B".into()), ..ScheduleSpec::default() };
    let key = DEFINITIONS.key("hourly").name().to_owned();
    bed.db
        .properties
        .insert(key, serde_json::to_string(&Definition { spec, ..Definition::default() }).unwrap());
    let mut row = row(1, "A");
    row.load.space = Some(Space { size_bytes: 1 << 30, free_bytes: 1 << 29, snapshots: Some(0) });
    let facts = Facts {
        image_alerts: Vec::new(),
        record_alerts: Vec::new(),
        guests: BTreeMap::new(),
        tasks: Default::default(),
        db: Arc::new(bed.db.clone()),
        status: bed.status(),
        view: bed.view(),
        rows: Rows::from([("A".to_owned(), Arc::new(vec![row]))]),
        certificate_ends_unix_ms: Some(0),
        redirected_after_s: 300,
    };
    let backend = serde_json::json!({ "address": "10.0.0.1:80", "state": "up", "check": "", "connections": 0, "total": 0 });
    let balancer =
        serde_json::from_value(serde_json::json!({ "name": "web", "backends": [backend] })).unwrap();
    let card = GuestInterface { received_bytes: Some(0), sent_bytes: Some(0), ..GuestInterface::default() };
    let stats = VmStats { disks: vec![DiskStats::default()], interfaces: vec![card], ..VmStats::default() };
    crate::metrics::page(&facts, &[("vm".to_owned(), Arc::new(stats))].into(), &[balancer], &BTreeMap::new())
}

/// A table row from a family's lines: its help, its type and its samples.
fn table_row(family: &str) -> String {
    let mut lines = family.lines();
    let (name, help) = lines.next().unwrap().split_once(' ').unwrap();
    let (_, kind) = lines.next().unwrap().rsplit_once(' ').unwrap();
    let sample = lines.next().unwrap_or_else(|| panic!("{name} has no sample, so its labels are unknown"));
    let labels = sample.split(['{', ',']).skip(1).filter_map(|pair| Some(pair.split_once('=')?.0));
    let labels: Vec<String> = labels.map(|label| format!("`{label}`")).collect();
    format!("| `{name}` | {kind} | {} | {help} |\n", labels.join(", "))
}

#[test]
fn the_metrics_page_is_current() {
    let mut generated = String::from(
        "<!-- Generated from the code by `make reference`. Do not edit. -->\n\n\
         # Metrics\n\n\
         Every node serves these metrics at `/metrics`. [Monitoring](../monitoring.md#prometheus-and-grafana) shows how\n\
         to scrape them.\n\n\
         | Metric | Type | Labels | Description |\n| --- | --- | --- | --- |\n",
    );
    generated.extend(scrape().split("# HELP ").skip(1).map(table_row));
    let path = concat!(env!("CARGO_MANIFEST_DIR"), "/../../docs/reference/metrics.md");
    if std::env::var_os("CSV_TEST_UPDATE").is_some() {
        std::fs::write(path, &generated).unwrap();
    }
    let committed = std::fs::read_to_string(path).unwrap();
    assert!(committed == generated, "docs/reference/metrics.md is out of date; run `make reference`");
}
