//! The space of the files that are restored from a backup. Those from a replica are clones, and need none.

use super::{RecoverVm, Source};
use crate::backups::briefly;
use crate::volumes::room;
use crate::volumes::room::Need;
use crate::volumes::sharing;
use crate::{Result, Running};
use csv_file_helper::backup::{BackupJob, SavedFile};

impl RecoverVm {
    /// Finds the most space that each file needs. `chain` has the files of the backups that it is built from.
    pub(super) fn measure(&mut self, task: &Running, chain: &[SavedFile]) -> Result<()> {
        let Source::Backup { listed, .. } = &self.source else { return Ok(()) };
        for SavedFile { original, size_bytes, .. } in &self.saved {
            let files = chain.iter().filter(|file| file.original == *original).map(|file| file.file.clone());
            let bytes: u64 =
                briefly(task, BackupJob::Measure { shelf: listed.shelf.clone(), files: files.collect() })?;
            self.bytes.insert(original.clone(), bytes.min(*size_bytes));
        }
        Ok(())
    }

    /// Refuses the restore unless all its files fit.
    pub(super) fn plan_space(&mut self, task: &Running) -> Result<()> {
        let need = |(original, bytes): (&String, &u64)| {
            let file = self.files.get(original)?;
            Some(Need { volume: file.volume.clone(), path: file.temporary.clone(), bytes: *bytes })
        };
        self.needs = self.bytes.iter().filter_map(need).collect();
        self.check_space(task)
    }

    pub(super) fn check_space(&self, task: &Running) -> Result<()> {
        room::check_all(task, &format!("the restore of {}", self.name), &self.needs, None)
    }

    /// Lets a file that has just been written share blocks with the VM's present files, its snapshots and its relatives.
    pub(super) fn share(&self, task: &Running, original: &String) -> Result<()> {
        let (Source::Backup { listed, .. }, file) = (&self.source, &self.files[original]) else {
            return Ok(());
        };
        let earlier = Some(listed.shelf.vm);
        sharing::Copy { volume: &file.volume, path: &file.temporary, earlier, is_restored: true }
            .share(task, &file.path)
    }
}
