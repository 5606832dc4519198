//! The description of one backup. It comes from outside the cluster, so reading it checks what later code relies on.

use anyhow::{Context as _, Result, ensure};
use csv_types::snapshot::{Key, Owner, VmLabel, check_name};
use csv_vm::attributes::Attributes;
use serde::{Deserialize, Serialize};
use serde_json::Value;
use std::io::Read;
use std::path::Path;

const VERSION: u32 = 1;
const BYTES_MAX: u64 = 1 << 20;

#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct Manifest {
    pub name: String,
    /// One more than that of the VM's previous backup. Unlike the time, it always gives the order.
    pub sequence: u64,
    pub created_unix_ms: u64,
    /// The backup whose files back some of these.
    pub base: Option<String>,
    /// The snapshot that it is a copy of.
    pub snapshot: Key,
    pub vm: VmLabel,
    pub files: Vec<SavedFile>,
    /// Who made it. Earlier releases recorded nobody.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub owner: Option<Owner>,
}

/// One file of a VM.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
pub struct SavedFile {
    /// As in [`VmLabel::captured`].
    pub original: String,
    pub volume: String,
    /// Relative to the root of the volume.
    pub path: String,
    pub size_bytes: u64,
    #[serde(flatten)]
    pub attributes: Attributes,
    /// Those of the directories above it, nearest first.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub directories: Vec<Attributes>,
    /// Its name beside the manifest. A `.qcow2` has the original's bytes as its disk; any other is a plain copy.
    pub file: String,
    pub file_bytes: u64,
    /// Of `file`, as `b3sum` prints it.
    pub blake3: String,
    /// How much of the original was read.
    pub read_bytes: u64,
}

impl SavedFile {
    /// True if its attributes, or those of its directories, could grant privileges.
    #[must_use]
    pub fn is_privileged(&self) -> bool {
        // The set-group-ID bit of a directory grants nothing.
        self.attributes.is_privileged()
            || self.directories.iter().any(|own| Attributes { mode: 0, ..own.clone() }.is_privileged())
    }
}

#[derive(Serialize, Deserialize)]
struct Envelope {
    version: u32,
    /// Of `backup` as compact JSON.
    blake3: String,
    backup: Value,
}

fn checksum(backup: &Value) -> String {
    blake3::hash(backup.to_string().as_bytes()).to_string()
}

impl Manifest {
    pub(super) fn encode(&self) -> Result<Vec<u8>> {
        let backup = serde_json::to_value(self)?;
        let bytes =
            serde_json::to_vec_pretty(&Envelope { version: VERSION, blake3: checksum(&backup), backup })?;
        ensure!(bytes.len() as u64 <= BYTES_MAX, "the manifest would have more than {BYTES_MAX} bytes");
        Ok(bytes)
    }

    pub(super) fn read(path: &Path, name: &str) -> Result<Manifest> {
        let mut bytes = Vec::new();
        super::shelf::open_regular(path)?.take(BYTES_MAX).read_to_end(&mut bytes)?;
        let Envelope { version, blake3, backup } = serde_json::from_slice(&bytes).context("it is damaged")?;
        ensure!(version == VERSION, "it has format {version}, which needs a newer release");
        ensure!(blake3 == checksum(&backup), "its checksum is wrong");
        let manifest: Manifest = serde_json::from_value(backup).context("it is invalid")?;
        ensure!(manifest.name == name, "it belongs to the backup {:?}", manifest.name);
        for SavedFile { file, .. } in &manifest.files {
            ensure!(
                file.starts_with(&format!("{name}.")) && check_name(file).is_ok(),
                "it names the foreign file {file:?}"
            );
        }
        let saved = std::collections::BTreeSet::from_iter(manifest.files.iter().map(|file| &file.original));
        ensure!(
            saved == manifest.vm.captured() && saved.len() == manifest.files.len(),
            "its files are not those of its VM"
        );
        Ok(manifest)
    }
}
