//! The properties that a new VM gets. They are stored with it, so existing VMs and copies of them keep their hardware.
//!
//! Each node records its CPU models in the database, so that one that is down counts too.

use crate::call::Api;
use csv_cluster::db::ClusterDb;
use csv_ops::vm_disks::DEVICES_LEVEL;
use csv_vm::qemu::{HOTPLUG, cpu};
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

/// The list changes when QEMU is installed or upgraded.
const PROBE_EVERY: Duration = Duration::from_secs(600);
const RETRY: Duration = Duration::from_secs(5);

fn key(node: &str) -> String {
    format!("cpu-models.{node}")
}

pub(crate) fn record_cpu_models(api: &Api) -> ! {
    loop {
        let models = cpu::usable_models();
        let key = key(&api.node.config().node);
        let is_known = || api.node.load(&key).unwrap_or(BTreeSet::new()) == models;
        while !is_known() && api.node.store(&key, &models).is_err() {
            std::thread::sleep(RETRY);
        }
        std::thread::sleep(PROBE_EVERY);
    }
}

/// Adds what the request leaves open. Returns a note if some nodes keep the VM from getting a current CPU model.
pub(crate) fn add_defaults(
    db: &ClusterDb,
    properties: &mut BTreeMap<String, Option<String>>,
) -> Option<String> {
    if db.feature_level < DEVICES_LEVEL {
        return None;
    }
    let given = |name: &str| {
        properties.iter().find(|(key, _)| key.eq_ignore_ascii_case(name)).map(|(_, value)| value)
    };
    let is_emulated =
        given("accelerator").and_then(Option::as_deref).is_some_and(|name| name.eq_ignore_ascii_case("tcg"));
    // A node without KVM emulates, and QEMU's emulation lacks features of every server model.
    let models =
        |node: &csv_cluster::db::Node| serde_json::from_str(db.properties.get(&key(&node.name))?).ok();
    let nodes: Option<Vec<BTreeSet<String>>> = db.nodes.values().map(models).collect();
    let cpu = nodes.filter(|_| !is_emulated).and_then(|nodes| cpu::best_common(&nodes));
    let unknown =
        Vec::from_iter(db.nodes.values().filter(|node| models(node).is_none()).map(|node| &*node.name));
    let is_held_back = !is_emulated && given("cpu").is_none() && (1..db.nodes.len()).contains(&unknown.len());
    let note = is_held_back.then(|| {
        format!(
            "the VM has an old CPU model, because QEMU with KVM was not found on {}; choose one with `csvctl vm set --set cpu=MODEL`",
            crate::names::told(unknown.into_iter())
        )
    });
    let defaults = [(HOTPLUG, Some(true.to_string())), ("cpu", cpu)];
    let missing =
        Vec::from_iter(defaults.into_iter().filter(|(name, value)| value.is_some() && given(name).is_none()));
    properties.extend(missing.into_iter().map(|(name, value)| (name.to_owned(), value)));
    note
}

#[cfg(test)]
mod tests {
    use super::*;
    use csv_host::testbed::Bed;

    #[test]
    fn a_new_vm_gets_the_cpu_that_all_nodes_have_recorded() {
        let mut db = Bed::nodes(2).db;
        let cpu = |db: &ClusterDb, given: &[(&str, &str)]| {
            let mut properties =
                given.iter().map(|(key, value)| ((*key).to_owned(), Some((*value).to_owned()))).collect();
            add_defaults(db, &mut properties);
            assert_eq!(properties.contains_key(HOTPLUG), db.feature_level >= DEVICES_LEVEL);
            properties.remove("cpu").flatten()
        };
        db.feature_level = DEVICES_LEVEL;
        db.properties.insert(key("n1"), r#"["Haswell-v4","Broadwell-v4"]"#.into());
        assert_eq!(cpu(&db, &[]), None, "n2 has no KVM");
        assert!(add_defaults(&db, &mut BTreeMap::new()).unwrap().contains("not found on n2"));
        db.properties.insert(key("n2"), r#"["Haswell-v4"]"#.into());
        assert_eq!(cpu(&db, &[]).unwrap(), "Haswell-v4,enforce");
        assert_eq!((cpu(&db, &[("Accelerator", "TCG")]), cpu(&db, &[("CPU", "host")])), (None, None));
        db.feature_level = DEVICES_LEVEL - 1;
        assert_eq!(cpu(&db, &[]), None);
    }
}
