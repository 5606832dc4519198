//! What no host can know of itself: whether the storage takes two of them for one, and whether they see the
//! same LUNs by the same number of ways.

use super::RESTART;
use super::report::{Run, Verdict, failed, passed, warning};
use super::setup::{DUPLICATE_NEXT, by_verdict, difference, may_be_shared, name_of, without_reservations};
use crate::facts::{HostFacts, Initiator, InitiatorKind, Lun};
use csv_requests::check::NodeFacts;
use std::collections::{BTreeMap, BTreeSet};

const AREA: &str = "storage of all nodes";

/// Compares the hosts of these nodes.
pub(super) fn run(run: &mut Run, nodes: &[&NodeFacts]) {
    let hosts = hosts(nodes);
    if hosts.len() < 2 {
        return;
    }
    for verdict in initiators(&hosts) {
        run.add(AREA, "initiators", verdict);
    }
    for verdict in luns(&hosts) {
        run.add(AREA, "LUNs", verdict);
    }
}

/// A host by its node's name.
type Host<'a> = (&'a str, &'a HostFacts);

/// Nodes that say how their hosts are set up. Those of a lab share a machine, which counts once.
fn hosts<'a>(nodes: &[&'a NodeFacts]) -> Vec<Host<'a>> {
    let mut machines = BTreeSet::new();
    let hosts = nodes.iter().filter_map(|node| Some((node.name.as_str(), node.host.as_ref()?)));
    hosts.filter(|(_, host)| machines.insert(&host.boot_id)).collect()
}

fn initiators(hosts: &[Host<'_>]) -> Vec<Verdict> {
    let mut owners: BTreeMap<&Initiator, Vec<&str>> = BTreeMap::new();
    for (name, host) in hosts {
        for initiator in host.initiators.iter().collect::<BTreeSet<_>>() {
            owners.entry(initiator).or_default().push(name);
        }
    }
    let twins = owners.into_iter().filter(|(_, nodes)| nodes.len() > 1);
    let verdict = |(initiator, nodes): (&Initiator, Vec<&str>)| {
        let (what, next) = match initiator.kind {
            InitiatorKind::Iscsi => (
                "iSCSI initiator name",
                "on all but one of these nodes, run `echo InitiatorName=$(iscsi-iname) > \
                 /etc/iscsi/initiatorname.iscsi`, register the new name on the storage, and reboot",
            ),
            InitiatorKind::NvmeHost | InitiatorKind::NvmeHostId => (
                "NVMe host identity",
                "on all but one of these nodes, run `nvme gen-hostnqn > /etc/nvme/hostnqn` and `uuidgen > \
                 /etc/nvme/hostid`, register the new name on the storage, and reboot",
            ),
            InitiatorKind::FibreChannel | InitiatorKind::Other => {
                ("port name", "give each node a unique port name (WWPN)")
            }
        };
        let text = format!(
            "{} have the same {what}, {}: the storage treats them as one host, drops one node's sessions \
             when another logs in, and cannot fence them separately",
            nodes.join(" and "),
            initiator.name
        );
        failed(text, next)
    };
    let wrong: Vec<Verdict> = twins.map(verdict).collect();
    if wrong.is_empty() { vec![passed("every node has a unique initiator identity")] } else { wrong }
}

/// LUNs by identity, each with the hosts that see it. Where one host sees two under one identity, which is
/// told of that host, the first one counts.
fn shared<'a>(hosts: &[Host<'a>]) -> Vec<Vec<(&'a str, &'a Lun)>> {
    let mut seen: BTreeMap<&str, Vec<(&str, &Lun)>> = BTreeMap::new();
    for (name, host) in hosts {
        for lun in host.luns.iter().filter(|lun| lun.used_by.is_none() || lun.volume.is_some()) {
            let by = seen.entry(&lun.wwid).or_default();
            if by.last().is_none_or(|(last, _)| last != name) {
                by.push((name, lun));
            }
        }
    }
    seen.into_values().filter(|by| by.len() > 1 || by.iter().any(|(_, lun)| may_be_shared(lun))).collect()
}

fn luns(hosts: &[Host<'_>]) -> Vec<Verdict> {
    let shared = shared(hosts);
    let mut wrong = Vec::new();
    for by in &shared {
        let Some((first, lun)) = by.first() else { continue };
        let mut tell =
            |verdict: Option<Verdict>| wrong.extend(verdict.map(|verdict| (name_of(lun), verdict)));
        let other = by.iter().find_map(|(name, other)| Some((name, difference(lun, other)?)));
        if let Some((name, difference)) = other {
            tell(Some(failed(
                format!("{first} and {name} see different LUNs under one identity: {difference}"),
                DUPLICATE_NEXT,
            )));
            continue;
        }
        tell(registrations(by));
        tell(multipath(by));
        tell(write_cache(by));
        tell(ways(by));
        tell(unseen(hosts, by));
        // One host alone has told it already.
        if !may_be_shared(lun) {
            tell(lun.no_reservations.as_deref().map(without_reservations));
        }
    }
    if !wrong.is_empty() {
        return by_verdict(wrong);
    }
    vec![match shared.len() {
        0 => warning(
            "no node sees a LUN that could be shared",
            "map a LUN to the nodes on the storage and log in to it; a volume needs a LUN that all nodes see",
        ),
        count => passed(format!("all nodes see {count} LUN(s), each through the same number of paths")),
    }]
}

/// Registrations lie on the LUN, so all who see it read the same ones.
fn registrations(by: &[(&str, &Lun)]) -> Option<Verdict> {
    let mut read = by.iter().filter_map(|(name, lun)| Some((name, lun.registrations.as_ref()?)));
    let (first, found) = read.next()?;
    let (other, _) = read.find(|(_, other)| *other != found)?;
    Some(warning(
        format!("{first} and {other} read different registrations: these may be two LUNs under one identity"),
        "run the validation again, since a node may have registered in the meantime; if the difference \
         persists, give each LUN a unique identity on the storage",
    ))
}

fn multipath(by: &[(&str, &Lun)]) -> Option<Verdict> {
    let has = |lun: &Lun| lun.paths.iter().any(|path| path.multipath.is_some());
    let (with, without): (Vec<_>, Vec<_>) = by.iter().partition(|(_, lun)| has(lun));
    let names =
        |list: Vec<&(&str, &Lun)>| list.into_iter().map(|(name, _)| *name).collect::<Vec<_>>().join(", ");
    (!with.is_empty() && !without.is_empty()).then(|| {
        let text = format!("managed by multipath on {}, not on {}", names(with), names(without));
        failed(
            text,
            format!(
                "on the nodes without it, run `systemctl enable --now multipathd`, install the same \
             /etc/multipath.conf, then {RESTART}"
            ),
        )
    })
}

/// A storage may refuse MODE SENSE from an unregistered host. Linux then assumes that there is no volatile cache.
fn write_cache(by: &[(&str, &Lun)]) -> Option<Verdict> {
    let nodes = |flushes: bool| {
        let found = by.iter().filter(|(_, lun)| lun.write_cache == Some(flushes));
        found.map(|(name, _)| *name).collect::<Vec<_>>().join(", ")
    };
    let (with, without) = (nodes(true), nodes(false));
    (!with.is_empty() && !without.is_empty()).then(|| {
        failed(
            format!(
                "its write cache is flushed by {with} but not by {without}, where fsync may not be durable"
            ),
            "on the nodes that do not flush, run `echo 1 > /sys/block/DISK/device/rescan` for each path, \
             then `multipathd reload map NAME`",
        )
    })
}

fn ways(by: &[(&str, &Lun)]) -> Option<Verdict> {
    let count = |lun: &Lun| lun.paths.iter().filter(|path| path.is_working).count();
    let most = by.iter().map(|(_, lun)| count(lun)).max()?;
    let list: Vec<String> = by.iter().map(|(name, lun)| format!("{name} {}", count(lun))).collect();
    by.iter().any(|(_, lun)| count(lun) < most).then(|| {
        warning(
            format!("some nodes have fewer working paths than others: {}", list.join(", ")),
            "on these nodes, log in to all portals (`iscsiadm -m discovery -t sendtargets -p PORTAL`, \
             `iscsiadm -m node --login`), or check cabling and zoning",
        )
    })
}

fn unseen(hosts: &[Host<'_>], by: &[(&str, &Lun)]) -> Option<Verdict> {
    let wwid = &by.first()?.1.wwid;
    let lacks = |host: &&Host<'_>| host.1.luns.iter().all(|lun| lun.wwid != *wwid);
    let without: Vec<&str> = hosts.iter().filter(lacks).map(|(name, _)| *name).collect();
    (!without.is_empty()).then(|| {
        warning(
            format!("not seen by {}", without.join(", ")),
            "if the LUN is meant for a volume, map it to these nodes on the storage",
        )
    })
}

#[cfg(test)]
mod tests {
    use super::super::report::Outcome;
    use super::super::setup::tests::good;
    use super::*;
    use crate::facts::Registrations;

    /// Three hosts that are good but for a change of the second one.
    fn compared(change: impl FnOnce(&mut HostFacts)) -> Vec<Verdict> {
        let host = |number: u8| {
            let name = format!("iqn.x:{number}");
            let initiators = vec![Initiator { kind: InitiatorKind::Iscsi, name }];
            HostFacts { boot_id: number.to_string(), initiators, ..good() }
        };
        let (one, mut two, three) = (host(1), host(2), host(3));
        change(&mut two);
        let hosts = [("n1", &one), ("n2", &two), ("n3", &three)];
        initiators(&hosts).into_iter().chain(luns(&hosts)).collect()
    }

    fn names(outcome: Outcome, words: &[&str], change: impl FnOnce(&mut HostFacts)) {
        let mut found = compared(change);
        found.retain(|verdict| verdict.outcome != Outcome::Passed);
        assert!(found.len() == 1 && found[0].outcome == outcome, "{found:#?}");
        for word in words {
            assert!(found[0].text.contains(word), "{word} is not in {found:#?}");
        }
    }

    #[test]
    fn hosts_that_agree_pass() {
        assert!(compared(|_| {}).iter().all(|verdict| verdict.outcome == Outcome::Passed));
    }

    #[test]
    fn two_hosts_with_one_name_are_named() {
        names(Outcome::Failed, &["n1 and n2 have the same iSCSI initiator name, iqn.x:1"], |two| {
            two.initiators[0].name = "iqn.x:1".into();
        });
    }

    #[test]
    fn luns_that_are_not_the_same_are_named() {
        names(Outcome::Failed, &["n1 and n2 see different LUNs", "serial numbers"], |two| {
            two.luns[0].serial = "another".into();
        });
        names(Outcome::Failed, &["sizes 104857600 and 512 bytes"], |two| two.luns[0].bytes = 512);
        let found = Registrations { generation: 7, keys: vec![1] };
        let (one, mut two) = (good().luns.remove(0), good().luns.remove(0));
        let one = Lun { registrations: Some(Registrations::default()), ..one };
        two.registrations = Some(found);
        assert_eq!(registrations(&[("n1", &one), ("n2", &two)]).unwrap().outcome, Outcome::Warning);
        assert_eq!(registrations(&[("n1", &one), ("n2", &one)]), None);
    }

    #[test]
    fn a_host_that_sends_no_flushes_is_named() {
        let [back, through, unknown] =
            [Some(true), Some(false), None].map(|write_cache| Lun { write_cache, ..Lun::default() });
        let verdict = write_cache(&[("n1", &back), ("n2", &through), ("n3", &unknown)]).unwrap();
        assert!(verdict.outcome == Outcome::Failed && verdict.text.contains("by n1 but not by n2,"));
        assert_eq!(write_cache(&[("n1", &back), ("n3", &unknown)]), None);
        assert_eq!(write_cache(&[("n1", &through), ("n2", &through)]), None);
    }

    #[test]
    fn a_host_with_other_ways_is_named() {
        names(Outcome::Failed, &["managed by multipath on n1, n3, not on n2"], |two| {
            two.luns[0].paths.iter_mut().for_each(|path| path.multipath = None);
        });
        names(Outcome::Warning, &["fewer working paths", "n1 2, n2 1, n3 2"], |two| {
            drop(two.luns[0].paths.pop())
        });
        names(Outcome::Warning, &["not seen by n2"], |two| drop(two.luns.pop()));
        // A disk that the host has for itself is nobody else's affair.
        let own = |two: &mut HostFacts| two.luns[0].used_by = Some("it is mounted at /".into());
        assert!(compared(own).iter().all(|verdict| verdict.outcome == Outcome::Passed));
    }
}
