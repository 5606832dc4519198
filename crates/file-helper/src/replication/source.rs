//! What is sent of a snapshot: its identity in streams, its base, and the stream itself.

use super::{Outgoing, Sources, Token};
use anyhow::{Result, ensure};
use csv_api_client::model::{FileDiff, Snapshot, SnapshotOrigin};
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;
use std::io::Write;
use std::path::Path;
use uuid::Uuid;

/// The identity of a snapshot's part in streams and tokens. The parts on several volumes have one ID but different files, so
/// each gets its own.
#[must_use]
pub fn id_of(part: &Snapshot) -> Uuid {
    let id: Uuid = part.origin.id.parse().unwrap_or_default();
    let index =
        part.volumes.iter().position(|volume| *volume == part.volume).filter(|_| part.volumes.len() > 1);
    index.map_or(id, |index| Uuid::from_u128(id.as_u128() ^ (index as u128 + 1)))
}

/// The newest of `neighbours`, which are oldest first, that is related to `snapshot` and that the destination has too.
#[must_use]
pub fn newest_base<'a>(
    snapshot: &Snapshot,
    neighbours: &'a [Snapshot],
    there: &BTreeSet<Uuid>,
) -> Option<&'a Snapshot> {
    // A schedule keeps only its newest replicated snapshot from being pruned, even if that has other paths.
    let own = &snapshot.origin;
    let vm_of = |origin: &SnapshotOrigin| origin.vm.as_ref().map(|vm| vm.id.clone());
    // Linked clones have only their backing files in common.
    let is_backing = |path: &String| {
        let chains = own.vm.iter().flat_map(|vm| vm.backing.iter().flatten());
        chains.flat_map(|(_, chain)| chain).any(|file| Path::new(file).ends_with(path))
    };
    let is_related = |other: &&Snapshot| {
        let is_of_same_vm = vm_of(own).flatten().is_some() && other.origin.paths.len() == own.paths.len();
        (is_of_same_vm || own.schedule.is_some() && other.origin.schedule == own.schedule)
            && vm_of(&other.origin) == vm_of(own)
            || other.origin.paths.iter().any(|path| own.paths.contains(path) && !is_backing(path))
    };
    neighbours.iter().filter(is_related).rfind(|other| there.contains(&id_of(other)))
}

/// One stream.
#[derive(Debug, Serialize, Deserialize)]
pub struct Transfer {
    pub snapshot: Snapshot,
    /// Its base, and where it starts.
    pub token: Token,
    /// The changes since the base.
    pub diff: Vec<FileDiff>,
    pub sources: Sources,
}

impl Transfer {
    /// The bytes of its data, unless it continues an earlier one.
    #[must_use]
    pub fn bytes(&self) -> Option<u64> {
        let data = self.diff.iter().flat_map(|file| &file.ranges).filter(|range| !range.hole);
        (self.token.position == Default::default()).then(|| data.map(|range| range.length_bytes).sum())
    }

    pub fn prepare(&self) -> Result<Outgoing> {
        let Snapshot { directory, files, origin, .. } = &self.snapshot;
        let stream = Outgoing::new(Path::new(directory), &self.diff)?.with_sources(self.sources.clone());
        ensure!(
            stream.files() == *files,
            "snapshot {} is damaged: it has {} of its {files} files; send another one",
            origin.name,
            stream.files()
        );
        Ok(stream)
    }

    /// The stream is completed only if `confirm` succeeds.
    pub fn send(
        &self,
        stream: &Outgoing,
        output: impl Write,
        confirm: impl FnOnce() -> Result<()>,
    ) -> Result<()> {
        let origin = SnapshotOrigin { id: id_of(&self.snapshot).to_string(), ..self.snapshot.origin.clone() };
        stream.send(&origin, (self.token.base, self.token.position), output, confirm)?;
        for path in &stream.skipped {
            eprintln!(
                "csvctl: warning: {} is a device node, FIFO or socket, and was left out",
                path.display()
            );
        }
        Ok(())
    }
}
