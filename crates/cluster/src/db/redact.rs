//! Which properties of resources may be shown.
//!
//! A secret that is known by its name ([`is_secret_property`]) never leaves csvd. Free text, such as a command line, can hold
//! a password under any name: an administrator sees it in the resource itself, but not in a dump, which gets passed on.

use super::{ClusterDb, is_secret};

/// Stands for a value that is hidden.
pub const NOT_SHOWN: &str = "(not shown)";

/// Built-in types. Scripts aside, each of their properties has a known meaning; those of agents and libraries do not.
const BUILT_IN: [&str; 10] = [
    "ClusterSharedVolume",
    "FileShare",
    "GenericApplication",
    "GenericScript",
    "IPAddress",
    "LibvirtDomain",
    "LoadBalancer",
    "NetworkName",
    "PhysicalDisk",
    "VirtualMachine",
];
/// Properties of built-in types that are passed to another program as they are; some are numbered.
const FREE_TEXT: [&str; 4] = ["command", "env", "extra_args", "parameter"];

/// True if the property is a secret by its name, or sets an environment variable that is.
#[must_use]
pub fn is_secret_property(name: &str, value: &str) -> bool {
    is_secret(name) || variable(name, value).is_some_and(is_secret)
}

/// The name of the environment variable that the property sets.
fn variable<'a>(name: &str, value: &'a str) -> Option<&'a str> {
    value.split_once('=').filter(|_| name.starts_with("env")).map(|(variable, _)| variable)
}

/// Hides the value of a property. The name of an environment variable stays.
pub fn hide(name: &str, value: &mut String) {
    *value = match variable(name, value).filter(|_| !is_secret(name)) {
        Some(variable) => format!("{variable}={NOT_SHOWN}"),
        None => NOT_SHOWN.to_owned(),
    };
}

/// Hides every property of a resource that may hold a secret under any name.
pub fn hide_free_text(db: &mut ClusterDb) {
    for resource in db.resources.values_mut() {
        let is_known = BUILT_IN.contains(&resource.kind.as_str());
        for (name, value) in &mut resource.properties {
            if !is_known || FREE_TEXT.iter().any(|free| name.starts_with(free)) {
                hide(name, value);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::db::tests::{Bed, new_resource};
    use crate::db::{Command, GroupPolicy};

    fn with(kind: &str, properties: &[(&str, &str)]) -> ClusterDb {
        let mut bed = Bed::nodes(1);
        bed.ok(Command::GroupAdd { name: "g".into(), policy: GroupPolicy::default() });
        let mut resource = new_resource("r", "g", "");
        resource.kind = kind.into();
        resource.properties = properties.iter().map(|&(name, value)| (name.into(), value.into())).collect();
        bed.ok(Command::ResourceAdd { resource });
        bed.db
    }

    #[test]
    fn a_dump_has_no_free_text() {
        for (kind, name, value, shown) in [
            ("GenericApplication", "command", "/bin/db -pXX", NOT_SHOWN),
            ("GenericApplication", "env2", "DSN=db://u:XX@h/?a=b", "DSN=(not shown)"),
            ("GenericApplication", "directory", "/srv", "/srv"),
            ("GenericScript", "parameter3", "XX", NOT_SHOWN),
            ("VirtualMachine", "extra_args", "-object secret,data=XX", NOT_SHOWN),
            ("VirtualMachine", "memory_mib", "512", "512"),
            ("ocf:heartbeat:mysql", "additional_parameters", "-pXX", NOT_SHOWN),
        ] {
            let mut db = with(kind, &[(name, value)]).without_secrets();
            hide_free_text(&mut db);
            assert_eq!(db.resources["r"].properties[name], shown);
            assert!(!String::from_utf8(db.encode_snapshot()).unwrap().contains("XX"), "{name}");
        }
    }

    #[test]
    fn a_variable_that_is_named_like_a_secret_never_leaves_csvd() {
        let properties = [("env", "DB_PASSWORD=XX"), ("env2", "LANG=C"), ("env3", "PASSWORD_FILE=/etc/p")];
        let db = with("GenericApplication", &properties).without_secrets();
        let shown: Vec<&String> = db.resources["r"].properties.values().collect();
        assert_eq!(shown, ["DB_PASSWORD=(not shown)", "LANG=C", "PASSWORD_FILE=/etc/p"]);
    }
}
