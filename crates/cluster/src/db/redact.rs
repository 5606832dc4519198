//! Hides the properties of resources that [`csv_types::hidden`] names.

use super::ClusterDb;
pub use csv_types::hidden::{NOT_SHOWN, is_secret_property};
use csv_types::hidden::{is_free_text, variable};

/// Hides the value of a property. The name of an environment variable stays.
pub fn hide(name: &str, value: &mut String) {
    *value = match variable(name, value) {
        Some((variable, _)) => format!("{variable}={NOT_SHOWN}"),
        None => NOT_SHOWN.to_owned(),
    };
}

/// Hides every property of a resource that may hold a secret under any name.
pub fn hide_free_text(db: &mut ClusterDb) {
    for resource in db.resources.values_mut() {
        for (name, value) in &mut resource.properties {
            if is_free_text(&resource.kind, name) {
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
