//! The step of `vm import` that queries libvirt and writes to a volume, which csvd leaves to a child process.

use anyhow::Context;
use csv_vm::libvirt::{self, Definition};
use serde::{Deserialize, Serialize};
use std::path::{Path, PathBuf};

/// A guest that libvirt runs on this host.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Domain {
    pub name: String,
    pub memory_mib: u64,
    pub cpus: u64,
    pub disks: Vec<PathBuf>,
    /// Where the cluster keeps its definition: next to its first disk.
    pub definition: PathBuf,
    #[serde(default)]
    pub has_tpm: bool,
}

/// Describes a running guest. With `save`, also writes its definition and the state of its TPM.
pub fn describe(domain: &str, mount_dir: &Path, save: bool) -> anyhow::Result<Domain> {
    let (found, text) = libvirt::find_running(domain, mount_dir)
        .with_context(|| format!("cannot import {domain} into the cluster"))?;
    let Definition { name, memory_mib, cpus, disks, .. } = found.clone();
    let mut definition = disks.first().cloned().with_context(|| {
        format!("{name} has no writable disk, so its definition cannot be stored next to one on a volume")
    })?;
    definition.as_mut_os_string().push(".xml");
    if save {
        libvirt::import(&found, &text, &definition)
            .with_context(|| format!("cannot import {domain} into the cluster"))?;
    }
    Ok(Domain { name, memory_mib, cpus, disks, definition, has_tpm: found.tpm.is_present })
}
