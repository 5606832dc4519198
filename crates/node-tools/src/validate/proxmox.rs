//! Checks of Proxmox VE: its cluster's storage plugins and firewall, and each host's LVM filter and vzdump.

use super::report::{Run, Verdict, failed, passed, warning};
use crate::facts::lvm::{Coverage, coverage};
use crate::facts::proxmox::{HasPlugin, Members};
use crate::facts::{ProxmoxFacts, System};
use crate::setup::proxmox::CUSTOM_FILTER_ADVICE;
use crate::setup::proxmox::firewall::{Firewall, Traffic};
use csv_cluster::db::ClusterDb;
use csv_types::config::LocalConfig;
use std::collections::BTreeMap;

const AREA: &str = "Proxmox VE cluster";
const SET_UP: &str = "run `csvctl host setup proxmox`";

/// Checks what all nodes of this host's Proxmox VE cluster share.
pub(super) fn cluster(
    run: &mut Run,
    system: &dyn System,
    facts: &ProxmoxFacts,
    config: &LocalConfig,
    db: Option<&ClusterDb>,
) {
    run.more(2);
    run.begin(AREA);
    let members = match Members::read(system) {
        Ok(members) => members,
        Err(why) => {
            let text = format!("the plugins and the firewall were not checked: {why}");
            return run.add(AREA, "configuration", warning(text, "check `systemctl status pve-cluster`"));
        }
    };
    for verdict in plugins(&members.plugins(system), !facts.storages.is_empty()) {
        run.add(AREA, "storage plugin", verdict);
    }
    let verdict =
        Traffic::of(config, db).and_then(|traffic| Ok(firewall(&Firewall::read(system)?, &traffic)));
    let unchecked = |error| warning(format!("not checked: {error:#}"), "fix that, and repeat the validation");
    run.add(AREA, "firewall", verdict.unwrap_or_else(unchecked));
}

fn plugins(nodes: &BTreeMap<String, HasPlugin>, has_storages: bool) -> Vec<Verdict> {
    let (mut verdicts, mut without) = (Vec::new(), Vec::new());
    for (name, has_plugin) in nodes {
        match has_plugin {
            Ok(true) => {}
            Ok(false) => without.push(name.as_str()),
            Err(why) => verdicts.push(warning(
                format!("cannot check {name}: {why}"),
                format!(
                    "run `dpkg --status csvfs-proxmox` on {name}; every Proxmox VE node needs the package"
                ),
            )),
        }
    }
    if !without.is_empty() {
        let text = format!(
            "missing on {}: any storage change made there deletes the csvfs storages of the whole cluster",
            without.join(", ")
        );
        let next = "install the package csvfs-proxmox on every Proxmox VE node; it does not need csvfs";
        verdicts.push(if has_storages { failed(text, next) } else { warning(text, next) });
    }
    if verdicts.is_empty() {
        verdicts.push(passed(format!("installed on all {} node(s)", nodes.len())));
    }
    verdicts
}

/// Never a failure: the administrator may have written other rules, and the network checks find ports that are blocked.
fn firewall(firewall: &Firewall, traffic: &Traffic) -> Verdict {
    let missing = firewall.missing(traffic);
    let Some(first) = missing.first() else {
        return passed("it has rules for all csvfs nodes and ports");
    };
    let more =
        if missing.len() > 1 { format!(" and {} more entries", missing.len() - 1) } else { String::new() };
    let effect = if firewall.is_enabled() {
        "unless other rules accept the traffic, it separates the nodes and their disks stall"
    } else {
        "it is off, but enabling it would separate the nodes and stall their disks"
    };
    warning(format!("it lacks {first}{more}: {effect}"), SET_UP)
}

/// Matters only if a storage attaches disks.
pub(super) fn lvm_filter(facts: &ProxmoxFacts) -> Option<Verdict> {
    let storage = &facts.storages.iter().find(|storage| storage.attaches_disks)?.name;
    let effect = "the volume groups of guests appear on the host, and pvestatd waits for a paused volume";
    Some(match facts.lvm_filter.as_deref().map(coverage) {
        Some(Coverage::Hidden) => passed("global_filter hides attached disks"),
        Some(Coverage::AllowList) => passed("global_filter rejects all devices that it does not list"),
        Some(Coverage::Missing(_)) => {
            warning(format!("LVM scans the attached disks of storage {storage}: {effect}"), SET_UP)
        }
        Some(Coverage::Custom) => warning(
            format!("global_filter may accept the attached disks of storage {storage}; then {effect}"),
            CUSTOM_FILTER_ADVICE,
        ),
        None => warning("cannot read global_filter", "check `lvmconfig --validate`"),
    })
}

/// Matters only if containers can be backed up to a volume.
pub(super) fn vzdump(facts: &ProxmoxFacts) -> Option<Verdict> {
    let storage = &facts.storages.iter().find(|storage| storage.holds_backups && facts.has_containers)?.name;
    Some(match &facts.vzdump_tmpdir {
        Some(dir) => passed(format!("containers without snapshots are copied to {dir} during a backup")),
        None => warning(
            format!(
                "a backup to storage {storage} first copies a running container without snapshots to /var/tmp, which can \
                 fill the root file system"
            ),
            "run `csvctl host setup proxmox --vzdump-tmpdir DIR` with a local directory that can hold the largest \
             container, or back up such containers in stop mode",
        ),
    })
}

#[cfg(test)]
mod tests {
    use super::super::report::Outcome;
    use super::*;
    use crate::facts::{ProxmoxStorage, lvm};
    use crate::fake_host::FakeHost;
    use crate::setup::proxmox::firewall::CONFIG;
    use crate::setup::proxmox::firewall::tests::{COMPLETE, traffic};
    use csv_requests::testbed::Bed;

    fn outcomes(verdicts: &[Verdict]) -> Vec<Outcome> {
        verdicts.iter().map(|verdict| verdict.outcome).collect()
    }

    #[test]
    fn a_cluster_that_is_set_up_passes_and_an_unreadable_one_warns() {
        let checked = |host: &FakeHost| {
            let mut run = Run::new(0);
            cluster(
                &mut run,
                host,
                &ProxmoxFacts::default(),
                &LocalConfig::default(),
                Some(&Bed::nodes(2).db),
            );
            run.finish().into_iter().map(|check| check.outcome).collect::<Vec<_>>()
        };
        let host = FakeHost::proxmox();
        assert_eq!(checked(&host), [Outcome::Passed, Outcome::Warning]);
        host.write(CONFIG, COMPLETE);
        assert_eq!(checked(&host), [Outcome::Passed, Outcome::Passed]);
        assert_eq!(checked(&FakeHost::new()), [Outcome::Warning]);
    }

    #[test]
    fn a_missing_plugin_fails_once_there_is_a_storage_to_lose() {
        let nodes = [("h1", Ok(true)), ("h2", Ok(false)), ("h3", Err("it is offline".to_owned()))];
        let nodes = BTreeMap::from(nodes.map(|(name, has_plugin)| (name.to_owned(), has_plugin)));
        assert_eq!(outcomes(&plugins(&nodes, false)), [Outcome::Warning, Outcome::Warning]);
        let found = plugins(&nodes, true);
        assert_eq!(outcomes(&found), [Outcome::Warning, Outcome::Failed]);
        assert!(found[0].text.contains("h3: it is offline") && found[1].text.starts_with("missing on h2:"));
    }

    #[test]
    fn missing_firewall_entries_are_named() {
        let text = firewall(&Firewall::parse(COMPLETE), &traffic(3)).text;
        assert!(text.contains("10.0.0.3 in the IP set csvfs: unless other rules"), "{text}");
        let text = firewall(&Firewall::parse(""), &traffic(2)).text;
        assert!(text.contains("and 8 more entries: it is off"), "{text}");
    }

    #[test]
    fn the_filter_and_tmpdir_are_checked_only_where_they_matter() {
        let judged =
            |facts: &ProxmoxFacts| [lvm_filter(facts), vzdump(facts)].map(|found| Some(found?.outcome));
        let mut facts = ProxmoxFacts {
            storages: vec![ProxmoxStorage {
                name: "vol1".into(),
                attaches_disks: false,
                holds_backups: true,
            }],
            lvm_filter: Some(Vec::new()),
            ..ProxmoxFacts::default()
        };
        assert_eq!(judged(&facts), [None, None]);
        (facts.storages[0].attaches_disks, facts.has_containers) = (true, true);
        assert_eq!(judged(&facts), [Some(Outcome::Warning); 2]);
        facts.lvm_filter = Some(lvm::REJECTS.map(str::to_owned).to_vec());
        facts.vzdump_tmpdir = Some("/scratch".into());
        assert_eq!(judged(&facts), [Some(Outcome::Passed); 2]);
    }
}
