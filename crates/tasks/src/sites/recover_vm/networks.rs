//! Gives a copy from another site this site's bridges, VLANs, addresses and read-only disks, and records the way back.

use super::{Mode, RecoverVm, Source};
use crate::node::{names, paths};
use crate::sites::{isolation, map};
use crate::{Backend, Result, Running};
use csv_api_client::model::{Problem, ProblemKind};
use csv_cluster::db::ClusterDb;
use csv_vm::fit::{self, Need};
use csv_vm::qemu::{cloud_copy, cloud_init};
use csv_vm::references::{Network, References, retag};
use ipnet::IpNet;
use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

type Properties = BTreeMap<String, String>;

impl RecoverVm {
    pub(super) fn network(&self) -> Network {
        let default = if self.mode == Mode::Isolated { Network::Removed } else { Network::default() };
        self.site.network.clone().unwrap_or(default)
    }

    pub(super) fn map_networks(&mut self, found: &References) -> Result<()> {
        let site = &mut self.site;
        let bridges = map::cards(&site.map.bridges, &found.bridges);
        if let Some(Network::Test(bridge)) = &site.network {
            isolation::check(bridge, bridges.into_values())?;
        } else if self.mode != Mode::Isolated {
            site.vlans = map::cards(&site.map.vlans, &found.vlans);
            (site.back.bridges, site.back.vlans) =
                (map::reversed(&found.bridges, &bridges), map::reversed(&found.vlans, &site.vlans));
            site.network = Some(Network::Mapped(bridges));
        }
        cloud_copy::readdress(&mut self.label.properties.clone(), |old| {
            let new = map::address(&site.map, old);
            site.back.subnets.insert(IpNet::from(new).to_string(), IpNet::from(old).to_string());
            new
        });
        Ok(())
    }

    /// Edits the properties of a built-in VM. The guest of a test sees what it would after a failover.
    pub(super) fn connect_cards(&self, db: &ClusterDb, properties: &mut Properties) {
        let (cluster, name, mut original) = (
            self.label.cluster.unwrap_or(db.id).to_string(),
            &self.label.name,
            self.label.properties.clone(),
        );
        for of in [&mut *properties, &mut original] {
            cloud_copy::readdress(of, |old| map::address(&self.site.map, old));
        }
        retag(properties, &self.site.vlans);
        self.network().apply(properties, &csv_vm::qemu::mac_addresses(&cluster, name, &original));
        match self.mode {
            Mode::Original => {}
            // It is a new instance.
            Mode::Copy => drop(properties.remove(cloud_init::COPY)),
            Mode::Isolated => cloud_copy::keep_instance(properties, (&cluster, name), &original),
        }
    }

    fn missing_bridge(&self, db: &ClusterDb) -> Option<String> {
        let mut needs = fit::needs_of_machine(&self.properties(db));
        needs.retain(|need| matches!(need, Need::Bridge { .. }) && self.label.kind == names::MACHINE);
        fit::Host::default().obstacle(&needs)
    }

    /// Refuses a built-in VM that is to start, and needs a bridge that this node lacks.
    pub fn check_bridges(&self, node: &dyn Backend, db: &ClusterDb) -> Result<()> {
        let Some(lack) = self.missing_bridge(db).filter(|_| self.starts()) else { return Ok(()) };
        let detail = format!("node {} of {} {lack}", node.config().node, db.name);
        Err(Problem::new(ProblemKind::Conflict, detail, "Create it, or map it with `csvctl site map`."))
    }

    /// Tells of networks of another site that a built-in VM keeps or loses.
    pub(super) fn note_networks(&self, task: &Running, db: &ClusterDb) {
        let (new, is_foreign) =
            (self.properties(db), self.label.cluster.is_some_and(|cluster| cluster != db.id));
        let [old_address, address] = [db.resources.get(&self.name).map(|vm| &vm.properties), Some(&new)]
            .map(|of| of?.get(cloud_init::ADDRESS));
        if let Some((old, new)) = old_address.zip(address).filter(|(old, new)| is_foreign && old != new) {
            task.note([format!(
                "warning: it has the address {new} from the other site, and had {old} before"
            )]);
        }
        if let (Source::Backup { .. }, true) = (&self.source, is_foreign) {
            let is_mapped = |key: &&String| {
                (key.starts_with("nic") || *key == cloud_init::ADDRESS) && self.mode == Mode::Original
            };
            let mapped = new
                .iter()
                .filter(|(key, value)| is_mapped(key) && self.label.properties.get(*key) != Some(value));
            task.note(mapped.map(|(key, value)| {
                format!("the backup is from another site, so {key} was mapped to {value}")
            }));
            task.note(
                self.missing_bridge(db)
                    .map(|lack| format!("warning: the backup is from another site, and this node {lack}")),
            );
        }
    }

    pub(super) fn map_disks(&mut self, task: &Running, db: &ClusterDb, found: &References) {
        for path in &found.read_only_disks {
            let mapped = map::path(&self.site.map, path.as_ref());
            let wanted = mapped.as_ref().map_or(path.clone(), |mapped| mapped.display().to_string());
            let mapped =
                self.stand_in(task, db, &wanted).map_or(wanted, |mapped| mapped.display().to_string());
            self.site.back.paths.insert(mapped.clone(), path.clone());
            if mapped != *path {
                self.renames.entry(path.clone()).or_insert(mapped);
            }
        }
    }

    /// A copy has no read-only disks, such as ISO images. One whose volume does not exist here gets the same path on the VM's volume,
    /// or on the one where the VM has it already.
    fn stand_in(&self, task: &Running, db: &ClusterDb, path: &str) -> Option<PathBuf> {
        let mut below = Path::new(path).strip_prefix(&task.node().config().mount_dir).ok()?.iter();
        below.next().filter(|name| db.find_directory(&name.to_string_lossy()).is_none())?;
        let own = db.resources.get(&self.name).filter(|vm| vm.kind == names::MACHINE);
        let mut own = own
            .into_iter()
            .flat_map(|vm| References::of_properties(&vm.properties).read_only_disks)
            .map(PathBuf::from);
        let default =
            paths::absolute(task, &self.files.values().next()?.volume, &below.as_path().to_string_lossy());
        let mapped = own.find(|own| own.ends_with(below.as_path())).unwrap_or(default);
        task.note([format!("the volume of {path} does not exist here, so the VM uses {}", mapped.display())]);
        Some(mapped)
    }
}
