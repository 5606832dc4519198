//! The properties that a new VM gets. They are stored with it, so existing VMs and copies of them keep their hardware.
//!
//! Each node records its CPU models and machine types in the database, so that one that is down counts too.

use crate::call::Api;
use csv_cluster::db::record::Key;
use csv_cluster::db::{ClusterDb, Resource};
use csv_cluster::groups::fit::{CPU_MODELS, MACHINE_TYPES};
use csv_vm::qemu::{GENERATION_ID, HOTPLUG, TABLET, VHOST_NET, cpu, machine_type};
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;
use std::time::Instant;

/// The lists also change with the kernel's KVM module and the CPU's microcode.
const PROBE_EVERY: Duration = Duration::from_secs(600);
const RETRY: Duration = Duration::from_secs(5);
/// How long a new VM waits for a node that has just started to report its QEMU.
const REPORT_LIMIT: Duration = Duration::from_secs(20);

pub(crate) fn record_hardware(api: &Api) -> ! {
    let node = &api.node.config().node;
    loop {
        let (qemu, probed) = (csv_vm::qemu::installed_version(), Instant::now());
        let (models, types) = (cpu::usable_models(), machine_type::available());
        // A node without KVM has no record of models.
        while !record(api, &CPU_MODELS.key(node), Some(&models).filter(|models| !models.is_empty()))
            || types.is_some() && !record(api, &MACHINE_TYPES.key(node), types.as_ref())
        {
            std::thread::sleep(RETRY);
        }
        while probed.elapsed() < if types.is_some() { PROBE_EVERY } else { RETRY }
            && qemu == csv_vm::qemu::installed_version()
        {
            std::thread::sleep(RETRY);
        }
    }
}

/// Returns false if it must be repeated.
fn record(api: &Api, key: &Key<Option<BTreeSet<String>>>, names: Option<&BTreeSet<String>>) -> bool {
    api.node.load(key).flatten().as_ref() == names || api.node.store(key, &names.cloned()).is_ok()
}

/// Names the nodes whose QEMU lacks the machine type of a VM. That is no error, because they may be about to be upgraded.
pub(crate) fn type_warning(db: &ClusterDb, vm: &Resource) -> Option<String> {
    let machine = vm.properties.get("machine")?.to_ascii_lowercase();
    if !machine_type::is_versioned(&machine) || vm.properties.contains_key("qemu") {
        return None;
    }
    let lacks = |node: &&str| {
        MACHINE_TYPES
            .key(node)
            .get(db)
            .flatten()
            .is_some_and(|types| !types.is_empty() && !types.contains(&machine))
    };
    let nodes = Vec::from_iter(db.nodes.values().map(|node| &*node.name).filter(lacks));
    (!nodes.is_empty()).then(|| {
        format!(
            "warning: {} cannot start on {}, where QEMU lacks the machine type {machine}; choose one from `qemu-system-x86_64 -machine help`",
            vm.name,
            crate::names::told(nodes.into_iter())
        )
    })
}

/// The database once all running nodes have recorded their hardware, or after [`REPORT_LIMIT`].
pub(crate) fn with_reports<D: std::ops::Deref<Target = ClusterDb>, E>(
    mut read: impl FnMut() -> Result<D, E>,
) -> Result<D, E> {
    let began = Instant::now();
    loop {
        let db = read()?;
        let is_missing = db
            .nodes
            .values()
            .any(|node| node.is_up() && MACHINE_TYPES.key(&node.name).get(&db).flatten().is_none());
        if !is_missing || began.elapsed() >= REPORT_LIMIT {
            return Ok(db);
        }
        std::thread::sleep(Duration::from_millis(100));
    }
}

/// The type that all nodes have, or why that is not known.
fn common_type(db: &ClusterDb) -> Result<Option<String>, String> {
    let types = |node: &csv_cluster::db::Node| {
        MACHINE_TYPES.key(&node.name).get(db).flatten().ok_or_else(|| {
            format!(
                "the VM has no versioned machine type, because {} has not reported its QEMU; choose one with `csvctl vm set --set machine=TYPE`",
                node.name
            )
        })
    };
    Ok(machine_type::newest_common(&db.nodes.values().map(types).collect::<Result<Vec<_>, _>>()?))
}

/// Adds what the request leaves open. Returns notes if some nodes keep the VM from getting current hardware.
pub(crate) fn add_defaults(db: &ClusterDb, properties: &mut BTreeMap<String, Option<String>>) -> Vec<String> {
    let given = |name: &str| {
        properties.iter().find(|(key, _)| key.eq_ignore_ascii_case(name)).map(|(_, value)| value)
    };
    let is_emulated =
        given("accelerator").and_then(Option::as_deref).is_some_and(|name| name.eq_ignore_ascii_case("tcg"));
    // A node without KVM emulates, and QEMU's emulation lacks features of every server model.
    let models = |node: &csv_cluster::db::Node| CPU_MODELS.key(&node.name).get(db).flatten();
    let nodes: Option<Vec<BTreeSet<String>>> = db.nodes.values().map(models).collect();
    let cpu = nodes.filter(|_| !is_emulated).and_then(|nodes| cpu::best_common(&nodes));
    let unknown =
        Vec::from_iter(db.nodes.values().filter(|node| models(node).is_none()).map(|node| &*node.name));
    let is_held_back = !is_emulated && given("cpu").is_none() && (1..db.nodes.len()).contains(&unknown.len());
    let mut notes = Vec::from_iter(is_held_back.then(|| {
        format!(
            "the VM has an old CPU model, because QEMU with KVM was not found on {}; choose one with `csvctl vm set --set cpu=MODEL`",
            crate::names::told(unknown.into_iter())
        )
    }));
    // Another executable has other types.
    let machine = if given("machine").or(given("qemu")).is_none() { common_type(db) } else { Ok(None) };
    let mut defaults = vec![
        (HOTPLUG, Some(true.to_string())),
        ("cpu", cpu),
        ("machine", machine.map_err(|why| notes.push(why)).unwrap_or_default()),
        (GENERATION_ID, Some(uuid::Uuid::new_v4().to_string())),
        (VHOST_NET, Some(true.to_string())),
    ];
    let has_screen = given("vnc").and_then(Option::as_deref).is_some_and(|vnc| vnc != "none");
    defaults.push((TABLET, has_screen.then(|| true.to_string())));
    let missing =
        Vec::from_iter(defaults.into_iter().filter(|(name, value)| value.is_some() && given(name).is_none()));
    properties.extend(missing.into_iter().map(|(name, value)| (name.to_owned(), value)));
    notes
}

#[cfg(test)]
mod tests {
    use super::*;
    use csv_requests::testbed::Bed;

    #[test]
    fn a_new_vm_gets_the_cpu_that_all_nodes_have_recorded() {
        let mut db = Bed::nodes(2).db;
        let cpu = |db: &ClusterDb, given: &[(&str, &str)]| {
            let mut properties =
                given.iter().map(|(key, value)| ((*key).to_owned(), Some((*value).to_owned()))).collect();
            add_defaults(db, &mut properties);
            assert!(properties.contains_key(HOTPLUG));
            properties.remove("cpu").flatten()
        };
        db.properties.insert("cpu-models.n1".into(), r#"["Haswell-v4","Broadwell-v4"]"#.into());
        assert_eq!(cpu(&db, &[]), None, "n2 has no KVM");
        assert!(add_defaults(&db, &mut BTreeMap::new())[0].contains("not found on n2"));
        db.properties.insert("cpu-models.n2".into(), r#"["Haswell-v4"]"#.into());
        assert_eq!(cpu(&db, &[]).unwrap(), "Haswell-v4,enforce");
        assert_eq!((cpu(&db, &[("Accelerator", "TCG")]), cpu(&db, &[("CPU", "host")])), (None, None));
    }

    #[test]
    fn a_machine_type_that_a_node_lacks_is_named() {
        let mut db = Bed::nodes(3).db;
        db.properties.insert("machine-types.n1".into(), r#"["pc-q35-7.2","pc-q35-10.0"]"#.into());
        db.properties.insert("machine-types.n2".into(), r#"["pc-q35-7.2"]"#.into());
        db.properties.insert("machine-types.n3".into(), "[]".into());
        let warning = |machine: &str| {
            type_warning(
                &db,
                &Resource { properties: [("machine".into(), machine.into())].into(), ..Resource::default() },
            )
        };
        assert!(warning("PC-Q35-10.0").unwrap().contains("cannot start on n2, where"));
        assert_eq!((warning("pc-q35-7.2"), warning("q35")), (None, None));
    }

    #[test]
    fn a_new_vm_gets_the_machine_type_that_all_nodes_have_recorded() {
        let mut db = Bed::nodes(2).db;
        db.properties.insert("machine-types.n1".into(), r#"["pc-q35-7.2","pc-q35-10.0"]"#.into());
        let mut properties = BTreeMap::new();
        assert!(add_defaults(&db, &mut properties)[0].contains("n2 has not reported"));
        assert!(properties.contains_key(GENERATION_ID) && !properties.contains_key("machine"));
        db.properties.insert("machine-types.n2".into(), r#"["pc-q35-7.2"]"#.into());
        assert_eq!(add_defaults(&db, &mut properties), Vec::<String>::new());
        assert_eq!(properties["machine"].as_deref(), Some("pc-q35-7.2"));
    }
}
