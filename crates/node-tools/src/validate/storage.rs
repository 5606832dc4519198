//! Checks of LUNs. One that carries a volume of this cluster is only read: its keys and its reservation must be as the
//! database says. On any other one reservations are tried with keys of the check's own, unless somebody uses it.

use super::fencing::Fencing;
use super::report::{Outcome, Run, Verdict, failed, graded, passed, skipped, warning};
use super::setup::DUPLICATE_NEXT;
use crate::facts::{Lun as HostLun, try_run};
use csv_cluster::agent::NO_ABORT_WAIT_MS;
use csv_cluster::db::{ClusterDb, Volume, parse_own_key};
use csv_lun::array::Array;
use csv_lun::reservation::check::{self, CheckResult};
use csv_lun::reservation::{Capabilities, Holder, Reservations};
use csv_lun::{Lun, LunOptions, is_mounted, read_label};
use csv_ondisk::Label;
use csv_requests::check::ClusterFacts;
use csv_sys::child::RunError;
use serde_json::Value;
use std::collections::BTreeSet;
use std::path::Path;
use std::thread::sleep;
use std::time::Duration;

/// Checks of one LUN, about.
pub(super) const COUNT: u64 = 18;
const FIO_S: u32 = 2;
const FIO_LIMIT: Duration = Duration::from_secs(30);
/// Begins with "CSVK", like the keys of the other checks.
const KEY: u64 = 0x4353_564b_0000_0003;
const P99_GOOD_US: f64 = 50_000.0;
const P99_MAX_US: f64 = 1_000_000.0;
/// Keys change while nodes come and go; what stays wrong for so many looks is wrong.
const LOOKS: u32 = 5;
const BETWEEN_LOOKS: Duration = Duration::from_millis(700);

/// Checks one LUN. `database` gives the cluster's database as it is now, if this machine is in a cluster.
/// `nodes` asks every node how it sees its LUNs.
pub(super) fn run(
    run: &mut Run,
    device: &Path,
    fencing: Fencing<'_>,
    database: &dyn Fn() -> Option<ClusterDb>,
    nodes: &dyn Fn() -> Option<ClusterFacts>,
) {
    let area = format!("storage {}", device.display());
    run.begin(&area);
    let label = match label(device) {
        Ok(label) => label,
        Err(why) => {
            run.add(&area, "open", failed(why, "check the path to the storage and the device name"));
            return;
        }
    };
    run.add(&area, "array", passed(describe(&Array::of(device))));
    let volume = database().and_then(|db| {
        let id = label.as_ref()?.volume_id;
        db.volumes.values().find(|volume| volume.id == id).map(|volume| volume.name.clone())
    });
    if let Some(name) = volume {
        run.add(&area, "label", passed(format!("volume {name} of this cluster; running read-only checks")));
        run.begin(&format!("{area}: keys and reservation"));
        run.add(&area, "reservations", in_use(device, &name, database));
        if let Some(verdict) = persistence(device) {
            run.add(&area, "persistence", verdict);
        }
    } else {
        match &label {
            Some(label) => run.add(
                &area,
                "label",
                passed(format!("volume {} of cluster {}", label.name, label.cluster_id)),
            ),
            None => run.add(&area, "label", passed("the LUN contains no csvfs volume")),
        }
        // First, because it removes the keys that an interrupted test has left.
        fencing.check(run, &area, device);
        try_reservations(run, &area, device);
        run.begin(&format!("{area}: querying every node"));
        if let Some(verdict) = one_for_all(device, nodes) {
            run.add(&area, "same LUN on all nodes", verdict);
        }
    }
    run.begin(&format!("{area}: read latency"));
    run.add(&area, "read latency", latency(device));
}

fn describe(array: &Array) -> String {
    if array.aborts_unreliably() {
        let wait_s = NO_ABORT_WAIT_MS / 1000;
        return format!("{array}; it may complete a fenced node's writes, so a failover waits {wait_s} s");
    }
    array.to_string()
}

fn label(device: &Path) -> Result<Option<Label>, String> {
    let lun = Lun::open(device, LunOptions::default()).map_err(|error| error.to_string())?;
    read_label(&lun).map_err(|error| error.to_string())
}

fn try_reservations(run: &mut Run, area: &str, device: &Path) {
    match is_mounted(device) {
        Ok(None) => {}
        Ok(Some(user)) => {
            let text = format!("not tested because the LUN is in use: {user}");
            run.add(area, "reservations", skipped(text, "stop using the LUN, then run the validation again"));
            return;
        }
        Err(error) => {
            let text = format!("not tested: cannot determine whether the LUN is in use: {error}");
            run.add(area, "reservations", skipped(text, "fix that error, then run the validation again"));
            return;
        }
    }
    let results = check::validate(device, &mut |step| {
        run.begin(&format!("{area}: {} ({} of {})", step.name, step.number, step.of));
    });
    for CheckResult { name, outcome, text } in results {
        let verdict = match outcome {
            check::Outcome::Passed => passed(text),
            check::Outcome::Warning => warning(
                text,
                "the LUN is usable; check the storage documentation for how to enable this feature",
            ),
            check::Outcome::Failed => {
                failed(text, "do not use this LUN for a volume until the storage supports this operation")
            }
            check::Outcome::Skipped => skipped(text, "run the validation on an unused LUN of this array"),
        };
        run.add(area, name, verdict);
    }
}

/// Do the other nodes see this very LUN, and not another one that has its identity? They find the key that is registered here. Absent
/// where that cannot be tried: without reservations, while somebody is registered, without other nodes.
fn one_for_all(device: &Path, nodes: &dyn Fn() -> Option<ClusterFacts>) -> Option<Verdict> {
    let lun = Reservations::open(device).ok()?;
    if !matches!(is_mounted(device), Ok(None)) || !lun.read_keys().ok()?.keys.is_empty() {
        return None;
    }
    lun.register(None, KEY).ok()?;
    let facts = nodes();
    if let Err(error) = lun.unregister(KEY) {
        let next =
            format!("remove the key: `sg_persist --out --register --param-rk={KEY:#x} {}`", device.display());
        return Some(failed(format!("the test key is still registered: {error}"), next));
    }
    who_finds_the_key(&facts?)
}

fn who_finds_the_key(facts: &ClusterFacts) -> Option<Verdict> {
    let has_key = |lun: &&HostLun| lun.registrations.as_ref().is_some_and(|found| found.keys.contains(&KEY));
    let own = facts.asked.host.as_ref()?;
    let wwid = &own.luns.iter().find(has_key)?.wwid;
    let (mut same, mut other) = (Vec::new(), Vec::new());
    let nodes =
        facts.others.iter().filter_map(|(name, facts)| Some((name, facts.as_ref().ok()?.host.as_ref()?)));
    for (name, host) in nodes.filter(|(_, host)| host.boot_id != own.boot_id) {
        let found: Vec<&HostLun> =
            host.luns.iter().filter(|lun| lun.wwid == *wwid && lun.registrations.is_some()).collect();
        match (found.is_empty(), found.iter().any(has_key)) {
            (true, _) => {}
            (false, true) => same.push(name.as_str()),
            (false, false) => other.push(name.as_str()),
        }
    }
    if !other.is_empty() {
        return Some(failed(
            format!(
                "{} see(s) another LUN under the same identity: a key registered on this node is not visible there",
                other.join(", ")
            ),
            DUPLICATE_NEXT,
        ));
    }
    (!same.is_empty()).then(|| passed(format!("{} see(s) the same LUN", same.join(", "))))
}

/// A LUN whose nodes are at work: looked at, again and again while it does not fit.
fn in_use(device: &Path, name: &str, database: &dyn Fn() -> Option<ClusterDb>) -> Verdict {
    let lun = match Reservations::open(device) {
        Ok(lun) => lun,
        Err(error) if error.is_unsupported() => {
            return warning(
                format!("the LUN has no reservations: {error}"),
                "nodes are fenced by waiting for their leases to expire; for faster failover, use storage \
                 with persistent reservations",
            );
        }
        Err(error) => return failed(error.to_string(), "check the path to the storage"),
    };
    let mut verdict = skipped("not checked", "run the validation again");
    for _ in 0..LOOKS {
        let found = lun.read_keys().and_then(|keys| Ok((keys.keys, lun.read_reservation()?)));
        verdict = match (found, database()) {
            (Ok((keys, holder)), Some(db)) => match db.volumes.get(name) {
                Some(volume) => judge(&db, volume, &keys, holder),
                None => skipped("the volume was removed during the check", "run the validation again"),
            },
            (Err(error), _) if error.is_unsupported() => {
                return failed(
                    format!("cannot read the keys, so fencing cannot be verified: {error}"),
                    "use the whole SCSI, NVMe or multipath device, or Linux 6.19",
                );
            }
            (Err(error), _) => {
                failed(format!("the keys cannot be read: {error}"), "check the path to the storage")
            }
            (_, None) => skipped("cannot query the cluster database", "run the validation again"),
        };
        if verdict.outcome == Outcome::Passed {
            break;
        }
        sleep(BETWEEN_LOOKS);
    }
    verdict
}

/// Would the keys that are on the LUN now survive a restart of the storage? Absent without keys, or if it does not report that.
fn persistence(device: &Path) -> Option<Verdict> {
    let lun = Reservations::open(device).ok()?;
    lun.read_keys().ok()?.keys.first()?;
    judge_persistence(&lun.capabilities().ok()?)
}

fn judge_persistence(can: &Capabilities) -> Option<Verdict> {
    Some(match (can.aptpl_active?, can.aptpl) {
        (true, _) => passed("keys and reservation survive a restart of the storage (APTPL is active)"),
        (false, Some(true)) => failed(
            "persistence (APTPL) is off for this LUN: after a restart of the storage, fenced nodes could write to it",
            "upgrade csvfs on all nodes and run this check again; the volume's owner turns it on within seconds. If it \
             stays off, find the other host or tool that registers keys on this LUN",
        ),
        (false, _) => warning(
            "the storage does not support APTPL: it loses keys and reservation when it restarts",
            "enable persistence through power loss on the storage, if it offers that",
        ),
    })
}

fn judge(db: &ClusterDb, volume: &Volume, keys: &[u64], holder: Option<Holder>) -> Verdict {
    let found: BTreeSet<u64> = keys.iter().copied().collect();
    let wanted: BTreeSet<u64> = volume.members.keys().filter_map(|node| db.key_of(volume, *node)).collect();
    let list = |keys: Vec<&u64>| {
        keys.into_iter()
            .map(|key| match parse_own_key(db.id, *key) {
                Some((node, generation)) => format!("{} (generation {generation})", db.node_name(node)),
                None => format!("{key:#x}, which does not belong to this cluster"),
            })
            .collect::<Vec<_>>()
            .join(", ")
    };
    let missing: Vec<&u64> = wanted.difference(&found).collect();
    let foreign: Vec<&u64> = found.difference(&wanted).collect();
    if !foreign.is_empty() {
        return failed(
            format!("registered keys are not in the cluster database: {}", list(foreign)),
            "find out which host uses the LUN; keys of this cluster's nodes are removed at the volume's next failover",
        );
    }
    if !missing.is_empty() {
        return failed(
            format!("keys are not registered: {}", list(missing)),
            "these nodes cannot write to the LUN; see `csvctl events`",
        );
    }
    if wanted.is_empty() {
        return passed("no node is allowed to write to the LUN, and none has a key");
    }
    match holder {
        Some(holder) if holder.kind.is_shared() && (holder.key == 0 || found.contains(&holder.key)) => {
            passed(format!(
                "the keys of {} node(s) and the reservation match the cluster database",
                wanted.len()
            ))
        }
        Some(holder) => failed(
            format!("the reservation is {} of key {:#x}", holder.kind, holder.key),
            "move the volume to another node to re-create the reservation",
        ),
        None => failed(
            "the LUN is not reserved: a node without a key could write to it",
            "move the volume to another node to re-create the reservation",
        ),
    }
}

fn latency(device: &Path) -> Verdict {
    let (runtime, filename) = (format!("--runtime={FIO_S}"), format!("--filename={}", device.display()));
    let args = [
        "--name=validate",
        "--readonly",
        "--rw=randread",
        "--bs=4k",
        "--direct=1",
        "--iodepth=1",
        "--thread",
        "--ioengine=psync",
        "--time_based",
        "--output-format=json",
        "--clat_percentiles=0",
        "--lat_percentiles=1",
        "--percentile_list=50:99",
        "--randrepeat=0",
        "--allow_file_create=0",
        &runtime,
        &filename,
    ];
    match try_run("fio", &args, FIO_LIMIT) {
        Err(error @ RunError::NotStarted { .. }) => skipped(error.to_string(), "install the package fio"),
        Err(error) => failed(error.to_string(), "check the path to the storage"),
        Ok(said) if !said.success() => failed(
            format!("fio cannot read the LUN: {}", said.stderr.trim()),
            "check the path to the storage",
        ),
        Ok(said) => judge_latency(&said.stdout),
    }
}

fn judge_latency(text: &str) -> Verdict {
    let json: Value =
        text.find('{').and_then(|at| serde_json::from_str(&text[at..]).ok()).unwrap_or_default();
    let read = &json["jobs"][0]["read"];
    let percentile = |at: &str| read["lat_ns"]["percentile"][at].as_f64().map(|ns| ns / 1000.0);
    let (Some(median), Some(p99)) = (percentile("50.000000"), percentile("99.000000")) else {
        return skipped("cannot parse the output of fio", "measure the latency manually with fio");
    };
    let text = format!("4 KiB random read: median {median:.0} µs, 99% {p99:.0} µs");
    graded(p99, [P99_GOOD_US, P99_MAX_US], text, "check the storage and the storage network")
}

#[cfg(test)]
mod tests {
    use super::*;
    use csv_cluster::db::{Command as DbCommand, Init, NewNode, Secrets, reservation_key};
    use csv_lun::reservation::ReservationType;
    use csv_types::{Epoch, NodeId, VolumeId};
    use uuid::Uuid;

    #[test]
    fn the_failover_wait_is_mentioned_for_the_arrays_that_have_one() {
        for (vendor, waits) in [("LIO-ORG", true), ("SCST_BIO", true), ("TrueNAS", true), ("NETAPP", false)] {
            let text = describe(&Array::of_vendor(vendor));
            assert_eq!(text.ends_with("so a failover waits 5 s"), waits, "{vendor}: {text}");
        }
    }

    #[test]
    fn persistence_is_judged_by_what_is_active() {
        let outcome = |aptpl, aptpl_active| {
            judge_persistence(&Capabilities { aptpl, aptpl_active, ..Capabilities::default() })
                .map(|verdict| verdict.outcome)
        };
        assert_eq!(outcome(Some(true), Some(true)), Some(Outcome::Passed));
        assert_eq!(outcome(Some(true), Some(false)), Some(Outcome::Failed));
        assert_eq!(outcome(Some(false), Some(false)), Some(Outcome::Warning));
        assert_eq!(outcome(None, None), None);
    }

    fn database() -> ClusterDb {
        let mut db = ClusterDb::default();
        let node = NewNode {
            name: "n1".into(),
            addr: "10.0.0.1".parse().unwrap(),
            feature_level: 1,
            version: "0.1.0".into(),
            cert_sha256: String::new(),
        };
        let id = Uuid::from_u128(9);
        let init = Init { name: "c".into(), id, node, secrets: Secrets::default(), settings: vec![] };
        let (name, me) = ("V".to_owned(), NodeId(1));
        for command in [
            DbCommand::Init(Box::new(init)),
            DbCommand::NodeUp { node: me, incarnation: 1 },
            DbCommand::VolumeAdd {
                name: name.clone(),
                id: VolumeId(Uuid::from_u128(5)),
                fs: "ext4".into(),
                preferred: vec![],
                label_epoch: Epoch(0),
            },
            DbCommand::VolumeAdmit { name, node: me, incarnation: 1, from_generation: 0 },
        ] {
            db.apply(&command.by(me, 1)).unwrap();
        }
        db
    }

    #[test]
    fn keys_must_be_as_the_database_says() {
        let db = database();
        let volume = &db.volumes["V"];
        let key = reservation_key(db.id, NodeId(1), 1);
        let kind = ReservationType::WriteExclusiveRegistrantsOnly;
        let good = Some(Holder { key, kind });
        let fails = |keys: &[u64], holder, word: &str| {
            let verdict = judge(&db, volume, keys, holder);
            assert!(verdict.outcome == Outcome::Failed && verdict.text.contains(word), "{verdict:?}");
        };
        assert_eq!(judge(&db, volume, &[key, key], good).outcome, Outcome::Passed);
        fails(&[], None, "not registered: n1 (generation 1)");
        fails(&[key, 7], good, "0x7, which does not belong to this cluster");
        fails(&[key, reservation_key(db.id, NodeId(2), 4)], good, "node 2 (generation 4)");
        fails(&[key], None, "not reserved");
        fails(&[key], Some(Holder { key, kind: ReservationType::WriteExclusive }), "the reservation is");
    }

    #[test]
    fn another_lun_under_the_same_identity_is_found_by_its_keys() {
        let node = |name: &str, keys: &[u64]| {
            let registrations = Some(crate::facts::Registrations { generation: 1, keys: keys.to_vec() });
            let lun = HostLun { wwid: "naa.6001".into(), registrations, ..HostLun::default() };
            let host =
                crate::facts::HostFacts { boot_id: name.into(), luns: vec![lun], ..Default::default() };
            csv_requests::check::NodeFacts {
                node: NodeId(1),
                name: name.into(),
                version: String::new(),
                feature_level: 1,
                kernel: String::new(),
                samba: None,
                cut_off: None,
                applied: 0,
                volumes: vec![],
                peers: vec![],
                host: Some(host),
            }
        };
        let found = |keys: &[u64]| {
            let others =
                vec![("n2".to_owned(), Ok(node("n2", &[KEY]))), ("n3".to_owned(), Ok(node("n3", keys)))];
            who_finds_the_key(&ClusterFacts { asked: node("n1", &[KEY]), others, lacks: [].into() }).unwrap()
        };
        assert_eq!(found(&[KEY]).outcome, Outcome::Passed);
        let other = found(&[]);
        assert!(other.outcome == Outcome::Failed && other.text.starts_with("n3 see"), "{other:?}");
    }

    #[test]
    fn latency_is_read_from_fio() {
        let sample = |p99: u64| {
            format!(
                "note\n{{\"jobs\":[{{\"read\":{{\"lat_ns\":{{\"percentile\":{{\"50.000000\":90000,\"99.000000\":{p99}}}}}}}}}]}}"
            )
        };
        assert_eq!(judge_latency(&sample(250_000)).outcome, Outcome::Passed);
        assert_eq!(judge_latency(&sample(90_000_000)).outcome, Outcome::Warning);
        assert_eq!(judge_latency(&sample(3_000_000_000)).outcome, Outcome::Failed);
        assert_eq!(judge_latency("what").outcome, Outcome::Skipped);
    }
}
