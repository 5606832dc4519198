//! Describes a resource and this node to a resource host.

use crate::node::LocalNode;
use csv_cluster::db::{ClusterDb, Group, LibraryType, Resource};
use csv_cluster::groups::expr::Expr;
use csv_resource_host::api::{Dependency, NodeInfo, Spec};
use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;

pub(super) fn resources_of(db: &ClusterDb, group: &str) -> BTreeMap<String, Resource> {
    let own = db.resources.iter().filter(|(_, resource)| resource.group == group);
    own.map(|(name, resource)| (name.clone(), resource.clone())).collect()
}

pub(super) fn spec_of(
    group: &Group,
    generation: u64,
    resources: &BTreeMap<String, Resource>,
    libraries: &BTreeMap<String, LibraryType>,
    resource: &Resource,
) -> Spec {
    let policy = &resource.policy;
    Spec {
        name: resource.name.clone(),
        kind: resource.kind.clone(),
        group: group.name.clone(),
        properties: resource.properties.clone(),
        depends_on: needs(resources, resource),
        looks_alive_ms: policy.looks_alive_ms,
        is_alive_ms: policy.is_alive_ms,
        deadlock_timeout_ms: policy.deadlock_timeout_ms,
        pending_timeout_ms: policy.pending_timeout_ms,
        generation,
        library: libraries.get(&resource.kind).map(|library| PathBuf::from(&library.library)),
    }
}

/// Everything that a resource depends on, directly or not.
fn needs(resources: &BTreeMap<String, Resource>, resource: &Resource) -> Vec<Dependency> {
    let names = |resource: &Resource| -> Vec<String> {
        let parsed = Expr::parse(&resource.depends).unwrap_or(Expr::Nothing);
        parsed.names().into_iter().map(str::to_owned).collect()
    };
    let mut seen = BTreeSet::new();
    let mut to_look_at = names(resource);
    while let Some(name) = to_look_at.pop() {
        if let Some(needed) = resources.get(&name)
            && seen.insert(name)
        {
            to_look_at.extend(names(needed));
        }
    }
    let needed = seen.iter().filter_map(|name| resources.get(name));
    needed
        .map(|needed| Dependency {
            name: needed.name.clone(),
            kind: needed.kind.clone(),
            properties: needed.properties.clone(),
        })
        .collect()
}

pub(super) fn node_info(local: &LocalNode) -> NodeInfo {
    let own = local.db.read().nodes.get(&local.me()).map(|node| node.addr);
    let addr = own.or(local.config.addr).map(|addr| addr.to_string()).unwrap_or_default();
    NodeInfo {
        cluster: local.identity.cluster_name.clone(),
        cluster_id: local.identity.cluster_id.to_string(),
        node: local.identity.name.clone(),
        node_id: local.me().0,
        addr,
        run_dir: local.config.run_dir.clone(),
        state_dir: local.config.state_dir.clone(),
        mount_dir: local.config.mount_dir.clone(),
        secrets_dir: local.config.secrets_dir.clone(),
        luns: local.config.luns.clone(),
    }
}

/// Whether several nodes may have a resource of this type online at the same time.
pub(super) fn is_shared(kind: &str) -> bool {
    csv_resource_host::types::builtin()
        .iter()
        .map(|known| known.info())
        .any(|info| info.name == kind && info.shared)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_share_knows_what_its_name_stands_on() {
        let resource = |name: &str, depends: &str| {
            let resource = Resource { name: name.into(), depends: depends.into(), ..Resource::default() };
            (name.to_owned(), resource)
        };
        let resources = BTreeMap::from([
            resource("disk", ""),
            resource("a1", ""),
            resource("a2", ""),
            resource("name", "a1 or a2"),
            resource("share", "name and disk"),
            resource("other", ""),
        ]);
        let names: Vec<String> =
            needs(&resources, &resources["share"]).into_iter().map(|needed| needed.name).collect();
        assert_eq!(names, ["a1", "a2", "disk", "name"]);
        assert!(needs(&resources, &resources["disk"]).is_empty());
    }

    #[test]
    fn volumes_are_shared_and_disks_are_not() {
        assert!(is_shared("ClusterSharedVolume"));
        assert!(!is_shared("PhysicalDisk") && !is_shared("VirtualMachine"));
    }
}
