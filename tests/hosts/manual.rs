//! Runs the commands of the manual on the hosts, with the packages that they name.

use anyhow::Context as _;
use csv_tests::guest::channel::Running;
use csv_tests::guest::{Rig, Vm};
use csv_tests::page::{self, On, Step};
use std::time::{Duration, Instant};

/// A command on an emulated host.
pub(crate) const COMMAND_LIMIT: Duration = Duration::from_secs(600);
/// The manual's VM.
pub(crate) const WEB: &str = "web1";

#[derive(Clone, Copy)]
pub(crate) struct Package {
    /// The environment variable that holds its path.
    pub(crate) variable: &'static str,
    /// Its name in the hosts' working directory.
    pub(crate) file: &'static str,
}

pub(crate) const PACKAGES: [Package; 2] = [
    Package { variable: "CSV_PACKAGE", file: "csvfs_0.1.0-1_amd64.deb" },
    Package { variable: "CSV_PLUGIN_PACKAGE", file: "csvfs-proxmox_0.1.0-1_all.deb" },
];
pub(crate) const RPM_PACKAGE: Package = Package { variable: "CSV_RPM", file: "csvfs.rpm" };
pub(crate) const PREVIOUS_PACKAGE: Package = Package { variable: "CSV_PACKAGE_BEFORE", file: "before.deb" };

const PREVIOUS_PLUGIN: Package =
    Package { variable: "CSV_PLUGIN_PACKAGE_BEFORE", file: "before-proxmox.deb" };

/// The packages of the previous release. Early releases have the Proxmox VE plugin in their only package.
pub(crate) fn previous_packages() -> &'static [Package] {
    if PREVIOUS_PLUGIN.path().is_ok() { &[PREVIOUS_PACKAGE, PREVIOUS_PLUGIN] } else { &[PREVIOUS_PACKAGE] }
}

impl Package {
    pub(crate) fn path(self) -> anyhow::Result<String> {
        let path = std::env::var(self.variable).ok().filter(|path| !path.is_empty());
        path.with_context(|| format!("{} names no package; run make test-hosts", self.variable))
    }

    pub(crate) fn copy_to_hosts(self, rig: &Rig) -> anyhow::Result<()> {
        let path = self.path()?;
        for host in &rig.nodes {
            std::fs::copy(&path, host.own().join(self.file)).with_context(|| format!("copying {path}"))?;
        }
        Ok(())
    }
}

/// What the page says up to the volume, and then of a virtual machine on it.
pub(crate) fn quick_start() -> (Vec<Step>, Vec<Step>) {
    let mut cluster = page::steps(include_str!("../../docs/quick-start.md"));
    let at = cluster.iter().position(|step| step.command.contains(WEB)).unwrap_or(cluster.len());
    let machine = cluster.split_off(at);
    (cluster, machine)
}

/// Types a line of a page on a host. The hosts reach no archive; what the package needs is on them.
pub(crate) fn start_typed(host: &Vm, command: &str) -> anyhow::Result<Running> {
    let typed = command.replace("apt install", "apt-get install -y");
    host.start(&format!("export DEBIAN_FRONTEND=noninteractive; cd /csv/own; {typed}"), COMMAND_LIMIT)
}

/// Types commands of a page on their hosts.
pub(crate) fn type_page(rig: &Rig, steps: &[Step]) -> anyhow::Result<()> {
    let mut token = String::new();
    for Step { on, command } in steps {
        let hosts = match on {
            On::Every | On::Each => &rig.nodes[..],
            On::First => &rig.nodes[..1],
            On::Others => &rig.nodes[1..],
            On::New => &rig.nodes[rig.nodes.len() - 1..],
        };
        let began = Instant::now();
        let command = command.replace("TOKEN", &token);
        let running: Vec<_> =
            hosts.iter().map(|host| start_typed(host, &command)).collect::<Result<_, _>>()?;
        for running in running {
            let said = running.ok()?;
            if command.starts_with("csvctl cluster token") {
                token =
                    said.split_whitespace().find(|word| word.starts_with("csvj")).unwrap_or_default().into();
            }
        }
        println!("hosts: {:6.1} s  {command}", began.elapsed().as_secs_f64());
    }
    Ok(())
}
