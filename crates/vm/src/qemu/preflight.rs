//! What is looked at before QEMU is started, and QEMU's own complaints in words that say what to do.

use super::command::{Hardware, Start};
use super::config::{Accelerator, Config, Serial};
use super::disk::{Disk, Layer, holders};
use super::firmware;
use super::foreign;
use super::process::User;
use csv_resource_api::api::{Context, EventLevel, Failure};
use csv_resource_api::run::Bounded;
use csv_resource_api::settings::Properties;
use rustix::fs::{Mode, OFlags};
use std::fs::File;
use std::os::fd::{AsRawFd, OwnedFd};
use std::os::unix::fs::{OpenOptionsExt, fchown};
use std::path::{Path, PathBuf};

/// What a QEMU is given open.
#[derive(Debug, Default)]
pub(crate) struct Opened {
    /// Each disk's image, followed by what it is based on.
    pub(crate) disks: Vec<Vec<Layer>>,
    pub(crate) firmware: Option<firmware::Opened>,
    pub(crate) kernel: Option<OwnedFd>,
    pub(crate) initrd: Option<OwnedFd>,
    /// What the first serial port is written to.
    pub(crate) console: Option<File>,
    /// Of the cards that are on a bridge, in their order.
    pub(crate) taps: Vec<OwnedFd>,
    /// For the cards that can use vhost-net.
    pub(crate) vhosts: Vec<OwnedFd>,
    /// See [`super::nic::knows_host_tunnel`].
    pub(crate) knows_host_tunnel: bool,
}

/// Can this machine be started on this node? Opens its files. They may be on storage that hangs; `hanging` sees to that.
pub(crate) fn check(
    config: &Config,
    hardware: &Hardware,
    start: Start,
    user: Option<User>,
    context: &Context,
    hanging: &mut Bounded,
) -> Result<Opened, Failure> {
    if hardware.accelerator == "kvm" {
        let device = std::fs::File::options().read(true).write(true).open("/dev/kvm");
        device.map_err(|error| {
            Failure::NotHere(format!(
                "this node has no KVM (/dev/kvm: {error}); enable virtualization in its firmware, or set accelerator=tcg"
            ))
        })?;
    }
    memory(config.memory_mib, available_mib(&std::fs::read_to_string("/proc/meminfo").unwrap_or_default()))?;
    // A guest that arrives on a node without vhost-net continues without it.
    let cards = config.nics.iter().filter(|nic| hardware.has_vhost && nic.can_use_vhost());
    let open_vhost = |_| File::options().read(true).write(true).open(super::command::VHOST_DEVICE).ok();
    let vhosts = cards.filter_map(open_vhost).map(OwnedFd::from).collect();
    let (own, state_dir) = (config.clone(), context.node().state_dir.clone());
    let work = move || Ok(open(&own, start, &state_dir, user));
    let opened = hanging.long(context, "opening the VM's files", work)??;
    for (disk, _) in config.disks.iter().zip(&opened.disks).filter(|(_, layers)| layers.is_empty()) {
        context.event(
            EventLevel::Warning,
            &format!("the CD image {} does not exist, so its drive is empty", disk.path.display()),
        );
    }
    if start == Start::Cold && config.accelerator == Accelerator::Auto && hardware.accelerator != "kvm" {
        context.event(EventLevel::Warning, "this node has no KVM, so the guest is emulated and very slow");
    }
    if let Some((level, text)) = opened.firmware.as_ref().and_then(|firmware| firmware.created.as_ref()) {
        context.event(*level, text);
    }
    let knows_host_tunnel = hardware.lacks_host_tunnel
        && config.nics.iter().any(super::nic::Nic::can_use_vhost)
        && super::nic::knows_host_tunnel(&config.qemu, user);
    Ok(Opened { vhosts, knows_host_tunnel, ..opened })
}

/// Why a cold start would refuse one of the disks for which `is_checked` is true. They are only read. May hang with their storage.
pub fn disk_refusal(properties: &Properties, is_checked: impl Fn(&Path) -> bool) -> Option<String> {
    let disks = Config::read(properties).ok()?.disks.into_iter();
    disks.filter(|disk| !disk.is_cd() && is_checked(&disk.path)).find_map(|disk| {
        let disk = Disk { readonly: true, ..disk };
        Some(disk.open(false).and_then(|_| foreign::refuse(&disk)).err()?.to_string())
    })
}

/// The images that a VM opens for writing.
#[must_use]
pub fn written_images(properties: &Properties) -> Vec<PathBuf> {
    let disks = Config::read(properties).map(|config| config.disks).unwrap_or_default();
    disks.into_iter().filter(|disk| !disk.readonly && !disk.is_cd()).map(|disk| disk.path).collect()
}

fn open(config: &Config, start: Start, state_dir: &Path, user: Option<User>) -> Result<Opened, Failure> {
    let copied = |from: &Option<PathBuf>| {
        let copied = from.as_ref().map(|from| {
            copy(from, state_dir, user).map_err(|error| {
                Failure::NotHere(format!(
                    "{}, which the VM boots from, cannot be used on this node: {error}",
                    from.display()
                ))
            })
        });
        copied.transpose()
    };
    let disks = config.disks.iter().map(|disk| disk.open_if_present(config.allow_block_devices));
    let disks: Vec<Vec<Layer>> = disks.collect::<Result<_, _>>()?;
    // A guest that already runs on such an image continues with it.
    if start == Start::Cold {
        config
            .disks
            .iter()
            .zip(&disks)
            .filter(|(_, layers)| !layers.is_empty())
            .try_for_each(|(disk, _)| foreign::refuse(disk))?;
    }
    let console =
        match &config.serial {
            Serial::File(path) => {
                let console = File::options().append(true).create(true).mode(0o600).open(path);
                Some(console.map_err(|error| {
                    Failure::NotHere(format!("serial port file {}: {error}", path.display()))
                })?)
            }
            Serial::Socket | Serial::None => None,
        };
    Ok(Opened {
        disks,
        kernel: copied(&config.kernel)?,
        initrd: copied(&config.initrd)?,
        // Last, so that no later error drops the event about new variables.
        firmware: firmware::find(config)?.map(|files| files.open(&config.previous_nvram)).transpose()?,
        console,
        taps: Vec::new(),
        vhosts: Vec::new(),
        knows_host_tunnel: false,
    })
}

/// A copy without a name that `user` may read: QEMU opens what it starts from anew, and may not be able to where that is. It may not
/// write there: the disk is that of the cluster's database.
fn copy(from: &Path, state_dir: &Path, user: Option<User>) -> std::io::Result<OwnedFd> {
    let mut from = File::open(from)?;
    let flags = OFlags::TMPFILE | OFlags::RDWR | OFlags::CLOEXEC;
    let copy = rustix::fs::open(state_dir, flags, Mode::RUSR | Mode::RGRP).map_err(|errno| {
        std::io::Error::other(format!("cannot create a copy in {}: {errno}", state_dir.display()))
    })?;
    let mut copy = File::from(copy);
    std::io::copy(&mut from, &mut copy)?;
    if let Some(user) = user {
        fchown(&copy, None, Some(user.gid))?;
    }
    Ok(File::open(format!("/proc/self/fd/{}", copy.as_raw_fd()))?.into())
}

fn memory(wanted_mib: u64, available_mib: Option<u64>) -> Result<(), Failure> {
    match available_mib {
        Some(available) if available < wanted_mib => Err(Failure::NotHere(format!(
            "the virtual machine needs {wanted_mib} MiB of memory, but this node has {available} MiB \
             available; reduce memory_mib, or move another VM off this node"
        ))),
        Some(_) | None => Ok(()),
    }
}

fn available_mib(meminfo: &str) -> Option<u64> {
    let line = meminfo.lines().find_map(|line| line.strip_prefix("MemAvailable:"))?;
    let kib: u64 = line.trim().strip_suffix("kB")?.trim().parse().ok()?;
    Some(kib >> 10)
}

/// The end of a QEMU that did not start, by the last lines that it wrote.
pub(crate) fn explain(said: &[String], how: &str) -> Failure {
    let text = said.join(" | ");
    let has = |parts: &[&str]| parts.iter().any(|part| text.contains(part));
    if has(&["\"write\" lock", "Is another process using the image"]) {
        return in_use(&text);
    }
    if has(&["Cannot allocate memory", "cannot set up guest memory"]) {
        return Failure::NotHere(format!(
            "this node cannot allocate the virtual machine's memory; reduce memory_mib, or move another VM off this node: {text}"
        ));
    }
    if has(&["Permission denied"]) {
        return Failure::Config(format!(
            "QEMU runs unprivileged and cannot open files on this node; if extra_args needs that, set user=root: {text}"
        ));
    }
    if has(&["support requested feature"]) {
        return Failure::NotHere(format!(
            "this node's CPU lacks features of the VM's CPU model; set cpu to a model that all nodes support: {text}"
        ));
    }
    if has(&["unable to find CPU model"]) {
        return Failure::NotHere(format!(
            "this node's QEMU does not know the VM's CPU model; upgrade it, or set cpu to a model that all nodes support: {text}"
        ));
    }
    if has(&["KVM", "kvm"]) {
        return Failure::NotHere(format!(
            "KVM does not work on this node; set accelerator=tcg and unset cpu to run without it: {text}"
        ));
    }
    if has(&["unsupported machine type"]) {
        return Failure::NotHere(format!(
            "this node's QEMU lacks the VM's machine type; upgrade QEMU, or stop the VM and set machine to a type that all nodes have: {text}"
        ));
    }
    if has(&["Could not open", "/dev/net/tun", "could not load", "Address already in use"]) {
        return Failure::NotHere(format!("QEMU did not start on this node: {text}"));
    }
    if has(&["nvalid option", "nvalid parameter", "not a valid device", "not found"]) {
        return Failure::Config(format!(
            "QEMU rejected the VM's configuration (check cpu and extra_args): {text}"
        ));
    }
    if text.is_empty() {
        return Failure::new(format!("QEMU did not start: {how}"));
    }
    Failure::new(format!("QEMU did not start: {how}; output: {text}"))
}

/// An image that another process has locked. On another node it would be locked as well.
fn in_use(text: &str) -> Failure {
    let image = text.split_once("using the image [").and_then(|(_, rest)| rest.split_once(']'));
    let Some((image, _)) = image else {
        return Failure::new(format!("an image of the virtual machine is in use by another process: {text}"));
    };
    let here = holders(Path::new(image));
    let who = if here.is_empty() {
        format!("by a process on another node (see `csvctl volume locks {image}`)")
    } else {
        format!("on this node by {}", here.join(", "))
    };
    Failure::new(format!(
        "the image {image} is in use {who}; stop that process, or give this VM its own image"
    ))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn memory_that_is_not_there_is_said() {
        assert_eq!(available_mib("MemTotal: 9 kB\nMemAvailable:   2097152 kB\n"), Some(2048));
        assert_eq!(available_mib("nothing"), None);
        assert_eq!(memory(2048, Some(2048)), Ok(()));
        let error = memory(4096, Some(100)).unwrap_err();
        assert!(matches!(&error, Failure::NotHere(text) if text.contains("100 MiB available")), "{error}");
    }

    #[test]
    fn complaints_of_qemu_say_what_to_do() {
        let explain = |text: &str| super::explain(&[text.to_owned()], "it ended with exit status 1");
        let lock = explain(
            "-blockdev x: Failed to get \"write\" lock | Is another process using the image [/no/such]?",
        );
        assert!(
            matches!(&lock, Failure::Failed(text) if text.contains("/no/such is in use") && text.contains("volume locks /no/such")),
            "{lock}"
        );
        let memory = explain("cannot set up guest memory 'pc.ram': Cannot allocate memory");
        assert!(matches!(memory, Failure::NotHere(_)));
        assert!(matches!(explain("unable to find CPU model 'x'"), Failure::NotHere(_)));
        assert!(matches!(explain("unsupported machine type"), Failure::NotHere(_)));
        assert!(matches!(explain("something else"), Failure::Failed(_)));
    }
}
