//! Keeps the state of a guest's emulated TPM on a volume (decision 066).
//!
//! swtpm uses a working copy in libvirt's directory on the node. A start creates it from the state file, a live migration carries
//! it in QEMU's stream, and a [`Copier`] stores its changes. The working copy is authoritative only while the guest runs.

mod copier;
mod files;
pub(super) mod xml;

use super::definition::{self, Definition};
use super::virsh;
use copier::Copier;
use csv_resource_api::api::{Context, EventLevel, Failure};
use csv_resource_api::run::Bounded;
use files::{StateFile, WorkingCopy};
use std::path::{Path, PathBuf};

/// Stores the state of a guest that is being imported, and returns the text for its definition at `path`. A state file that the
/// text names already is ignored: a guest that was cloned with libvirt has that of its original.
pub(super) fn import(directory: PathBuf, path: &Path, text: &str, is_in_use: bool) -> Result<String, String> {
    let (working, file) = (WorkingCopy(directory), xml::default_file(path));
    let state = if is_in_use { Some(working.require()?) } else { working.read()? };
    let Some(state) = state else { return xml::with_state(text, None) };
    StateFile::at(&file)?.replace(&state)?;
    xml::with_state(text, Some(&file))
}

/// The TPM state of one guest on this node. All methods do nothing for a guest that never had a TPM.
#[derive(Debug)]
pub(super) struct TpmState {
    context: Context,
    /// The parent of libvirt's directories for each guest.
    root: PathBuf,
    copier: Option<Copier>,
    hanging: Bounded,
}

impl TpmState {
    pub(super) fn new(context: Context, root: PathBuf) -> TpmState {
        TpmState { context, root, copier: None, hanging: Bounded::default() }
    }

    fn working_copy(&self, uuid: &str) -> WorkingCopy {
        WorkingCopy(self.root.join(uuid))
    }

    fn on_volume<T: Send + 'static>(
        &mut self,
        file: &Path,
        work: impl FnOnce(StateFile) -> Result<T, String> + Send + 'static,
    ) -> Result<T, Failure> {
        let file = file.to_owned();
        self.hanging.long(&self.context, "accessing the TPM state", move || work(StateFile::at(&file)?))
    }

    fn record(&mut self, path: &Path, file: Option<PathBuf>) -> Result<(), Failure> {
        let (path, mount_dir) = (path.to_owned(), self.context.node().mount_dir.clone());
        let edit =
            move || definition::edit(&path, &mount_dir, true, |text| xml::with_state(text, file.as_deref()));
        self.hanging.long(&self.context, "updating the domain's definition", edit)
    }

    /// Removes a working copy of an earlier run, before the guest starts or arrives. This must precede `virsh undefine`, which
    /// can delete it. Returns the stored state.
    pub(super) fn clear(&mut self, of: &Definition, path: &Path) -> Result<Option<Vec<u8>>, Failure> {
        let Some(file) = of.tpm.file(path) else { return Ok(None) };
        if virsh::qemu_of(&of.uuid).is_some() && self.working_copy(&of.uuid).0.exists() {
            return Err(Failure::new(format!(
                "{} already runs on this node outside the cluster, so its TPM state cannot be replaced; see `virsh list`",
                of.name
            )));
        }
        let stored = self.on_volume(&file, |file| file.read())?;
        if let Some(aside) = self.working_copy(&of.uuid).clear(stored.as_deref()).map_err(Failure::NotHere)? {
            let text = format!(
                "this node had TPM state of an earlier run that differs from {}; it was moved to {}",
                file.display(),
                aside.display()
            );
            self.context.event(EventLevel::Info, &text);
        }
        Ok(stored)
    }

    /// The first step of a start: returns the state for [`TpmState::install`]. Fails rather than let libvirt replace lost state.
    pub(super) fn load(&mut self, of: &Definition, path: &Path) -> Result<Option<Vec<u8>>, Failure> {
        let Some(file) = of.tpm.file(path) else { return Ok(None) };
        let (working, is_recorded) = (self.working_copy(&of.uuid), of.tpm.recorded.is_some());
        self.on_volume(&file, move |file| {
            // The guest may have run with libvirt on this node before it became a resource.
            if !is_recorded
                && file.read()?.is_none()
                && let Some(state) = working.read()?
            {
                file.write(&state, || true)?;
            }
            file.revoke_writes()
        })?;
        let state = self.clear(of, path)?;
        if !of.tpm.is_present {
            return Ok(None);
        }
        if state.is_none() && is_recorded {
            return Err(Failure::Config(format!(
                "the TPM state {} is missing or empty; restore it from a snapshot or backup, or remove <csvfs:tpm-state> \
                 from {} to start with a new TPM that has none of the guest's keys",
                file.display(),
                path.display()
            )));
        }
        if state.is_none() {
            let text =
                format!("the guest gets a new, empty TPM, whose state is stored in {}", file.display());
            self.context.event(EventLevel::Warning, &text);
        }
        self.record(path, state.is_some().then_some(file))?;
        Ok(state)
    }

    /// Creates the working copy.
    pub(super) fn install(&self, uuid: &str, state: Option<Vec<u8>>) -> Result<(), Failure> {
        state.map_or(Ok(()), |state| self.working_copy(uuid).create(&state)).map_err(Failure::NotHere)
    }

    /// After a start, stores the state of a new TPM and names it in the definition.
    pub(super) fn store_new(&mut self, of: &Definition, path: &Path) -> Result<(), Failure> {
        let Some(file) = of.tpm.file(path).filter(|_| of.tpm.recorded.is_none()) else { return Ok(()) };
        let working = self.working_copy(&of.uuid);
        self.on_volume(&file, move |file| file.write(&working.require()?, || true))?;
        self.record(path, Some(file))
    }

    /// Stores the state of a guest that the cluster has not started. libvirt may have given it a new TPM.
    pub(super) fn take_over(&mut self, of: &Definition, path: &Path) -> Result<(), Failure> {
        let Some(file) = of.tpm.file(path) else { return Ok(()) };
        let Some(state) = self.working_copy(&of.uuid).read().map_err(Failure::Failed)? else { return Ok(()) };
        if let Some(aside) = self.on_volume(&file, move |file| file.replace(&state))? {
            let text = format!(
                "the TPM state of the running guest has replaced {}; if the guest lacks its keys, stop it and restore that file from {}",
                file.display(),
                aside.display()
            );
            self.context.event(EventLevel::Warning, &text);
        }
        self.record(path, Some(file))
    }

    /// Starts to store changes, unless that is being done. The guest must be running here, or the working copy could be stale.
    pub(super) fn follow(&mut self, uuid: &str, file: &Path) -> Result<(), String> {
        if self.copier.is_none() {
            self.copier =
                Some(Copier::start(self.context.clone(), self.working_copy(uuid), file.to_owned())?);
        }
        Ok(())
    }

    /// Stops storing changes, and leaves the working copy to libvirt.
    pub(super) fn release(&mut self) {
        self.copier = None;
    }

    /// Stores the last changes of a guest that has stopped, and removes its keys from this node.
    pub(super) fn finish(&mut self, uuid: &str) {
        let (Some(copier), working) = (self.copier.take(), self.working_copy(uuid)) else { return };
        if let Err(why) = copier.flush().and_then(|()| working.remove()) {
            let text = format!(
                "{why}; the next start uses the state on the volume, and {} may hold a newer one",
                working.0.display()
            );
            self.context.event(EventLevel::Warning, &text);
        }
    }
}
