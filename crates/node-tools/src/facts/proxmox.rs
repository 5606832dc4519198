//! How Proxmox VE is set up on this host, and which nodes of its cluster have the storage plugin.

use super::{ASK_LIMIT, System, lvm};
use super::{ProxmoxFacts, ProxmoxStorage};
use csv_file_helper::proxmox::STORAGE_LAYER;
use csv_sys::child::Output;
use serde::Deserialize;
use std::collections::BTreeMap;
use std::fs;

pub(crate) const PLUGIN: &str = "/usr/share/perl5/PVE/Storage/Custom/CsvfsPlugin.pm";
pub(crate) const MEMBERS: &str = "/etc/pve/.members";
pub(crate) const VZDUMP_CONFIG: &str = "/etc/vzdump.conf";
const STORAGE_CONFIG: &str = "/etc/pve/storage.cfg";
const CONTAINERS: &str = "/etc/pve/local/lxc";

/// Whether a Proxmox VE node has the plugin, or why that is unknown.
pub(crate) type HasPlugin = Result<bool, String>;

pub(crate) fn is_installed(system: &dyn System) -> bool {
    system.path(STORAGE_LAYER).exists()
}

/// `None` if Proxmox VE is not installed.
pub(crate) fn facts(system: &dyn System) -> Option<ProxmoxFacts> {
    is_installed(system).then(|| ProxmoxFacts {
        storages: storages(&system.read_with_timeout(STORAGE_CONFIG).ok().flatten().unwrap_or_default()),
        has_containers: system.has_entries(CONTAINERS),
        vzdump_tmpdir: vzdump_tmpdir(system),
        lvm_filter: lvm::global_filter(system).ok(),
    })
}

fn storages(config: &str) -> Vec<ProxmoxStorage> {
    let (mut found, mut is_ours) = (Vec::<ProxmoxStorage>::new(), false);
    for line in config.lines().filter(|line| !line.trim_start().starts_with('#')) {
        if !line.starts_with(char::is_whitespace) {
            let name = line.strip_prefix("csvfs:");
            is_ours = name.is_some();
            found.extend(name.map(|name| ProxmoxStorage { name: name.trim().into(), ..Default::default() }));
        } else if let Some(storage) = found.last_mut().filter(|_| is_ours) {
            let mut words = line.split([' ', '\t', ',']).filter(|word| !word.is_empty());
            match words.next() {
                Some("csvfs-attach") => storage.attaches_disks = words.next() != Some("0"),
                Some("content") => storage.holds_backups = words.any(|content| content == "backup"),
                _ => {}
            }
        }
    }
    found
}

pub(crate) fn vzdump_tmpdir(system: &dyn System) -> Option<String> {
    let config = fs::read_to_string(system.path(VZDUMP_CONFIG)).ok()?;
    config.lines().rev().find_map(|line| Some(line.strip_prefix("tmpdir:")?.trim().to_owned()))
}

/// The membership file of Proxmox VE's cluster file system. A standalone node has no `nodelist`.
#[derive(Debug, Deserialize)]
pub(crate) struct Members {
    nodename: String,
    #[serde(default)]
    nodelist: BTreeMap<String, Member>,
}

#[derive(Debug, Deserialize)]
struct Member {
    online: u8,
    ip: Option<std::net::IpAddr>,
}

impl Members {
    /// Fails if `/etc/pve` is unavailable.
    pub(crate) fn read(system: &dyn System) -> Result<Members, String> {
        let text = system.read_with_timeout(MEMBERS)?.ok_or_else(|| format!("cannot read {MEMBERS}"))?;
        serde_json::from_str(&text).map_err(|error| format!("cannot parse {MEMBERS}: {error}"))
    }

    /// Checks every node. The others need not run csvd, so they are reached by SSH, as Proxmox VE does itself.
    pub(crate) fn plugins(&self, system: &dyn System) -> BTreeMap<String, HasPlugin> {
        let mut found = std::thread::scope(|scope| {
            let others = self.nodelist.iter().filter(|(name, _)| **name != self.nodename);
            let checks: Vec<_> = others
                .map(|(name, node)| (name, scope.spawn(move || has_plugin(system, name, node))))
                .collect();
            let mut found = BTreeMap::new();
            for (name, check) in checks {
                found.insert(name.clone(), check.join().unwrap_or_else(|_| Err("the check panicked".into())));
            }
            found
        });
        found.insert(self.nodename.clone(), Ok(system.path(PLUGIN).exists()));
        found
    }
}

fn has_plugin(system: &dyn System, name: &str, node: &Member) -> HasPlugin {
    let address = node.ip.filter(|_| node.online != 0).ok_or("it is offline")?;
    let mut options =
        vec!["BatchMode=yes".to_owned(), "ConnectTimeout=5".to_owned(), format!("HostKeyAlias={name}")];
    let known_hosts = format!("/etc/pve/nodes/{name}/ssh_known_hosts");
    if system.read_with_timeout(&known_hosts)?.is_some() {
        options.extend([format!("UserKnownHostsFile={known_hosts}"), "GlobalKnownHostsFile=none".to_owned()]);
    }
    let (login, command) = (format!("root@{address}"), format!("test -f {PLUGIN} && echo yes || echo no"));
    let mut args: Vec<&str> = options.iter().flat_map(|option| ["-o", option.as_str()]).collect();
    args.extend([login.as_str(), command.as_str()]);
    // A login script may print other lines first.
    match system.run("ssh", &args, ASK_LIMIT).and_then(Output::ok)?.lines().next_back() {
        Some("yes") => Ok(true),
        Some("no") => Ok(false),
        other => Err(format!("unexpected reply over SSH: {:?}", other.unwrap_or_default())),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::fake_host::FakeHost;

    #[test]
    fn a_host_is_described() {
        assert_eq!(facts(&FakeHost::new()), None);
        let host = FakeHost::proxmox();
        let config = "csvfs: a\n\tvolume A\n# note\n\tcsvfs-attach 1\n\ndir: local\n\tcontent backup\n\n\
            csvfs: b\n\tcontent iso,backup\n\tcsvfs-attach 0\n";
        host.write(STORAGE_CONFIG, config);
        host.write(VZDUMP_CONFIG, "#tmpdir: DIR\n");
        let mut expected = ProxmoxFacts {
            storages: vec![
                ProxmoxStorage { name: "a".into(), attaches_disks: true, holds_backups: false },
                ProxmoxStorage { name: "b".into(), attaches_disks: false, holds_backups: true },
            ],
            lvm_filter: Some(vec!["r|/dev/zd.*|".into(), "r|/dev/rbd.*|".into()]),
            ..ProxmoxFacts::default()
        };
        assert_eq!(facts(&host).unwrap(), expected);
        host.write(VZDUMP_CONFIG, "tmpdir: /scratch\n");
        host.write(&format!("{CONTAINERS}/101.conf"), "");
        (expected.vzdump_tmpdir, expected.has_containers) = (Some("/scratch".into()), true);
        assert_eq!(facts(&host).unwrap(), expected);
    }

    #[test]
    fn every_node_is_checked_for_the_plugin() {
        let host = FakeHost::proxmox();
        let plugins = || Members::read(&host).unwrap().plugins(&host).into_iter().collect::<Vec<_>>();
        assert_eq!(plugins(), [("h1".to_owned(), Ok(true))]);
        host.write(
            MEMBERS,
            r#"{"nodename": "h1", "nodelist": {"h1": {"id": 1, "online": 1, "ip": "192.0.2.1"},
                "h2": {"id": 2, "online": 1, "ip": "192.0.2.2"}, "h3": {"id": 3, "online": 1, "ip": "192.0.2.3"},
                "h4": {"id": 4, "online": 1, "ip": "192.0.2.4"}, "h5": {"id": 5, "online": 0}}}"#,
        );
        host.write("/etc/pve/nodes/h2/ssh_known_hosts", "");
        host.write("/ssh/root@192.0.2.2", "Welcome\nyes\n");
        host.write("/ssh/root@192.0.2.3", "no\n");
        let found: Vec<HasPlugin> = plugins().into_iter().map(|(_, has)| has).collect();
        assert_eq!(
            found,
            [Ok(true), Ok(true), Ok(false), Err("refused".into()), Err("it is offline".into())]
        );
        let with_key_file: Vec<String> =
            host.calls("ssh").into_iter().filter(|call| call.contains("UserKnownHostsFile")).collect();
        assert!(
            with_key_file.len() == 1 && with_key_file[0].contains("HostKeyAlias=h2"),
            "{with_key_file:?}"
        );
        assert!(Members::read(&FakeHost::new()).unwrap_err().contains(MEMBERS));
    }
}
