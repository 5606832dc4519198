//! The objects whose routes take `If-Match`.

use crate::call::NOTIFICATIONS;
use crate::web::SETTINGS;
use csv_cluster::db::ClusterDb;
use csv_tasks::config::schedule::DEFINITIONS;
use csv_tasks::property_revision;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Versioned {
    Resource,
    Schedule,
    Web,
    Notifications,
}

impl Versioned {
    /// The object that a route at or below this path edits.
    pub(crate) fn at(path: &str) -> Option<Versioned> {
        let all = [
            ("/v1/vms/{name}", Versioned::Resource),
            ("/v1/resources/{name}", Versioned::Resource),
            ("/v1/snapshot-schedules/{name}", Versioned::Schedule),
            ("/v1/web", Versioned::Web),
            ("/v1/notifications", Versioned::Notifications),
        ];
        all.into_iter().find(|(start, _)| path.starts_with(start)).map(|(_, object)| object)
    }

    /// `name` is the one in the path, if there is one.
    pub(crate) fn revision(self, db: &ClusterDb, name: &str) -> Option<u64> {
        match self {
            Versioned::Resource => db.resources.get(name).map(|resource| resource.revision),
            Versioned::Schedule => Some(property_revision(db, DEFINITIONS.key(name).name())),
            Versioned::Web => Some(property_revision(db, SETTINGS.name())),
            Versioned::Notifications => Some(property_revision(db, NOTIFICATIONS.name())),
        }
    }

    pub(crate) fn title(self, name: &str) -> String {
        match self {
            Versioned::Resource => name.to_owned(),
            Versioned::Schedule => format!("schedule {name}"),
            Versioned::Web => "the web configuration".to_owned(),
            Versioned::Notifications => "the list of alert recipients".to_owned(),
        }
    }
}
