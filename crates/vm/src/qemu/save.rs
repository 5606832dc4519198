//! Saving a guest to a file, and going on from there.
//!
//! ```text
//! <disk>.vmstate.json       the hardware, the running configuration and the stamps of the images; written first
//! <disk>.vmstate.part       being written      --synced, renamed-->  <disk>.vmstate
//! <disk>.vmstate            the next start goes on from it
//!   renamed, synced before the guest runs -->  <disk>.vmstate.resumed   removed once it runs
//!   cannot be loaded, or an image changed -->  <disk>.vmstate.bad       cold start; removed once the guest has booted
//! <disk>.vmstate.skipped    earlier paths that a start could not read; a state found there later is out of date
//! ```
//!
//! A state is used once: memory that is older than the disks would destroy the guest's file systems. So it loses its name
//! before the guest runs, and gets it back only when QEMU refused to let the guest run; a guest whose state could not be
//! saved goes on only when no start can find that state. A crash between that and the guest running loses the state, as a power cut of the guest would;
//! a crash while saving leaves the guest as a power cut would, and a `.part` that the next save overwrites.

use super::command::{Hardware, Start};
use super::disk::Disk;
use super::machine::Machine;
use super::pending;
use super::running::{Phase, QUICK, Running};
use super::stamp::{self, Stamp};
use super::transfer::{self, Transfer};
use csv_resource_api::api::{EventLevel, Failure};
use csv_resource_api::settings::Properties;
use csv_types::mount_point::may_be_same;
use serde::{Deserialize, Serialize};
use serde_json::json;
use std::collections::BTreeSet;
use std::fs::{self, File};
use std::io::{self, BufWriter, ErrorKind, Read, Write};
use std::os::unix::fs::{FileExt, MetadataExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::thread::JoinHandle;
use std::time::Duration;

/// For a state to be written or read; a stalled disk ends it earlier.
const LIMIT: Duration = Duration::from_secs(3600);
/// Name of the open file in QEMU.
const FD: &str = "vmstate";
/// Size of reads and writes of a state.
const COPY_BYTES: usize = 1 << 20;
/// A state without stamps is refused if an image is newer by more than this; closing an attached image sets its time late.
const UNSTAMPED_SLACK_S: i64 = 30;

/// What stands beside a state.
#[derive(Debug, Serialize, Deserialize)]
struct Beside {
    vm: String,
    hardware: Hardware,
    /// The files of each disk when the guest was saved. Absent in the states of earlier releases.
    #[serde(default)]
    images: Option<Vec<Vec<Stamp>>>,
}

impl Beside {
    fn read(state: &Path) -> io::Result<Option<Beside>> {
        match fs::read(with(state, ".json")) {
            Ok(text) => Ok(serde_json::from_slice(&text).ok()),
            Err(error) if error.kind() == ErrorKind::NotFound => Ok(None),
            Err(error) => Err(error),
        }
    }

    fn write(&self, state: &Path) -> io::Result<()> {
        csv_sys::replace::durably(&with(state, ".json"), serde_json::to_vec(self)?, csv_sys::replace::PRIVATE)
    }

    /// An image that was modified after the state was written at `saved_s` (Unix seconds).
    fn modified<'a>(&self, mount_dir: &Path, now: &'a [Vec<Stamp>], saved_s: i64) -> Option<&'a Path> {
        let mut now = now.iter().flatten();
        let found = match &self.images {
            Some(then) => now.find(|stamp| !then.iter().flatten().any(|old| old.matches(mount_dir, stamp))),
            None => {
                now.find(|stamp| stamp.modified.is_some_and(|(at_s, _)| at_s > saved_s + UNSTAMPED_SLACK_S))
            }
        };
        found.map(|stamp| stamp.path.as_path())
    }
}

/// The file that describes a state.
pub(crate) fn metadata_path(state: &Path) -> PathBuf {
    with(state, ".json")
}

/// The properties in such a file, if it belongs to the VM `name` and records them.
pub(crate) fn saved_properties(name: &str, metadata: impl Read) -> Option<Properties> {
    let beside: Beside = serde_json::from_reader(io::BufReader::new(metadata)).ok()?;
    beside.hardware.properties.filter(|_| beside.vm == name)
}

/// The VM that such a file belongs to, and the stamps of its images.
pub(crate) fn saved_images(metadata: impl Read) -> Option<(String, Vec<Stamp>)> {
    let beside: Beside = serde_json::from_reader(io::BufReader::new(metadata)).ok()?;
    Some((beside.vm, beside.images.unwrap_or_default().concat()))
}

/// True if a start with the state path `state` could not read the path `earlier`.
fn was_skipped(mount_dir: &Path, state: &Path, earlier: &Path) -> bool {
    let text = fs::read(with(state, ".skipped")).unwrap_or_default();
    serde_json::from_slice::<Vec<PathBuf>>(&text)
        .unwrap_or_default()
        .iter()
        .any(|path| may_be_same(mount_dir, path, earlier))
}

/// Durably adds those of the `earlier` paths that cannot be read now, for example because their volume is offline.
fn note_skipped(mount_dir: &Path, state: &Path, earlier: &[PathBuf]) -> io::Result<()> {
    let is_known = |path: &&PathBuf| was_skipped(mount_dir, state, path);
    let paths = Vec::from_iter(earlier.iter().filter(|path| is_known(path) || path.try_exists().is_err()));
    if paths.iter().all(is_known) {
        return Ok(());
    }
    csv_sys::replace::durably(&with(state, ".skipped"), serde_json::to_vec(&paths)?, csv_sys::replace::PUBLIC)
}

/// The thread that copies between the pipe and the file.
type Copying = JoinHandle<io::Result<u64>>;

/// Gives QEMU one end of a pipe during `transfer`, while a thread runs `copy` on the other end. QEMU 11 rejects a regular file here.
fn piped(
    running: &Running,
    qemu_end: impl std::os::fd::AsFd,
    copy: impl FnOnce() -> io::Result<u64> + Send + 'static,
    transfer: impl FnOnce() -> Result<(), Failure>,
) -> Result<(Result<(), Failure>, Copying), Failure> {
    let copying = std::thread::Builder::new().name("vmstate".into()).spawn(copy).map_err(Failure::new)?;
    running.monitor.give(FD, &qemu_end, QUICK).map_err(Failure::new)?;
    drop(qemu_end);
    let transferred = transfer();
    if transferred.is_err() && !running.process.has_ended() {
        // Ends the thread if QEMU never used the pipe; refused otherwise.
        let _ = running.monitor.call("closefd", json!({ "fdname": FD }), QUICK);
    }
    Ok((transferred, copying))
}

/// The error of a copy that has already stopped, which explains a failed transfer better than QEMU's broken pipe.
fn copy_error(copying: Copying) -> Option<io::Error> {
    let error = copying.is_finished().then(|| copying.join())?.ok()?.err();
    error.filter(|error| error.kind() != ErrorKind::BrokenPipe)
}

/// Copies with read and write: `io::copy` would splice, and its small writes are slow on a volume.
fn copy(mut from: impl Read, to: impl Write) -> io::Result<u64> {
    let (mut to, mut buffer, mut total) = (BufWriter::with_capacity(COPY_BYTES, to), vec![0; COPY_BYTES], 0);
    loop {
        match from.read(&mut buffer) {
            Ok(0) => return to.flush().map(|()| total),
            Ok(count) => {
                to.write_all(&buffer[..count])?;
                total += count as u64;
            }
            Err(error) if error.kind() == ErrorKind::Interrupted => {}
            Err(error) => return Err(error),
        }
    }
}

fn with(path: &Path, ending: &str) -> PathBuf {
    let mut name = path.as_os_str().to_owned();
    name.push(ending);
    PathBuf::from(name)
}

fn sync_dir(path: &Path) -> std::io::Result<()> {
    path.parent().map_or(Ok(()), |dir| File::open(dir)?.sync_all())
}

fn rename(from: &Path, to: &Path) -> std::io::Result<()> {
    fs::rename(from, to)?;
    sync_dir(to)
}

impl Machine {
    /// Where the state is saved.
    pub(crate) fn state_path(&self) -> Option<PathBuf> {
        self.config.state_path(&self.name)
    }

    /// The saved state, at its configured path or at one from before an edit. An earlier path may belong to another VM by now.
    pub(crate) fn find_state(&self) -> Option<PathBuf> {
        // After an I/O error, opening it reports the reason.
        let current = self.state_path().filter(|path| path.try_exists().unwrap_or(true));
        let is_own = |path: &&PathBuf| {
            path.exists() && Beside::read(path).ok().flatten().is_some_and(|beside| beside.vm == self.name)
        };
        current.or_else(|| self.config.previous_states.iter().find(is_own).cloned())
    }

    fn stamps(&mut self, disks: &[Disk]) -> Result<Vec<Vec<Stamp>>, Failure> {
        let disks = disks.to_vec();
        let work = move || Ok(disks.iter().map(stamp::of_disk).collect());
        self.hanging.long(&self.context, "checking the VM's images", work)?
    }

    /// Updates the stamps of the `attached` disks after their QEMU has exited: detaching sets an image's time without a write.
    fn restamp(&mut self, path: &Path, disks: &[Disk], attached: &BTreeSet<usize>) {
        if attached.is_empty() {
            return;
        }
        let images: Vec<_> =
            attached.iter().filter_map(|index| Some(disks.get(*index)?.path.clone())).collect();
        stamp::wait_for_detach(&images);
        let updated = self.stamps(disks).and_then(|now| {
            let Some(mut beside) = Beside::read(path).map_err(Failure::new)? else { return Ok(()) };
            let then = beside.images.get_or_insert_with(|| now.clone());
            for (_, (then, now)) in
                then.iter_mut().zip(now).enumerate().filter(|(at, _)| attached.contains(at))
            {
                then.iter_mut().zip(now).for_each(|(then, now)| then.modified = now.modified);
            }
            beside.write(path).map_err(Failure::new)
        });
        if let Err(failure) = updated {
            let text = format!("the next start may refuse the saved state {}: {failure}", path.display());
            self.context.event(EventLevel::Warning, &text);
        }
    }

    /// Saves the guest and ends its QEMU. On failure the guest goes on, unless its state may have been saved nevertheless.
    pub(crate) fn save(&mut self) -> Result<(), Failure> {
        let path = self.state_path().ok_or_else(|| {
            Failure::Config(
                "cannot save the VM: it has no disk to store the saved state next to; set save_dir".into(),
            )
        })?;
        let running = self.running()?;
        running.watch.quiet(true);
        running.wake()?;
        let was = running.status()?;
        let result = running.stop().and_then(|()| self.write_state(&path));
        let running = self.running()?;
        if let Err(failure) = result {
            let _ = fs::remove_file(with(&path, ".part"));
            running.watch.quiet(false);
            if let Err(error) = self.unsave() {
                self.kept_stopped = true;
                return Err(Failure::new(format!("{failure}; {error}")));
            }
            if was == "running"
                && !running.process.has_ended()
                && let Err(error) = running.resume()
            {
                return Err(Failure::new(format!(
                    "{failure}; the guest could not be resumed either: {error}"
                )));
            }
            return Err(failure);
        }
        running.quit()?;
        let (disks, attached) = (self.config.disks.clone(), running.hardware.attached.clone());
        self.forget();
        self.restamp(&path, &disks, &attached);
        Ok(())
    }

    /// Sees to it that no start goes on from a saved state, which a guest that runs on makes too old for its disks.
    pub(crate) fn unsave(&self) -> Result<(), Failure> {
        let Some(path) = self.state_path() else { return Ok(()) };
        let removed = match fs::remove_file(&path) {
            Err(error) if error.kind() == ErrorKind::NotFound => return Ok(()),
            // A removal that a crash undoes is none.
            removed => removed.and_then(|()| sync_dir(&path)),
        };
        removed.map_err(|error| {
            Failure::new(format!(
                "the guest is kept paused because the next start would resume from the saved state {}, \
                 which cannot be removed: {error}; remove it, then resume the guest (verb resume) or stop \
                 it (verb kill, then offline)",
                path.display()
            ))
        })?;
        let _ = fs::remove_file(with(&path, ".json"));
        Ok(())
    }

    fn write_state(&mut self, path: &Path) -> Result<(), Failure> {
        let failed = |error: std::io::Error| {
            Failure::new(format!("the VM could not be saved to {}: {error}", path.display()))
        };
        let running = self.running()?;
        let part = with(path, ".part");
        // What an earlier try has left.
        let _ = fs::remove_file(&part);
        // The guest's memory holds its users' secrets.
        let file = File::options().write(true).create_new(true).mode(0o600).open(&part).map_err(failed)?;
        let transfer = Transfer {
            doing: "saving",
            uri: format!("fd:{FD}"),
            bandwidth_mib: 0,
            downtime_ms: self.config.downtime_ms,
            tls: None,
            answered: false,
            channels: 0,
            limit: LIMIT,
        };
        let (reader, writer) = io::pipe().map_err(failed)?;
        let write = move || copy(reader, &file).and_then(|bytes| file.sync_all().map(|()| bytes));
        let send = || transfer::send(running, &self.context, &transfer).map(drop);
        let (sent, copying) = piped(running, writer, write, send)?;
        if let Err(failure) = sent {
            return Err(copy_error(copying).map_or(failure, failed));
        }
        let hardware = running.hardware.clone();
        let join = move || copying.join().map_err(|_| "writing the saved state panicked".to_owned());
        self.hanging.long(&self.context, "flushing the saved state to disk", join)?.map_err(failed)?;
        let images = Some(self.stamps(&self.config.disks.clone())?);
        let beside = Beside { vm: self.name.clone(), hardware, images };
        beside.write(path).and_then(|()| rename(&part, path)).map_err(failed)
    }

    /// Goes on from a saved state, if there is one that can be used; is the guest online now?
    pub(crate) fn resume_saved(&mut self) -> Result<bool, Failure> {
        let Some(path) = self.find_state().or_else(|| self.state_path()) else { return Ok(false) };
        let (current, mount_dir) = (self.state_path(), &self.context.node().mount_dir.clone());
        let earlier = self.config.previous_states.iter().filter(|path| Some(*path) != current.as_ref());
        let earlier = Vec::from_iter(earlier.cloned());
        if let Some(Err(error)) = current.as_ref().map(|current| note_skipped(mount_dir, current, &earlier)) {
            let text = format!(
                "an earlier path of the saved state cannot be read, and this cannot be recorded: {error}; unset \
                 previous_saved_state, or a later start may resume an outdated state"
            );
            self.context.event(EventLevel::Warning, &text);
        }
        let resumed = with(&path, ".resumed");
        if fs::remove_file(&resumed).is_ok() {
            let text = "an earlier start was interrupted after it used the saved state; booting the VM from its disks";
            self.context.event(EventLevel::Warning, text);
        }
        let unreadable = |error: io::Error| {
            Failure::new(format!("the saved state {} cannot be opened: {error}", path.display()))
        };
        let file = match File::open(&path) {
            Err(error) if error.kind() == ErrorKind::NotFound => return Ok(false),
            opened => opened.map_err(unreadable)?,
        };
        let Some(beside) = Beside::read(&path).map_err(unreadable)? else {
            return self.put_aside(&path, "its metadata file (.json) is missing");
        };
        if beside.vm != self.name {
            return self.put_aside(&path, &format!("it belongs to the VM \"{}\"", beside.vm));
        }
        if beside.hardware.properties.is_none() && self.config.previous_states.contains(&path) {
            let why = "an earlier release saved it without its configuration, and the VM's disks or save_dir were edited since";
            return self.put_aside(&path, why);
        }
        if earlier.contains(&path)
            && current.iter().chain(&earlier).any(|at| was_skipped(mount_dir, at, &path))
        {
            return self.put_aside(&path, "the VM was started without it while it could not be read");
        }
        // QEMU would wait forever on a pipe that is closed before its first byte.
        if file.read_at(&mut [0], 0).map_err(unreadable)? == 0 {
            return self.put_aside(&path, "it is empty");
        }
        let config = self.config_of(&beside.hardware)?;
        let images = self.stamps(&config.disks).map_err(|failure| match failure {
            Failure::NotHere(why) => Failure::NotHere(format!(
                "{why} (the saved state needs it; to start from the disks instead, remove {})",
                path.display()
            )),
            Failure::Failed(_) | Failure::Config(_) | Failure::Unsupported(_) | Failure::Cancelled => failure,
        })?;
        if let Some(image) = beside.modified(mount_dir, &images, file.metadata().map_err(unreadable)?.mtime())
        {
            return self
                .put_aside(&path, &format!("the image {} has changed since it was saved", image.display()));
        }
        let is_online = self.resume(&path, file, beside.hardware).inspect_err(|_| {
            if path.exists() {
                self.restamp(&path, &config.disks, &self.attached.clone());
            }
        })?;
        let changes = pending::differences(&config.properties, &self.configured.properties);
        if is_online && !changes.is_empty() {
            let names: Vec<_> = changes.into_iter().map(|change| change.property).collect();
            let text = format!(
                "the guest was resumed with the configuration that it was started with; changes of {} take effect at its next \
                 cold start",
                names.join(", ")
            );
            self.context.event(EventLevel::Info, &text);
        }
        Ok(is_online)
    }

    fn resume(&mut self, path: &Path, file: File, hardware: Hardware) -> Result<bool, Failure> {
        // What fails here is not the state's fault: it is kept for another try, or another node.
        self.launch(Some(hardware), Start::Saved)?;
        if let Err(failure) = self.load(file) {
            let ended = self.running.as_ref().is_none_or(|running| running.process.has_ended());
            self.end()?;
            if failure == Failure::Cancelled || !ended {
                return Err(failure);
            }
            return self.put_aside(path, &failure.to_string());
        }
        let resumed = with(path, ".resumed");
        let used = rename(path, &resumed);
        if let Err(error) = used {
            self.end()?;
            return Err(Failure::new(format!(
                "the saved state {} cannot be marked as used: {error}",
                path.display()
            )));
        }
        if let Err(halted) = self.go() {
            self.end()?;
            if halted.surely {
                let _ = rename(&resumed, path);
            }
            // Else the guest may have run, and written to its disks: the next start is a cold one.
            return Err(halted.into());
        }
        let _ = fs::remove_file(&resumed);
        let _ = fs::remove_file(with(path, ".json"));
        Ok(true)
    }

    fn load(&self, file: File) -> Result<(), Failure> {
        let running = self.running()?;
        transfer::capabilities(running, &[("events", true), ("late-block-activate", true)])?;
        let (reader, writer) = io::pipe().map_err(Failure::new)?;
        let receive = || {
            running.ask("migrate-incoming", json!({ "uri": format!("fd:{FD}") }))?;
            transfer::arrive(running, &self.context, LIMIT)
        };
        let (received, copying) = piped(running, reader, move || copy(file, writer), receive)?;
        received.map_err(|failure| copy_error(copying).map_or(failure, Failure::new))
    }

    fn put_aside(&self, path: &Path, why: &str) -> Result<bool, Failure> {
        let bad = with(path, ".bad");
        rename(path, &bad).map_err(|error| {
            Failure::new(format!("the saved state {} cannot be renamed: {error}", path.display()))
        })?;
        let text = format!(
            "the saved state {} cannot be used ({why}); booting the VM from its disks",
            path.display()
        );
        self.context.event(EventLevel::Error, &text);
        Ok(false)
    }

    /// A guest that has booted writes to its disks, so the states that were put aside can never be resumed.
    pub(super) fn remove_unusable_states(&self) {
        for path in self.state_path().iter().chain(&self.config.previous_states) {
            if fs::remove_file(with(path, ".bad")).is_ok() && path.try_exists().is_ok_and(|exists| !exists) {
                let _useless_without_its_state = fs::remove_file(metadata_path(path));
            }
        }
    }

    /// Throws a saved state away.
    pub(crate) fn discard_saved(&self) -> Result<bool, Failure> {
        if self.running.as_ref().is_some_and(|running| running.phase == Phase::Starting) {
            return Err(Failure::new("the VM is starting"));
        }
        let Some(path) = self.find_state() else { return Ok(false) };
        match fs::remove_file(&path) {
            Ok(()) => {
                let _ = fs::remove_file(with(&path, ".json"));
                Ok(true)
            }
            Err(error) if error.kind() == ErrorKind::NotFound => Ok(false),
            Err(error) => Err(Failure::new(format!("{} cannot be removed: {error}", path.display()))),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_state_of_an_earlier_release_is_read_and_checked_by_time() {
        let dir = tempfile::tempdir().unwrap();
        let (image, state) = (dir.path().join("a"), dir.path().join("a.vmstate"));
        fs::write(&image, b"disk").unwrap();
        let old =
            r#"{"vm":"a","hardware":{"machine":"pc-q35-7.2","accelerator":"tcg","cpu":"max","attached":[]}}"#;
        fs::write(with(&state, ".json"), old).unwrap();
        let mut beside = Beside::read(&state).unwrap().unwrap();
        let stamps = || vec![stamp::of_disk(&Disk::parse("disk", image.to_str().unwrap()).unwrap()).unwrap()];
        let written_s = image.metadata().unwrap().mtime();
        assert_eq!(beside.modified(dir.path(), &stamps(), written_s), None);
        assert_eq!(beside.modified(dir.path(), &stamps(), written_s - 60), Some(&*image));

        beside.images = Some(stamps());
        beside.write(&state).unwrap();
        let beside = Beside::read(&state).unwrap().unwrap();
        assert_eq!(beside.modified(dir.path(), &stamps(), 0), None);
        fs::write(&image, b"DISK").unwrap();
        assert_eq!(beside.modified(dir.path(), &stamps(), i64::MAX), Some(&*image));
    }

    #[test]
    fn an_earlier_path_that_could_not_be_read_is_remembered() {
        let dir = tempfile::tempdir().unwrap();
        let [state, absent, broken] = ["state", "absent", "loop"].map(|name| dir.path().join(name));
        let earlier = [absent, broken.clone()];
        std::os::unix::fs::symlink(&broken, &broken).unwrap();
        note_skipped(Path::new("/cs"), &state, &earlier).unwrap();
        fs::remove_file(&broken).unwrap();
        note_skipped(Path::new("/cs"), &state, &earlier).unwrap();
        assert!(earlier.iter().all(|path| was_skipped(Path::new("/cs"), &state, path) == (*path == broken)));
    }
}
