//! Live migration of a domain: verbs of both ends, which the owner of its group calls in the order of
//! [`crate::qemu`].
//!
//! virsh on the source leads it, and libvirt leaves the guest paused on the target until `arrived`. From the end of
//! its transfer on there is no QEMU on the source any more, so that a guest is taken back by sending it back.

use super::definition::bytes;
use super::domain::{Domain, Here, Phase};
use super::live::{Sources, Superseded};
use super::virsh::{HERE, Virsh};
use crate::qemu::in_uri;
use crate::qemu::inodes::{self, Inodes};
use csv_resource_api::api::{EventLevel, Failure, Resource};
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use std::os::unix::fs::MetadataExt;
use std::sync::mpsc::{RecvTimeoutError, channel};
use std::thread;
use std::time::{Duration, Instant};

/// For a guest's memory to go over.
const SEND_LIMIT: Duration = Duration::from_secs(7200);
/// For a guest whose transfer has failed to go on.
const SETTLE_LIMIT: Duration = Duration::from_secs(15);
/// How often it is told how far a guest is.
const TELL: Duration = Duration::from_secs(1);
const LOOK: Duration = Duration::from_millis(200);
/// For a guest that was sent to be whole.
const ARRIVE_MS: u64 = 30_000;

/// How the source reaches the target.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(super) struct Way {
    /// URI of the target's libvirt.
    libvirt: String,
    /// Where QEMU sends the guest's memory.
    memory: String,
    /// The node's name, as its certificate has it.
    node: String,
}

/// A guest that is on its way, or was sent.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(super) struct Sent {
    to: Way,
    was_paused: bool,
}

/// For QEMU's connection. A host's own name would often lead to itself.
fn memory_uri(addr: &str) -> String {
    format!("tcp://{}", addr.parse().map_or_else(|_| addr.to_owned(), in_uri))
}

impl Domain {
    /// Target: gets ready for the guest.
    pub(super) fn incoming(&mut self, arguments: &Value) -> Result<Value, Failure> {
        let addr = arguments["listen"].as_str().unwrap_or(&self.context.node().addr).to_owned();
        if self.phase() == Some(Phase::Running) && self.look_closely().is_ok() {
            return Err(Failure::new("the domain is already running on this node"));
        }
        // Of an earlier attempt.
        self.terminate()?;
        let definition = self.definition()?;
        self.check_links(&definition.tagged_links)?;
        let source = Inodes::deserialize(&arguments["hardware"]["inodes"]).unwrap_or_default();
        let compare = move || {
            let inode = |path: &String| Some((path.clone(), std::fs::metadata(path).ok()?.ino()));
            Ok(inodes::check_same(&source, &source.keys().filter_map(inode).collect()))
        };
        self.hanging.long(&self.context, "checking the domain's disks", compare)??;
        self.tpm.clear(&definition, &self.settings.definition)?;
        self.put_aside(&definition)?;
        self.expect(&definition, Phase::Incoming)?;
        let disks = Sources::deserialize(&arguments["hardware"]["disks"]).unwrap_or_default();
        let superseded = Superseded::deserialize(&arguments["hardware"]["superseded"]).unwrap_or_default();
        self.enter(Here { disks, superseded, ..self.here()?.clone() })?;
        Ok(json!({ "uri": self.way_here(&addr) }))
    }

    /// How another node reaches this one at `addr`.
    fn way_here(&self, addr: &str) -> Way {
        let (node, memory) = (self.context.node().node.clone(), memory_uri(addr));
        let host = memory.trim_start_matches("tcp://");
        let libvirt = self.settings.uri.replace("NODE", &node).replace("ADDRESS", host);
        Way { libvirt, memory, node }
    }

    /// Source: sends the guest. It stands still at the other end, and is taken back from there if need be.
    pub(super) fn migrate(&mut self, arguments: &Value) -> Result<Value, Failure> {
        let to = Way::deserialize(&arguments["uri"]).map_err(|error| {
            Failure::Config(format!("uri is not the value returned by \"incoming\": {error}"))
        })?;
        let here = self.here()?.clone();
        self.wake(&here.uuid)?;
        let state = self.virsh.state(&here.uuid)?;
        let state = state.filter(|state| matches!(state.word.as_str(), "running" | "paused"));
        let Some(state) = state.filter(|state| here.phase == Phase::Running && !state.is_between()) else {
            return Err(Failure::new("the guest does not run here, so it cannot be migrated"));
        };
        // A failover during the move starts from the definition.
        self.follow_disks()?;
        let here = self.here()?.clone();
        self.check_migratable(&here)?;
        let sent = Sent { to: to.clone(), was_paused: state.is_paused() };
        self.enter(Here { phase: Phase::Sending, sent: Some(sent), ..here })?;
        let began = Instant::now();
        let result = self.send(&self.virsh, &to);
        // What virsh says is not the last word: it may have lost the other end just when all was over.
        match (self.settle(result.is_ok())?, result) {
            (Phase::Migrated, _) => {
                Ok(json!({ "status": "completed", "total_time_ms": began.elapsed().as_secs_f64() * 1000.0 }))
            }
            (_, Err(failure)) => Err(failure),
            (_, Ok(())) => Err(Failure::new(
                "libvirt reported a successful migration, but the guest is still on this node",
            )),
        }
    }

    /// Checks the running guest, which libvirt and renames may have changed since its start.
    fn check_migratable(&mut self, here: &Here) -> Result<(), Failure> {
        if super::definition::has_io_thread(&self.virsh.live_definition(&here.uuid)?)
            .map_err(Failure::Failed)?
        {
            return Err(Failure::new(
                "a disk or controller of the guest has an I/O thread, with which a migration can hang the disk; shut the guest \
                 down and start it again, which removes the thread",
            ));
        }
        let (mount_dir, qemu) = (self.context.node().mount_dir.clone(), here.qemu);
        let disks = Vec::from_iter(here.disks.values().map(std::path::PathBuf::from));
        let check = move || {
            super::inodes::check_on_volumes(&mount_dir, &disks)?;
            qemu.map_or(Ok(()), |qemu| super::inodes::check_open_in(qemu.pid, &mount_dir, &disks))
        };
        self.hanging.long(&self.context, "checking the domain's disks", check)
    }

    /// Finds out what became of a transfer, and has a guest that is here go on. libvirt has said that it is over when
    /// `is_sent`, and may else still be at it.
    pub(super) fn settle(&mut self, is_sent: bool) -> Result<Phase, Failure> {
        let here = self.here()?.clone();
        // Nobody may wait any more, and the guest would stand still.
        let virsh = self.virsh.steadfast();
        let until = Instant::now() + SETTLE_LIMIT;
        if !is_sent {
            // libvirt may be at it without virsh. Refused when it is not.
            let _ = virsh.ask(&["domjobabort", &here.uuid]);
        }
        loop {
            let state = virsh.state(&here.uuid)?.filter(|state| state.is_active());
            let Some(state) = state else { break };
            if !state.is_between() {
                self.runs()?;
                return Ok(Phase::Running);
            }
            if Instant::now() >= until {
                // The target lets its guest go on only after this node has said that it was sent.
                virsh.ask(&["resume", &here.uuid])?;
                self.runs()?;
                return Ok(Phase::Running);
            }
            thread::sleep(LOOK);
        }
        if !is_sent && virsh.end(&here.domain, here.log_from).as_deref() != Some("migrated") {
            self.enter_phase(Phase::Running)?;
            return Err(Failure::new("the guest stopped during migration to another node"));
        }
        self.tpm.release();
        self.enter(Here { phase: Phase::Migrated, qemu: None, ..here })?;
        Ok(Phase::Migrated)
    }

    /// Has the guest go from one libvirt to another one, where it stays paused.
    fn send(&self, from: &Virsh, to: &Way) -> Result<(), Failure> {
        let sent = self.send_once(from, to, &[]);
        let Err(Failure::Failed(why)) = &sent else { return sent };
        if !why.contains("nsafe migration") {
            return sent;
        }
        if why.contains("shared storage") && self.virsh.knows_shared_directories() {
            return Err(Failure::NotHere(format!(
                "libvirt is not configured to treat {} as shared storage; run `csvctl host setup libvirt` on every node: {why}",
                self.context.node().mount_dir.display()
            )));
        }
        // An old libvirt cannot be told; and no node has old data of a volume in a cache, whatever the disk's cache
        // mode.
        self.send_once(from, to, &["--unsafe"])
    }

    fn send_once(&self, from: &Virsh, to: &Way, more: &[&str]) -> Result<(), Failure> {
        let uuid = &self.here()?.uuid;
        let bandwidth = self.settings.bandwidth_mib.to_string();
        let mut args = vec!["migrate", "--live", "--auto-converge", "--suspend"];
        args.extend(more);
        match self.settings.tls {
            None => args.extend(["--p2p", "--tunnelled"]),
            Some(false) => args.extend(["--migrateuri", &to.memory]),
            Some(true) => args.extend(["--migrateuri", &to.memory, "--tls", "--tls-destination", &to.node]),
        }
        if self.settings.bandwidth_mib > 0 {
            args.extend(["--bandwidth", &bandwidth]);
        }
        args.extend([uuid.as_str(), &to.libvirt]);
        thread::scope(|scope| {
            let (done, ended) = channel::<()>();
            let sending = scope.spawn(move || {
                let sent = from.order(&args, SEND_LIMIT);
                drop(done);
                sent
            });
            while ended.recv_timeout(TELL) == Err(RecvTimeoutError::Timeout) {
                let said = from.ask(&["domjobinfo", uuid]).unwrap_or_default();
                self.context.progress(&in_words(&said));
            }
            let sent =
                sending.join().unwrap_or_else(|_| Err(Failure::new("internal error while running virsh")));
            sent.map(drop)
        })
    }

    /// Target: the guest is whole, and goes on here.
    pub(super) fn arrived(&mut self, arguments: &Value) -> Result<Value, Failure> {
        let here = self.here()?.clone();
        if here.phase == Phase::Running {
            self.look_closely()?;
            return Ok(json!({}));
        }
        if here.phase != Phase::Incoming {
            return Err(Failure::new("this node is not expecting an incoming migration of the guest"));
        }
        let wait = Duration::from_millis(arguments["wait_ms"].as_u64().unwrap_or(ARRIVE_MS));
        let until = Instant::now() + wait;
        while self.virsh.state(&here.uuid)?.is_none_or(|state| !state.is_active() || state.is_between()) {
            if Instant::now() >= until {
                return Err(Failure::new(format!("the guest has not arrived after {} s", wait.as_secs())));
            }
            if self.context.cancelled() {
                return Err(Failure::Cancelled);
            }
            thread::sleep(LOOK);
        }
        // Even a paused guest must run once, so that QEMU takes its images; see `send_back`.
        self.virsh.ask(&["resume", &here.uuid])?;
        if arguments["paused"] == true {
            self.virsh.ask(&["suspend", &here.uuid])?;
        }
        self.runs()?;
        Ok(json!({}))
    }

    /// Source: has the guest sent back, since it is not to stay at the other end.
    pub(super) fn take_back(&mut self) -> Result<(), Failure> {
        let here = self.here()?.clone();
        let Some(sent) = here.sent.filter(|_| here.phase == Phase::Migrated) else {
            return Err(Failure::new("the guest has not been migrated from this node"));
        };
        self.context.event(EventLevel::Info, "returning the migrated guest to this node");
        let mut own = self.way_here(&self.context.node().addr);
        // For a tunnel, the other node's libvirt opens this URI. Otherwise virsh does, on this node.
        if self.settings.tls.is_some() {
            HERE.clone_into(&mut own.libvirt);
        }
        let there = self.virsh.at(&sent.to.libvirt);
        let back = self.send_back(&there, &here.uuid, sent.was_paused, &own).and_then(|()| {
            if !sent.was_paused {
                self.virsh.ask(&["resume", &here.uuid])?;
            }
            self.agent.note_arrival();
            self.runs()
        });
        // One that does not come back goes on nowhere: it is not to stand still until somebody looks.
        back.inspect_err(|failure| {
            self.context.report(Err(format!("cannot return the migrated guest to this node: {failure}")));
        })
    }

    fn send_back(&self, from: &Virsh, uuid: &str, is_paused: bool, own: &Way) -> Result<(), Failure> {
        // QEMU takes a guest's images when that goes on, and cannot send it before (it ends by an assertion). Nobody else has
        // them now.
        from.ask(&["resume", uuid])?;
        let sent = if is_paused { from.ask(&["suspend", uuid]).map(drop) } else { Ok(()) };
        sent.and_then(|()| self.send(from, own)).inspect_err(|_| {
            // It is about to be started here from its disks, which it would keep locked.
            let _ = from.steadfast().ask(&["destroy", uuid]);
        })
    }

    /// Ends what this node has of a move, if it is in that phase.
    pub(super) fn leave(&mut self, phase: Phase) -> Result<Value, Failure> {
        match self.phase() {
            None => {}
            Some(now) if now == phase => self.terminate()?,
            Some(_) => return Err(Failure::new("this node is not involved in a migration of the guest")),
        }
        Ok(json!({}))
    }
}

/// How far a transfer is, by `virsh domjobinfo`.
fn in_words(said: &str) -> String {
    let size = |name: &str| {
        let value = said.lines().find_map(|line| line.strip_prefix(name))?;
        let (number, unit) = value.trim().split_once(' ')?;
        bytes(number, unit.trim())
    };
    match (size("Data total:"), size("Data remaining:")) {
        (Some(total @ 1..), Some(left)) => {
            let percent = total.saturating_sub(left).saturating_mul(100) / total;
            format!("migrating: {percent} %, {} MiB left", left >> 20)
        }
        _ => "migrating".to_owned(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn how_far_it_is_is_told_with_numbers() {
        let said =
            "Job type:         Unbounded   \nData remaining:   1.000 GiB\nData total:       4.000 GiB\n";
        assert_eq!(in_words(said), "migrating: 75 %, 1024 MiB left");
        assert_eq!(in_words("Job type:         None\n"), "migrating");
    }

    #[test]
    fn addresses_go_into_uris() {
        assert_eq!(memory_uri("10.0.0.2"), "tcp://10.0.0.2");
        assert_eq!(memory_uri("fd00::2"), "tcp://[fd00::2]");
    }
}
