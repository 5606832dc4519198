//! What every resource type builds on: the trait, properties, child processes and the mount table. `csv-vm` has the types for
//! virtual machines; `csv-resource-host` has the other types and the process that hosts them.

#![deny(unsafe_code)]

pub mod api;
pub mod holders;
pub mod mounts;
pub mod processes;
pub mod run;
pub mod settings;
#[doc(hidden)]
#[allow(clippy::unwrap_used, clippy::new_without_default, reason = "only tests call it")]
pub mod testbed;

use api::{Context, Failure};
use std::fmt::Write as _;
use std::path::{Path, PathBuf};

/// Whether this process runs in a lab, which has resource types and hooks for injecting faults.
#[must_use]
pub fn has_test_hooks() -> bool {
    std::env::var_os("CSV_RHS_TEST_TYPES").is_some_and(|value| value == "1")
}

/// `None` if the file is missing.
pub fn if_exists<T>(result: std::io::Result<T>) -> std::io::Result<Option<T>> {
    match result {
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => Ok(None),
        result => result.map(Some),
    }
}

/// Keeps what a next host needs.
///
/// # Errors
/// See [`Services::save`](crate::api::Services::save).
pub fn keep(context: &Context, state: &impl serde::Serialize) -> Result<(), Failure> {
    context.save(Some(serde_json::to_value(state).map_err(Failure::new)?))
}

/// A file name for a resource's name, which may contain anything.
pub fn file_name(name: &str) -> String {
    let mut text = String::with_capacity(name.len());
    for (at, byte) in name.bytes().enumerate() {
        if byte.is_ascii_alphanumeric() || matches!(byte, b'-' | b'_' | b' ') || (byte == b'.' && at > 0) {
            text.push(char::from(byte));
        } else {
            // Writing to a String cannot fail.
            let _ = write!(text, "%{byte:02X}");
        }
    }
    text
}

/// Where a host keeps what a next one needs of a resource; it is there while something of the resource may be on this node.
#[must_use]
pub fn state_file(run_dir: &Path, resource: &str) -> PathBuf {
    run_dir.join("rhs/state").join(format!("{}.json", file_name(resource)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_become_file_names() {
        assert_eq!(file_name("web 1.a"), "web 1.a");
        assert_eq!(file_name("../x"), "%2E.%2Fx");
        assert_eq!(file_name("ä"), "%C3%A4");
    }
}
