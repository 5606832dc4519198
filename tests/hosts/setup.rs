//! The steps that lead to a saved image.

use super::manual::{previous_packages, quick_start};
use super::timers::{self, SETUP};
use anyhow::{Context as _, ensure};
use csv_tests::page::{self, On, Step};

/// Most lines that the quick start may need on one host.
const LINES_MAX: usize = 10;

/// Completes the boot. libvirt probes QEMU here, so that no part has to wait for that.
pub(crate) fn bare() -> Vec<Step> {
    let commands = ["systemctl is-system-running --wait || true", "virsh capabilities >/dev/null"];
    commands.map(|command| Step { on: On::Every, command: command.to_owned() }).into()
}

/// The quick start up to a mounted volume, and the set-up of libvirt.
pub(crate) fn current() -> anyhow::Result<Vec<Step>> {
    let (mut steps, vm) = quick_start();
    let lines = steps.iter().chain(&vm).filter(|step| step.on != On::Others).count();
    ensure!(lines <= LINES_MAX, "the quick start has {lines} lines for the first host, which is too many");
    let create = steps.iter().position(|step| step.command.starts_with("csvctl cluster create"));
    let rest = steps.split_off(create.context("the quick start creates no cluster")? + 1);
    steps.extend(
        timers::overrides(SETUP)?.iter().map(|timer| Step { on: On::First, command: timer.command() }),
    );
    steps.extend(rest);
    let libvirt = page::steps(include_str!("../../docs/libvirt.md"));
    steps.extend(libvirt.into_iter().filter(|step| step.on == On::Every));
    Ok(steps)
}

/// The same with the packages of the previous release.
pub(crate) fn previous() -> anyhow::Result<Vec<Step>> {
    let mut steps = current()?;
    let files = Vec::from_iter(previous_packages().iter().map(|package| format!("./{}", package.file)));
    let install = steps.iter_mut().find(|step| step.command.starts_with("apt install"));
    install.context("the quick start installs nothing")?.command =
        format!("apt install --no-install-recommends {}", files.join(" "));
    Ok(steps)
}
