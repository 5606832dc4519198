//! What an administrator has set for a volume. Each setting is stored as a property, which every release reads.

use super::keys::{control_key, maintenance_key, redirect_key, redirect_nodes_key};
use crate::db::{ClusterDb, Command};
use csv_types::NodeId;
use csv_types::admin::ControlChoice;
use std::collections::BTreeSet;

/// The settings of one volume.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct VolumeSettings {
    /// All nodes send their data through the coordinator's file system.
    pub redirect_all: bool,
    /// These nodes do.
    pub redirect_nodes: BTreeSet<NodeId>,
    /// Data I/O is paused.
    pub maintenance: bool,
    /// The transport of the control protocol.
    pub control: ControlChoice,
}

impl VolumeSettings {
    #[must_use]
    pub fn of(db: &ClusterDb, volume: &str) -> VolumeSettings {
        let get = |key: fn(&str) -> String| db.properties.get(&key(volume));
        let nodes = get(redirect_nodes_key).into_iter().flat_map(|list| list.split(','));
        VolumeSettings {
            redirect_all: get(redirect_key).is_some(),
            redirect_nodes: nodes.filter_map(|id| id.parse().ok().map(NodeId)).collect(),
            maintenance: get(maintenance_key).is_some(),
            control: get(control_key).and_then(|word| ControlChoice::from_word(word)).unwrap_or_default(),
        }
    }
}

/// A new value for one field of [`VolumeSettings`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum VolumeSetting {
    RedirectAll(bool),
    RedirectNodes(BTreeSet<NodeId>),
    Maintenance(bool),
    Control(ControlChoice),
}

impl VolumeSetting {
    /// The command that stores it. A default is stored by removing the property.
    #[must_use]
    pub fn command(self, volume: &str) -> Command {
        let (key, value) = match self {
            VolumeSetting::RedirectAll(on) => (redirect_key(volume), on.then(|| "on".to_owned())),
            VolumeSetting::Maintenance(on) => (maintenance_key(volume), on.then(|| "on".to_owned())),
            VolumeSetting::RedirectNodes(nodes) => {
                let ids: Vec<String> = nodes.iter().map(|node| node.0.to_string()).collect();
                (redirect_nodes_key(volume), (!ids.is_empty()).then(|| ids.join(",")))
            }
            VolumeSetting::Control(choice) => {
                (control_key(volume), (choice != ControlChoice::Auto).then(|| choice.word().to_owned()))
            }
        };
        Command::Property { key, value }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn settings_are_stored_as_earlier_releases_store_them() {
        let (mut db, nodes) = (ClusterDb::default(), BTreeSet::from([NodeId(2), NodeId(10)]));
        assert_eq!(VolumeSettings::of(&db, "V"), VolumeSettings::default());
        for (setting, default, key, value) in [
            (VolumeSetting::RedirectAll(true), VolumeSetting::RedirectAll(false), "volume.V.redirect", "on"),
            (
                VolumeSetting::RedirectNodes(nodes.clone()),
                VolumeSetting::RedirectNodes([].into()),
                "volume.V.redirect-nodes",
                "2,10",
            ),
            (
                VolumeSetting::Maintenance(true),
                VolumeSetting::Maintenance(false),
                "volume.V.maintenance",
                "on",
            ),
            (
                VolumeSetting::Control(ControlChoice::Smb),
                VolumeSetting::Control(ControlChoice::Auto),
                "volume.V.control",
                "smb",
            ),
        ] {
            assert_eq!(
                setting.command("V"),
                Command::Property { key: key.into(), value: Some(value.into()) }
            );
            assert_eq!(default.command("V"), Command::Property { key: key.into(), value: None });
            db.properties.insert(key.into(), value.into());
        }
        let all = VolumeSettings {
            redirect_all: true,
            redirect_nodes: nodes,
            maintenance: true,
            control: ControlChoice::Smb,
        };
        assert_eq!(VolumeSettings::of(&db, "V"), all);
    }
}
