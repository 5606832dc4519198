//! How the host's iSCSI initiator is set up, and by which names the storage knows the host.

use super::command::Asker;
use super::{Initiator, InitiatorKind, IscsiTarget};
use csv_sys::child::Output;
use std::fs;
use std::path::Path;

const DEFAULTS: &str = "/etc/iscsi/iscsid.conf";

/// Targets that the host knows. The first is none: it has what `iscsid.conf` gives to new targets.
pub(super) fn targets(asker: &Asker) -> Vec<IscsiTarget> {
    let defaults = fs::read_to_string(DEFAULTS).ok().map(|text| target(&text));
    // Without any record it fails, and says so.
    let known = asker.ask("iscsiadm", &["-m", "node", "-o", "show"]).and_then(Output::ok);
    defaults.into_iter().chain(records(&known.unwrap_or_default())).collect()
}

/// Records as iscsiadm prints them.
fn records(text: &str) -> Vec<IscsiTarget> {
    text.split("# BEGIN RECORD").skip(1).map(target).collect()
}

/// One record, or `iscsid.conf`.
fn target(text: &str) -> IscsiTarget {
    let mut target = IscsiTarget::default();
    for line in text.lines().filter(|line| !line.trim_start().starts_with('#')) {
        let Some((key, value)) = line.split_once('=') else { continue };
        let value = value.trim();
        let number = value.parse().ok();
        match key.trim() {
            "node.name" => value.clone_into(&mut target.name),
            "node.conn[0].address" => value.clone_into(&mut target.portal),
            "node.startup" => target.starts_at_boot = value == "automatic" || value == "onboot",
            "node.session.timeo.replacement_timeout" => target.replacement_timeout_s = number,
            "node.conn[0].timeo.noop_out_interval" => target.noop_interval_s = number,
            "node.conn[0].timeo.noop_out_timeout" => target.noop_timeout_s = number,
            _ => {}
        }
    }
    target
}

/// Names by which storage tells this host from others.
pub(super) fn initiators() -> Vec<Initiator> {
    let read = |path: &str| fs::read_to_string(path).unwrap_or_default();
    let mut found = Vec::new();
    let mut add = |kind, name: &str| {
        if !name.trim().is_empty() {
            found.push(Initiator { kind, name: name.trim().to_owned() });
        }
    };
    if let Some(name) = initiator_name(&read("/etc/iscsi/initiatorname.iscsi")) {
        add(InitiatorKind::Iscsi, name);
    }
    add(InitiatorKind::NvmeHost, &read("/etc/nvme/hostnqn"));
    add(InitiatorKind::NvmeHostId, &read("/etc/nvme/hostid"));
    for host in fs::read_dir(Path::new("/sys/class/fc_host")).into_iter().flatten().flatten() {
        add(
            InitiatorKind::FibreChannel,
            &fs::read_to_string(host.path().join("port_name")).unwrap_or_default(),
        );
    }
    found
}

fn initiator_name(text: &str) -> Option<&str> {
    text.lines().find_map(|line| line.trim().strip_prefix("InitiatorName=")).map(str::trim)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn records_and_defaults_are_understood() {
        let found = records(include_str!("samples/iscsiadm-node.txt"));
        let wanted = IscsiTarget {
            name: "iqn.2024-01.org.csvfs:storage".into(),
            portal: "10.92.1.9".into(),
            starts_at_boot: false,
            replacement_timeout_s: Some(120),
            noop_interval_s: Some(5),
            noop_timeout_s: Some(5),
        };
        assert_eq!(found, [wanted]);
        assert_eq!(records("iscsiadm: No records found"), []);
        let defaults = target(
            "#node.startup = manual\nnode.startup = automatic\nnode.session.timeo.replacement_timeout = -1",
        );
        assert!(defaults.starts_at_boot && defaults.name.is_empty());
        assert_eq!(defaults.replacement_timeout_s, Some(-1));
    }

    #[test]
    fn the_initiator_has_the_name_that_is_not_a_comment() {
        let text = "## DO NOT EDIT\n# InitiatorName=iqn.x\nInitiatorName=iqn.1993-08.org.debian:01:4fdd\n";
        assert_eq!(initiator_name(text), Some("iqn.1993-08.org.debian:01:4fdd"));
        assert_eq!(initiator_name("GenerateName=yes\n"), None);
    }
}
