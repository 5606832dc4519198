//! I/O on the volume: a load whose every write is verified, and the roles and modes in which the hosts serve it.

use anyhow::{Context as _, ensure};
use csv_tests::guest::channel::Running;
use csv_tests::guest::{Rig, Vm};
use serde_json::Value;
use std::time::{Duration, Instant};

/// For as long as a writer is wanted.
pub(crate) const WRITER_LIMIT: Duration = Duration::from_secs(3600);
pub(crate) const MOUNT: &str = "/ClusterStorage/Volume1";

/// Writes records on one host.
pub(crate) struct Writer<'a> {
    host: &'a Vm,
    running: Running,
}

impl<'a> Writer<'a> {
    pub(crate) fn start(host: &'a Vm) -> anyhow::Result<Writer<'a>> {
        let name = &host.name;
        // What another one has left would be taken for its progress.
        host.sh("rm -f /run/stamps")?;
        let script = format!("exec /csv/own/agent stamp {MOUNT}/{name}.stamps /run/stamps 1");
        let running = host.start(&script, WRITER_LIMIT)?;
        let writer = Writer { host, running };
        writer.writes_on()?;
        Ok(writer)
    }

    /// Waits until it has written more than before.
    pub(crate) fn writes_on(&self) -> anyhow::Result<()> {
        let script = "last() { od -An -t u8 -N 8 /run/stamps 2>/dev/null || echo 0; }
            from=$(last); until [ $(last) -gt $((from + 5)) ]; do sleep 0.2; done";
        self.host.sh(script).map(drop).with_context(|| {
            let said = self.running.ended().unwrap_or_else(|| "it stands still".to_owned());
            format!("the writer on {} does not get on: {said}", self.host.name)
        })
    }

    /// Ends it. Nothing may have failed, and everything that was durable must be there.
    pub(crate) fn finish(self) -> anyhow::Result<Duration> {
        self.writes_on()?;
        ensure!(self.running.ended().is_none(), "the writer on {} has ended", self.host.name);
        let file = format!("{MOUNT}/{}.stamps", self.host.name);
        self.host.sh("pkill -KILL -f '[a]gent stamp '")?;
        let script = format!("/csv/own/agent stamps {file} $(od -An -t u8 -N 8 /run/stamps)");
        self.host.sh(&script)?;
        let pause = self.host.sh("od -An -t u8 -j 8 -N 8 /run/stamps")?;
        Ok(Duration::from_millis(pause.trim().parse()?))
    }
}

/// Ends writers, and tells their longest pauses in words.
pub(crate) fn finish_all(writers: Vec<Writer<'_>>) -> anyhow::Result<String> {
    let mut pauses = Vec::new();
    for writer in writers {
        let host = writer.host;
        pauses.push(format!("{:.1} s on {}", writer.finish()?.as_secs_f64(), host.name));
    }
    Ok(format!("longest pause {}", pauses.join(", ")))
}

/// Waits until a host reaches the data in that way, as it says itself.
pub(crate) fn await_mode(host: &Vm, mode: &str) -> anyhow::Result<Duration> {
    let began = Instant::now();
    let name = &host.name;
    let script =
        format!("until csvctl volume state | grep '^{name} ' | grep -q '  {mode} '; do sleep 1; done");
    host.sh(&script).with_context(|| format!("{name} is not {mode}"))?;
    Ok(began.elapsed())
}

pub(crate) fn await_all_direct(rig: &Rig) -> anyhow::Result<()> {
    rig.nodes.iter().try_for_each(|host| await_mode(host, "direct").map(drop))
}

pub(crate) fn coordinator<'a>(rig: &'a Rig, volume: &str) -> anyhow::Result<&'a Vm> {
    let volumes: Vec<Value> = serde_json::from_str(&rig.nodes[0].sh("csvctl volume list --json")?)?;
    let owner = volumes.iter().find(|row| row["name"] == volume).and_then(|row| row["owner"].as_str());
    rig.node(owner.with_context(|| format!("{volume} has no coordinator"))?)
}

pub(crate) fn set_coordinator(rig: &Rig, volume: &str, host: &Vm) -> anyhow::Result<()> {
    if coordinator(rig, volume)?.name != host.name {
        host.sh(&format!("csvctl volume move {volume} --to {}", host.name))?;
    }
    Ok(())
}
