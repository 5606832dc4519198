//! Which machine types a node's QEMU has, and the newest one that all nodes have.
//!
//! A guest migrates only to a QEMU that has its versioned type. The aliases `q35` and `pc` stand for the newest type of the QEMU that
//! starts the guest, which then cannot move to a node that has not been upgraded yet.

use std::collections::BTreeSet;
use std::process::Command;

const Q35: &str = "pc-q35-";
const I440FX: &str = "pc-i440fx-";
const PROBE_LIMIT: std::time::Duration = std::time::Duration::from_secs(30);

/// Reads the property `machine`.
pub(super) fn parse(text: &str) -> Result<String, String> {
    let name = text.to_ascii_lowercase();
    let is_plain = |suffix: &str| {
        !suffix.is_empty() && suffix.chars().all(|c| c.is_ascii_alphanumeric() || matches!(c, '.' | '-'))
    };
    if name == "q35"
        || name == "pc"
        || name.strip_prefix(Q35).or(name.strip_prefix(I440FX)).is_some_and(is_plain)
    {
        return Ok(name);
    }
    Err(format!(
        "machine takes q35, pc or a versioned type such as {Q35}10.0 or {I440FX}10.0, not \"{text}\""
    ))
}

pub(super) fn is_i440fx(name: &str) -> bool {
    name == "pc" || name.starts_with(I440FX)
}

/// False for the aliases, which every QEMU has.
#[must_use]
pub fn is_versioned(name: &str) -> bool {
    name.starts_with(Q35) || name.starts_with(I440FX)
}

/// The versioned types of this node. Empty without QEMU, and `None` if QEMU has failed.
#[must_use]
pub fn available() -> Option<BTreeSet<String>> {
    let program = super::process::installed_name(super::config::QEMU);
    if !super::process::is_installed(program) {
        return Some(BTreeSet::new());
    }
    let list =
        csv_sys::child::run(Command::new(program).args(["-machine", "help"]), PROBE_LIMIT).ok()?.ok().ok()?;
    let names = list.lines().filter_map(|line| line.split_whitespace().next());
    Some(names.filter(|name| is_versioned(name)).map(str::to_owned).collect())
}

/// Red Hat's builds have only types of their own.
fn version(name: &str) -> Option<Vec<u32>> {
    name.strip_prefix(Q35)?.trim_start_matches("rhel").split('.').map(|part| part.parse().ok()).collect()
}

/// The value of the property `machine` for a new VM, from the types of each node. Nodes without QEMU do not count.
#[must_use]
pub fn newest_common(nodes: &[BTreeSet<String>]) -> Option<String> {
    let is_common = |name: &&String| nodes.iter().all(|node| node.is_empty() || node.contains(*name));
    nodes
        .iter()
        .flatten()
        .filter(is_common)
        .filter_map(|name| Some((version(name)?, name)))
        .max()
        .map(|(_, name)| name.clone())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_newest_type_is_one_that_every_qemu_has() {
        let newest = |nodes: &[&str]| {
            newest_common(&Vec::from_iter(
                nodes.iter().map(|node| node.split_whitespace().map(str::to_owned).collect()),
            ))
        };
        let (new, old) = ("pc-q35-7.2 pc-q35-9.2 pc-q35-10.0", "pc-q35-2.12 pc-q35-7.2");
        assert_eq!(newest(&[new, ""]).unwrap(), "pc-q35-10.0");
        assert_eq!(newest(&[new, old]).unwrap(), "pc-q35-7.2");
        assert_eq!(newest(&["pc-i440fx-10.0"]), None);
        assert_eq!(newest(&["pc-q35-rhel9.6.0 pc-q35-rhel10.0.0"]).unwrap(), "pc-q35-rhel10.0.0");
        assert_eq!((newest(&[new, "pc-q35-rhel9.6.0"]), newest(&[""])), (None, None));
    }

    #[test]
    fn a_type_carries_no_options() {
        assert_eq!(parse("PC-Q35-7.2").unwrap(), "pc-q35-7.2");
        for wrong in ["pc-q35-", "pc-q35-7.2,firmware=/etc/shadow", "microvm", "none"] {
            assert!(parse(wrong).is_err(), "{wrong}");
        }
    }

    #[test]
    fn the_installed_qemu_lists_its_types() {
        csv_test_support::unless_installed("qemu-system-x86_64");
        assert!(parse(&newest_common(&[available().unwrap()]).unwrap()).is_ok());
    }
}
