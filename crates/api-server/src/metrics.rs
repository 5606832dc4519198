//! `/metrics`, in the text format of Prometheus. Each node tells the state of the whole cluster, and its own I/O.

mod vms;

use crate::alerts::Facts;
use crate::monitor::space;
use csv_api_client::model::{BackendState, Balancer, BalancerBackend};
use csv_api_client::text::word;
use csv_cluster::db::{EventKind, ResourceState, VolumeState};
use csv_tasks::config::schedule::Plan;
use csv_types::admin::{self, LATENCY_BOUNDS_US, Latencies};
use std::collections::BTreeMap;
use std::fmt::{Display, Write as _};

/// By the name of the VM.
type Counters = BTreeMap<String, std::sync::Arc<csv_api_client::model::VmStats>>;

/// Counters of events: name, kind, help.
const COUNTED: [(&str, EventKind, &str); 4] = [
    ("node_failures_total", EventKind::NodeDown, "Nodes that the cluster declared down."),
    (
        "volume_owner_changes_total",
        EventKind::VolumeOnline,
        "Times that a volume came online on a coordinator, by failover or by a move.",
    ),
    ("fences_total", EventKind::Fenced, "Nodes that were fenced from a LUN."),
    ("resource_failures_total", EventKind::ResourceFailed, "Resource failures."),
];

#[derive(Debug, Default)]
struct Page {
    text: String,
    family: &'static str,
}

impl Page {
    /// Begins a family. Its name tells its type.
    fn family(&mut self, name: &'static str, help: &str) -> &mut Page {
        let kind = match name {
            _ if name.ends_with("_total") => "counter",
            _ if name.ends_with("_duration_seconds") => "histogram",
            _ => "gauge",
        };
        let _ = writeln!(self.text, "# HELP csv_{name} {help}\n# TYPE csv_{name} {kind}");
        self.family = name;
        self
    }

    fn put(&mut self, labels: &[(&str, &str)], value: impl Display) {
        self.put_part("", labels, value);
    }

    fn put_part(&mut self, suffix: &str, labels: &[(&str, &str)], value: impl Display) {
        let _ = write!(self.text, "csv_{}{suffix}", self.family);
        for (at, (label, text)) in labels.iter().enumerate() {
            // Names have no backslash and no control character.
            let _ = write!(
                self.text,
                "{}{label}=\"{}\"",
                if at == 0 { '{' } else { ',' },
                text.replace('"', "\\\"")
            );
        }
        let _ = writeln!(self.text, "{} {value}", if labels.is_empty() { "" } else { "}" });
    }

    fn histogram(&mut self, labels: [(&str, &str); 3], latencies: &Latencies) {
        let seconds = |us: u64| std::time::Duration::from_micros(us).as_secs_f64().to_string();
        let mut sum = 0;
        for (bound, count) in
            LATENCY_BOUNDS_US.into_iter().map(seconds).chain(["+Inf".to_owned()]).zip(latencies.counts)
        {
            sum += count;
            self.put_part("_bucket", &[&labels[..], &[("le", &bound)]].concat(), sum);
        }
        self.put_part("_sum", &labels, seconds(latencies.sum_us));
        self.put_part("_count", &labels, sum);
    }
}

pub(crate) fn page(
    facts: &Facts,
    own_vms: &Counters,
    own_balancers: &[Balancer],
    event_counts: &BTreeMap<u32, u64>,
) -> String {
    let mut page = Page::default();
    page.family("quorate", "1 while this node has quorum.")
        .put(&[], u8::from(facts.status.cut_off.is_none()));
    page.family("alert", "1 for each of the cluster's own alerts.");
    for alert in facts.alerts().iter().filter(|alert| !alert.pending) {
        page.put(&[("kind", &word(alert.kind)), ("subject", &alert.subject)], 1);
    }
    // What a node without a majority knows of the others is out of date, and would contradict them.
    if facts.status.cut_off.is_none() {
        cluster(&mut page, facts);
        volumes(&mut page, facts);
        schedules(&mut page, facts);
    }
    for (name, kind, help) in COUNTED {
        page.family(name, help).put(&[], event_counts.get(&kind.id()).unwrap_or(&0));
    }
    let own: Vec<_> = facts
        .rows
        .values()
        .filter_map(|rows| rows.iter().find(|row| row.node == facts.status.node))
        .collect();
    io(&mut page, &own);
    vms::add(&mut page, &facts.status.node, own_vms);
    balancers(&mut page, own_balancers);
    page.text
}

fn balancers(page: &mut Page, own: &[Balancer]) {
    let mut each = |name, help, value: fn(&BalancerBackend) -> u64| {
        page.family(name, help);
        for Balancer { name, backends, .. } in own {
            backends
                .iter()
                .for_each(|it| page.put(&[("balancer", name), ("backend", &it.address)], value(it)));
        }
    };
    each(
        "balancer_backend_up",
        "1 while the back end gets new connections; reported by the balancer's node.",
        |it| (it.state == BackendState::Up).into(),
    );
    each("balancer_backend_active", "Connections or calls in progress.", |it| it.connections);
    each("balancer_backend_connections_total", "Connections or calls sent to the back end.", |it| it.total);
}

fn cluster(page: &mut Page, Facts { db, status, certificate_ends_unix_ms, .. }: &Facts) {
    page.family("quorum_voters", "Voters in the cluster.").put(&[], status.quorum.voters.len());
    page.family(
        "quorum_tolerates",
        "Number of voters that can fail at the same time without loss of quorum.",
    )
    .put(&[], status.quorum.tolerates.unwrap_or(0));
    page.family("certificate_end_timestamp_seconds", "Expiry time of the console's certificate.");
    certificate_ends_unix_ms.iter().for_each(|ends| page.put(&[], ends / 1000));
    page.family("node_up", "1 while the node is up.");
    db.nodes.values().for_each(|node| page.put(&[("node", &node.name)], u8::from(node.is_up())));
    page.family(
        "resource_online",
        "1 while the resource is online; reported only for resources that should be online.",
    );
    for resource in db
        .resources
        .values()
        .filter(|of| of.want_online && db.groups.get(&of.group).is_some_and(|group| group.want_online))
    {
        page.put(
            &[("resource", &resource.name), ("type", &resource.kind)],
            u8::from(resource.status.state == ResourceState::Online),
        );
    }
}

fn schedules(page: &mut Page, facts: &Facts) {
    let all: Vec<_> = Plan::all(&facts.db).into_iter().map(|plan| plan.view(&facts.db)).collect();
    page.family(
        "snapshot_timestamp_seconds",
        "Time of the newest snapshot of the schedule; 0 if it has none.",
    );
    all.iter().for_each(|it| page.put(&[("schedule", &it.name)], it.last_unix_ms.unwrap_or(0) / 1000));
    page.family(
        "snapshot_replica_timestamp_seconds",
        "Time of the newest snapshot that has reached the replica; 0 if none has.",
    );
    for it in all.iter().filter(|it| it.spec.replicate_to.is_some()) {
        page.put(&[("schedule", &it.name)], it.replicated_unix_ms.unwrap_or(0) / 1000);
    }
    let vms = csv_tasks::backups::protection::of_all(&facts.db, None);
    page.family(
        "vm_snapshot_timestamp_seconds",
        "Time of the VM's newest scheduled snapshot; 0 if it has none.",
    );
    vms.iter().for_each(|it| page.put(&[("vm", &it.vm)], it.snapshot_unix_ms.unwrap_or(0) / 1000));
    page.family(
        "vm_replica_timestamp_seconds",
        "Time of the VM's newest snapshot that a schedule has replicated; 0 if none.",
    );
    vms.iter().for_each(|it| page.put(&[("vm", &it.vm)], it.replica_unix_ms.unwrap_or(0) / 1000));
    page.family("vm_backup_timestamp_seconds", "Time of the VM's newest intact backup; 0 if it has none.");
    vms.iter().for_each(|it| page.put(&[("vm", &it.vm)], it.backup_unix_ms.unwrap_or(0) / 1000));
}

fn volumes(page: &mut Page, facts: &Facts) {
    let wanted = || facts.db.volumes.values().filter(|volume| volume.want_online);
    page.family(
        "volume_online",
        "1 while the volume is online; reported only for volumes that should be online.",
    );
    wanted().for_each(|volume| {
        page.put(&[("volume", &volume.name)], u8::from(volume.state == VolumeState::Online))
    });
    page.family("volume_can_fence", "1 if the volume's LUN has persistent reservations.");
    wanted().for_each(|volume| {
        page.put(&[("volume", &volume.name)], u8::from(!facts.cannot_fence(&volume.name)))
    });
    page.family("volume_mode", "1 for the I/O mode that a node uses for the volume.");
    for row in facts.rows.values().flat_map(|rows| rows.iter()) {
        page.put(&[("volume", &row.volume), ("node", &row.node), ("mode", &row.mode.kind.to_string())], 1);
    }
    let spaces = || facts.rows.iter().filter_map(|(name, rows)| Some((name, space(rows)?)));
    page.family("volume_size_bytes", "Size of the file system.");
    spaces().for_each(|(name, space)| page.put(&[("volume", name)], space.size_bytes));
    page.family("volume_free_bytes", "Free space in the file system.");
    spaces().for_each(|(name, space)| page.put(&[("volume", name)], space.free_bytes));
    page.family("volume_snapshots", "Snapshots on the volume; reported only for volumes that support them.");
    for (name, space) in spaces() {
        space.snapshots.iter().for_each(|count| page.put(&[("volume", name)], count));
    }
}

fn io(page: &mut Page, own: &[&admin::VolumeState]) {
    let mut each = |name, help, value: fn(&admin::VolumeState) -> u64| {
        page.family(name, help);
        own.iter().for_each(|row| page.put(&[("volume", &row.volume), ("node", &row.node)], value(row)));
    };
    each("queue_depth", "Reads, writes and flushes in flight.", |row| row.load.in_flight);
    each("open_files", "Files that applications have open.", |row| row.io.open_files);
    each("direct_read_bytes_total", "Bytes read directly from the LUN.", |row| row.io.direct_read_bytes);
    each("direct_written_bytes_total", "Bytes written directly to the LUN.", |row| row.io.direct_write_bytes);
    each("redirected_bytes_total", "Bytes of data redirected through the coordinator.", |row| {
        row.io.smb_bytes + row.io.port_bytes
    });
    each("control_calls_total", "Calls to the coordinator.", |row| row.io.control_calls);
    each("layouts_granted_total", "Layouts granted to this node.", |row| row.io.layouts_granted);
    each("layouts_recalled_total", "Layouts recalled from this node.", |row| row.io.layouts_recalled);
    each("layout_cache_bytes", "Memory that cached extents take.", |row| row.io.layout_cache_bytes);
    each("layout_evictions_total", "Extents evicted to stay within `layout_cache_mib`.", |row| {
        row.io.layout_evictions
    });
    page.family("io_duration_seconds", "Latency from a kernel request to its reply.");
    for row in own {
        for (op, latencies) in
            [("read", &row.load.reads), ("write", &row.load.writes), ("flush", &row.load.flushes)]
        {
            page.histogram([("volume", &row.volume), ("node", &row.node), ("op", op)], latencies);
        }
    }
}
