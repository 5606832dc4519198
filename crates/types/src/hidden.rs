//! Which properties of resources are hidden.
//!
//! A secret that is known by its name is hidden from everybody. Free text, such as a command line, can hold a password under any
//! name: an administrator sees it in the resource itself, but not in a dump or a message, which get passed on.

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
const FREE_TEXT: [&str; 6] =
    ["cloud_network_config", "cloud_user_data", "command", "env", "extra_args", "parameter"];

/// True if a property of this name is a secret itself, and not the place of one. Agents and libraries give no other sign.
#[must_use]
pub fn is_secret(property: &str) -> bool {
    let name = property.to_lowercase();
    let names_one = ["secret", "password", "passwd"].iter().any(|word| name.contains(word));
    names_one && !["_file", "_path"].iter().any(|end| name.ends_with(end))
}

/// True if the property is a secret by its name, or sets an environment variable that is.
#[must_use]
pub fn is_secret_property(name: &str, value: &str) -> bool {
    is_secret(name) || variable(name, value).is_some_and(|(variable, _)| is_secret(variable))
}

/// True if this property of a resource of type `kind` may hold a secret under any name.
#[must_use]
pub fn is_free_text(kind: &str, name: &str) -> bool {
    !BUILT_IN.contains(&kind) || FREE_TEXT.iter().any(|free| name.starts_with(free))
}

/// The name and value of the environment variable that the property sets.
#[must_use]
pub fn variable<'a>(name: &str, value: &'a str) -> Option<(&'a str, &'a str)> {
    value.split_once('=').filter(|_| name.starts_with("env") && !is_secret(name))
}
