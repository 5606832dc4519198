//! The running configuration of a VM, and the changes that wait for its next cold start.
//!
//! A guest's memory is valid only with the devices and files that it was started with. These properties are recorded in
//! [`super::command::Hardware`] and travel with the memory: to the next resource host, the target of a migration, and a saved state.

use super::addresses::ADDRESSES;
use super::edit::{PREVIOUS_NVRAM, PREVIOUS_SAVED_STATE};
use csv_resource_api::settings::{Properties, text};
use std::collections::BTreeSet;

/// The only secret. It is neither recorded nor reported.
pub(crate) const SECRET: &str = "vnc_password";
/// Properties that the guest cannot observe. A node that takes the guest over uses their current values.
const HOST_SIDE: [&str; 10] = [
    SECRET,
    "agent_timeout_s",
    "shutdown_timeout_s",
    "offline_action",
    "on_guest_shutdown",
    "migration_bandwidth_mib",
    "migration_downtime_ms",
    "migration_ports",
    PREVIOUS_NVRAM,
    PREVIOUS_SAVED_STATE,
];

/// A property whose configured value differs from the one that the guest runs with. `None` means not set.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Difference {
    /// Name of the property.
    pub property: String,
    /// The value in effect.
    pub running: Option<String>,
    /// The value for the next cold start.
    pub configured: Option<String>,
}

impl Difference {
    /// Would the guest's memory be invalid with the configured value?
    #[must_use]
    pub fn affects_guest(&self) -> bool {
        !HOST_SIDE.contains(&self.property.as_str())
    }
}

fn only(properties: &Properties, keep: impl Fn(&str) -> bool) -> Properties {
    let kept = properties.iter().filter(|(name, _)| keep(name));
    kept.map(|(name, value)| (name.clone(), value.clone())).collect()
}

/// The properties that stay fixed for as long as the guest's memory exists.
pub(crate) fn fixed(properties: &Properties) -> Properties {
    only(properties, |name| !HOST_SIDE.contains(&name))
}

/// The properties with which to continue a guest that was started with `started`.
#[must_use]
pub fn effective(started: &Properties, configured: &Properties) -> Properties {
    let mut properties = only(configured, |name| HOST_SIDE.contains(&name));
    properties.extend(fixed(started));
    properties
}

/// The properties that may be shown.
pub(crate) fn public(properties: &Properties) -> Properties {
    only(properties, |name| name != SECRET)
}

/// The edits that have not taken effect. Omits the password, and properties that the cluster derives from other edits.
#[must_use]
pub fn differences(running: &Properties, configured: &Properties) -> Vec<Difference> {
    let known = super::properties::info().properties;
    let names: BTreeSet<&String> = running.keys().chain(configured.keys()).collect();
    let differ = |name: &String| {
        let default = known.iter().find(|known| known.names(name)).and_then(|known| known.default.as_deref());
        let (old, new) = (text(running, name), text(configured, name));
        let hidden = [SECRET, ADDRESSES, PREVIOUS_NVRAM, PREVIOUS_SAVED_STATE].contains(&name.as_str());
        (!hidden && old.or(default) != new.or(default)).then(|| Difference {
            property: name.clone(),
            running: old.map(str::to_owned),
            configured: new.map(str::to_owned),
        })
    };
    names.into_iter().filter_map(differ).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use csv_resource_api::testbed::properties;

    #[test]
    fn devices_come_from_the_start_and_host_settings_from_the_configuration() {
        let started = properties(&[("disk", "/a"), ("migration_ports", "1-2"), ("vnc_password", "old")]);
        let configured = properties(&[("disk", "/b"), ("disk1", "/c"), ("vnc_password", "new")]);
        assert_eq!(fixed(&started), properties(&[("disk", "/a")]));
        assert_eq!(effective(&started, &configured), properties(&[("disk", "/a"), ("vnc_password", "new")]));
    }

    #[test]
    fn defaults_and_secrets_are_no_pending_changes() {
        let running = properties(&[("disk", "/a"), ("disk1", "/cd")]);
        let configured =
            properties(&[("disk", "/a"), ("cpus", "1"), ("vnc_password", "x"), ("offline_action", "save")]);
        let found = differences(&running, &configured);
        let found: Vec<_> = found.iter().map(|of| (of.property.as_str(), of.affects_guest())).collect();
        assert_eq!(found, [("disk1", true), ("offline_action", false)]);
    }
}
