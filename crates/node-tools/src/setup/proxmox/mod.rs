//! `csvctl host setup proxmox`: the firewall, the LVM filter and vzdump of a Proxmox VE node, and a check that every node of
//! its cluster has the storage plugin.

pub(crate) mod firewall;
mod lvm_filter;
mod vzdump;

use super::is_wanted;
use crate::facts::lvm::{self, Coverage};
use crate::facts::proxmox::{self, Members, VZDUMP_CONFIG};
use crate::facts::{Asker, System};
use crate::node;
use crate::terminal::say;
use anyhow::{anyhow, bail, ensure};
use csv_types::config::LocalConfig;
use firewall::{Addition, Firewall, Traffic};
use std::fmt;
use std::path::Path;

/// What to do about a filter that is [`Coverage::Custom`].
pub(crate) const CUSTOM_FILTER_ADVICE: &str = "in /etc/lvm/lvm.conf, either end global_filter with \"r|.*|\" after accepting \
    the host's own disks, or remove its accept patterns and run `csvctl host setup proxmox`";

/// Shows the changes, and applies them if `yes` is set or the user confirms.
///
/// # Errors
/// This is no working Proxmox VE node, a change was declined or has failed, or a node lacks the plugin.
pub fn set_up(config: &LocalConfig, vzdump_tmpdir: Option<&Path>, yes: bool) -> anyhow::Result<()> {
    ensure!(
        rustix::process::geteuid().is_root(),
        "the setup requires root to change Proxmox VE's configuration; run `sudo csvctl host setup proxmox`"
    );
    let system = Asker::default();
    let members = members(&system)?;
    let tmpdir = vzdump_tmpdir.map(|dir| vzdump::checked_tmpdir(dir, &config.mount_dir)).transpose()?;
    let db = node::database(config).inspect_err(|error| {
        say(format_args!(
            "note: the firewall rules cover only this host and the default ports, because the csvfs cluster cannot be \
             queried ({error:#}). Run this command again when all nodes have joined."
        ));
    });
    let changes = plan(&system, &Traffic::of(config, db.ok().as_ref())?, tmpdir)?;
    apply(&system, &changes, || if yes { Ok(true) } else { is_wanted() })?;
    check_plugins(&system, &members)
}

fn members(system: &dyn System) -> anyhow::Result<Members> {
    ensure!(
        proxmox::is_installed(system),
        "Proxmox VE is not installed on this host ({} does not exist); run this command on a Proxmox VE node",
        csv_file_helper::proxmox::STORAGE_LAYER
    );
    Members::read(system).map_err(|why| {
        anyhow!("Proxmox VE's configuration is unavailable: {why}; check `systemctl status pve-cluster`")
    })
}

#[derive(Debug, PartialEq, Eq)]
enum Change {
    Firewall(Addition),
    LvmFilter(Vec<&'static str>),
    VzdumpTmpdir(String),
}

impl fmt::Display for Change {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Change::Firewall(addition) => write!(f, "cluster firewall: add {addition}"),
            Change::LvmFilter(patterns) => {
                write!(
                    f,
                    "LVM: append {} to global_filter, to hide attached disks",
                    lvm_filter::quoted(patterns)
                )
            }
            Change::VzdumpTmpdir(dir) => write!(f, "{VZDUMP_CONFIG}: set tmpdir to {dir}"),
        }
    }
}

/// The rules are added while the firewall is off too, so that enabling it later does not stall all disks.
fn plan(system: &dyn System, traffic: &Traffic, tmpdir: Option<String>) -> anyhow::Result<Vec<Change>> {
    let mut changes: Vec<Change> =
        Firewall::read(system)?.missing(traffic).into_iter().map(Change::Firewall).collect();
    match lvm::global_filter(system).map(|filter| lvm::coverage(&filter)) {
        Ok(Coverage::Hidden | Coverage::AllowList) => {}
        Ok(Coverage::Missing(patterns)) => changes.push(Change::LvmFilter(patterns)),
        Ok(Coverage::Custom) => say(format_args!(
            "note: LVM's global_filter is left alone because it has accept patterns. Before you attach disks, \
             {CUSTOM_FILTER_ADVICE}."
        )),
        Err(why) => say(format_args!(
            "note: LVM's global_filter is left alone because it cannot be read: {why}. Check `lvmconfig --validate`."
        )),
    }
    changes.extend(
        tmpdir.filter(|dir| proxmox::vzdump_tmpdir(system).as_ref() != Some(dir)).map(Change::VzdumpTmpdir),
    );
    Ok(changes)
}

fn apply(
    system: &dyn System,
    changes: &[Change],
    confirm: impl FnOnce() -> anyhow::Result<bool>,
) -> anyhow::Result<()> {
    if changes.is_empty() {
        say(format_args!("nothing to change on this node"));
        return Ok(());
    }
    for change in changes {
        say(format_args!("{change}"));
    }
    if !confirm()? {
        bail!("nothing was changed; use `--yes` to apply the changes without confirmation");
    }
    for change in changes {
        match change {
            Change::Firewall(addition) => addition.apply(system)?,
            Change::LvmFilter(patterns) => lvm_filter::add(system, patterns)?,
            Change::VzdumpTmpdir(dir) => vzdump::set_tmpdir(system, dir)?,
        }
    }
    say(format_args!("done; repeat this on every node that runs csvfs"));
    Ok(())
}

fn check_plugins(system: &dyn System, members: &Members) -> anyhow::Result<()> {
    let mut without = Vec::new();
    for (name, has_plugin) in members.plugins(system) {
        match has_plugin {
            Ok(true) => {}
            Ok(false) => without.push(name),
            Err(why) => {
                say(format_args!("note: cannot check {name}: {why}. Make sure that it has csvfs-proxmox."))
            }
        }
    }
    ensure!(
        without.is_empty(),
        "this node is set up, but the storage plugin is missing on {}. Any storage change made there would delete the csvfs \
         storages of the whole cluster; install the package csvfs-proxmox there",
        without.join(", ")
    );
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::firewall::tests::traffic;
    use super::*;
    use crate::fake_host::FakeHost;

    #[test]
    fn the_setup_converges() {
        let host = FakeHost::proxmox();
        let planned = |nodes| plan(&host, &traffic(nodes), Some("/scratch".into())).unwrap();
        apply(&host, &planned(2), || Ok(true)).unwrap();
        assert_eq!(planned(2), []);
        apply(&host, &[], || panic!("there is nothing to confirm")).unwrap();

        let inbound = "IN ACCEPT -source +dc/csvfs -p tcp -dport 7440,7445:10000,49152:49215\n";
        assert!(host.read(firewall::CONFIG).contains(inbound), "{}", host.read(firewall::CONFIG));
        assert!(!Firewall::read(&host).unwrap().is_enabled());
        let filter = lvm::global_filter(&host).unwrap();
        assert_eq!(filter, ["r|/dev/zd.*|", "r|/dev/rbd.*|", lvm::REJECTS[0], lvm::REJECTS[1]]);
        assert_eq!(host.read(VZDUMP_CONFIG), "tmpdir: /scratch\n");
        assert_eq!(planned(3), [Change::Firewall(Addition::Address("10.0.0.3".parse().unwrap()))]);
    }

    #[test]
    fn nothing_changes_without_confirmation() {
        let host = FakeHost::proxmox();
        let planned = || plan(&host, &traffic(2), Some("/scratch".into())).unwrap();
        let changes = planned();
        assert!(apply(&host, &changes, || Ok(false)).unwrap_err().to_string().contains("--yes"));
        assert_eq!(planned(), changes);
        assert!(host.calls("pvesh").is_empty());
    }

    #[test]
    fn a_filter_with_accept_patterns_is_left_alone() {
        let host = FakeHost::proxmox();
        host.write(firewall::CONFIG, firewall::tests::COMPLETE);
        for filter in ["[\"r|/dev/sdb|\", \"a|.*|\"]", "[\"a|.*|\"]", "[\"a|/dev/sda|\", \"r|.*|\"]"] {
            host.write(lvm::CONFIG, &format!("devices {{\nglobal_filter = {filter}\n}}\n"));
            assert_eq!(plan(&host, &traffic(2), None).unwrap(), [], "{filter}");
        }
    }

    #[test]
    fn other_hosts_and_a_missing_plugin_are_errors() {
        assert!(members(&FakeHost::new()).unwrap_err().to_string().contains("not installed"));
        let host = FakeHost::proxmox();
        let nodes = members(&host).unwrap();
        check_plugins(&host, &nodes).unwrap();
        std::fs::remove_file(host.path(proxmox::PLUGIN)).unwrap();
        assert!(check_plugins(&host, &nodes).unwrap_err().to_string().contains("missing on h1"));
        std::fs::remove_file(host.path(proxmox::MEMBERS)).unwrap();
        assert!(members(&host).unwrap_err().to_string().contains("pve-cluster"));
    }
}
