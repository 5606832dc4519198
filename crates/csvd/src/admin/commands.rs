//! Checks an administrator's commands, and submits them.

use super::canonical;
use crate::consensus::Consensus;
use crate::groups::properties;
use crate::groups::service::GroupService;
use crate::node::{Failed, LocalNode};
use crate::san::scanner::{self, LunScanner};
use anyhow::{Context, Result, bail};
use csv_api_server::names;
use csv_cluster::db::volume::health::{damage_key, repair_key, sign_key};
use csv_cluster::db::{Applied, Command, Witness};
use csv_lun::{Lun, LunOptions};
use csv_resource_host::api::TypeInfo;
use csv_types::config::LocalConfig;
use csv_types::{NodeId, VolumeId, input};
use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;
use uuid::Uuid;

const LIMIT: Duration = Duration::from_secs(20);

/// A command would give a resource properties that its type does not accept.
#[derive(Debug, thiserror::Error)]
#[error("{0:#}")]
pub(crate) struct BadProperties(anyhow::Error);

pub(crate) struct Commands {
    pub(crate) node: LocalNode,
    pub(crate) consensus: Arc<Consensus>,
    pub(crate) groups: Arc<GroupService>,
}

impl Commands {
    pub(crate) fn order(&self, command: Command) -> Result<Applied> {
        let command = self.checked(command)?;
        Ok(self.node.runtime.block_on(self.consensus.order(command, LIMIT))?)
    }

    pub(crate) fn rehearse(&self, command: Command) -> Result<()> {
        let command = self.checked(command)?;
        let mut copy = self.node.db.read().clone();
        Ok(copy.apply(&command.by(self.node.me(), 0)).map(drop).map_err(Failed::Refused)?)
    }

    /// The command in its stored spelling, after the checks that the database cannot make.
    fn checked(&self, mut command: Command) -> Result<Command> {
        // A handler that read the database before the witness changed must not restore the previous one.
        if let Command::QuorumSet { config } = &command
            && config.witness != Witness::None
            && config.witness != self.node.db.read().quorum.witness
        {
            bail!("another request has changed the witness; check `csvctl quorum show`, and try again");
        }
        // An operation has checked its addresses while it could still be undone.
        let is_step = command.parts_mut().iter().any(|part| matches!(part, Command::Operation(_)));
        for part in command.parts_mut() {
            canonical::names(&self.node.db.read(), part)?;
            let kind_of =
                |name: &str| self.node.db.read().resources.get(name).map(|resource| resource.kind.clone());
            canonical::values(part, self.node.config.cluster_port, kind_of).map_err(BadProperties)?;
            properties::complete_new(&self.node.db.read(), part);
            *part = properties::complete_edit(&self.node.db.read(), part.clone());
            self.node
                .runtime
                .block_on(properties::check_resource(&self.groups, part))
                .map_err(BadProperties)?;
            if !is_step {
                properties::check_addresses(&self.node.db.read(), part).map_err(BadProperties)?;
            }
        }
        Ok(command)
    }

    pub(crate) fn record_repair(&self, key: String, value: Option<String>) -> Result<()> {
        let node = key.rsplit('-').next().and_then(|number| number.parse().ok()).unwrap_or(0);
        let is_of = |volume: &String| {
            [damage_key(volume), sign_key(volume), repair_key(volume, NodeId(node))].contains(&key)
        };
        if !self.node.db.read().volumes.keys().any(is_of) {
            bail!("{key} is not a repair record of any volume");
        }
        self.order(Command::Property { key, value }).map(drop)
    }

    pub(crate) fn add_volume(
        &self,
        name: &str,
        preferred: &[String],
        lun: Option<PathBuf>,
    ) -> Result<Applied> {
        let cluster = self.node.identity.cluster_id;
        let preferred = names::node_ids(&self.node.db.read(), preferred)?;
        let device = match lun.or_else(|| self.node.config.luns.get(name).cloned()) {
            Some(device) => device,
            None if !self.node.config.scan_luns => bail!(
                "this node does not scan its disks (scan_luns = false): set the device of {name} in [local.luns] \
             of /etc/csv/csv.toml and restart csvd"
            ),
            None => labelled(&self.node.config, name, cluster)?,
        };
        let lun = Lun::open(&device, LunOptions::default())?;
        let label = csv_lun::label::read_label(&lun)?.with_context(|| {
            format!("{} contains no csvfs volume; {}", device.display(), relabel_advice(name))
        })?;
        if label.cluster_id != cluster {
            bail!("{} belongs to another cluster (id {})", device.display(), label.cluster_id);
        }
        let name = input::find([&label.name], name)
            .with_context(|| format!("{} is volume {}, not {name}", device.display(), label.name))?;
        input::check_not_taken("volume", self.node.db.read().volumes.keys(), name)
            .map_err(anyhow::Error::msg)?;
        let command = Command::VolumeAdd {
            name: name.to_owned(),
            id: label.volume_id,
            fs: label.fs.as_str().to_owned(),
            preferred,
            label_epoch: label.epoch,
        };
        Ok(self.node.runtime.block_on(self.consensus.order(command, LIMIT))?)
    }

    pub(crate) fn catch_up(&self) -> Result<()> {
        self.node.runtime.block_on(self.consensus.see_all(LIMIT)).map_err(anyhow::Error::msg)
    }

    pub(crate) fn resource_types(&self, kind: Option<&str>) -> Result<Vec<TypeInfo>> {
        let db = self.node.db.read().clone();
        properties::describe(&db, kind)
    }
}

/// The disk with this cluster's volume of that name. If two volumes have the name, the administrator has to choose.
fn labelled(config: &LocalConfig, name: &str, cluster: Uuid) -> Result<PathBuf> {
    let disks = scanner::shareable_disks().context("the disks of this node cannot be listed")?;
    let volume_of = |disk: String| {
        let device = Path::new("/dev").join(disk);
        let lun = Lun::open(&device, LunOptions { read_only: true, ..LunOptions::default() }).ok()?;
        let label = csv_lun::label::read_label(&lun).ok()??;
        (label.cluster_id == cluster).then_some((label, device))
    };
    let volumes: Vec<_> = disks.into_iter().filter_map(volume_of).collect();
    let labels: BTreeSet<&String> = volumes.iter().map(|(label, _)| &label.name).collect();
    let name = input::find(labels, name).unwrap_or(name);
    let mut found: BTreeMap<VolumeId, Vec<PathBuf>> = BTreeMap::new();
    for (label, device) in volumes.iter().filter(|(label, _)| label.name == name) {
        found.entry(label.volume_id).or_default().push(device.clone());
    }
    // The scanner chooses among the paths and copies of one LUN.
    let device =
        LunScanner::default().find(config, &[(name.to_owned(), only_one(name, &found)?)]).remove(name);
    device.with_context(|| format!("the disk of volume {name} is no longer responding"))
}

fn relabel_advice(name: &str) -> String {
    format!(
        "if its label was lost, `csvctl volume create --lun DEVICE --name {name} --keep-data` writes a new one and keeps the files"
    )
}

fn only_one(name: &str, found: &BTreeMap<VolumeId, Vec<PathBuf>>) -> Result<VolumeId> {
    let mut ids = found.keys();
    match (ids.next(), ids.next()) {
        (Some(id), None) => Ok(*id),
        (None, _) => bail!(
            "no disk of this node has the label of volume {name} of this cluster; {}",
            relabel_advice(name)
        ),
        (Some(_), Some(_)) => {
            let shown = |(id, devices): (&VolumeId, &Vec<PathBuf>)| {
                let devices: Vec<String> =
                    devices.iter().map(|device| device.display().to_string()).collect();
                format!("{} (id {id})", devices.join(", "))
            };
            let shown: Vec<String> = found.iter().map(shown).collect();
            bail!(
                "{} volumes are named {name}: {}; select one with `csvctl volume add {name} --lun DEVICE`",
                found.len(),
                shown.join(" and ")
            )
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn of_two_volumes_with_one_name_the_administrator_chooses() {
        let (first, second) = (VolumeId(Uuid::from_u128(1)), VolumeId(Uuid::from_u128(2)));
        let paths = vec![PathBuf::from("/dev/dm-0"), PathBuf::from("/dev/sda")];
        let mut found = BTreeMap::from([(first, paths)]);
        assert_eq!(only_one("Data", &found).unwrap(), first, "paths of one LUN");
        found.insert(second, vec!["/dev/sdb".into()]);
        let refused = only_one("Data", &found).unwrap_err().to_string();
        for word in ["/dev/dm-0, /dev/sda", "/dev/sdb", &second.to_string(), "--lun DEVICE"] {
            assert!(refused.contains(word), "no {word} in: {refused}");
        }
        assert!(only_one("Data", &BTreeMap::new()).unwrap_err().to_string().contains("volume create"));
    }
}
