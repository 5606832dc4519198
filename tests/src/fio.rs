//! fio(1) on a file of its own, which checks what it wrote.

use crate::lab::{Lab, MOUNT};
use crate::wait;
use anyhow::{Context as _, ensure};
use std::process::{Child, Stdio};
use std::time::Duration;

/// The arguments of fio besides its file: it reads and writes at random, and checks every block soon after it has written it.
pub const JOB: &str = "--name=fio --ioengine=libaio --direct=1 --rw=randrw --iodepth=4 --bsrange=4k-64k --size=64m \
    --fallocate=none --time_based --runtime=1200 --verify=crc32c --verify_fatal=1 --verify_state_save=0 \
    --verify_backlog=256 --fsync=64";

/// A run that goes on until it is stopped.
#[derive(Debug)]
pub struct Fio {
    child: Child,
    log: tempfile::NamedTempFile,
}

impl Fio {
    /// Starts it on a node. `name` is unique on the volume.
    ///
    /// # Errors
    /// It cannot be started.
    pub fn start(lab: &Lab, node: &str, name: &str) -> anyhow::Result<Fio> {
        let log = tempfile::NamedTempFile::new()?;
        let mut command = lab.command(node);
        command
            .arg("fio")
            .args(JOB.split_whitespace())
            .arg(format!("--filename={MOUNT}/{name}-{node}.img"))
            .stdin(Stdio::null())
            .stdout(log.reopen()?)
            .stderr(log.reopen()?);
        let child = command.spawn().with_context(|| format!("starting fio on {node}"))?;
        Ok(Fio { child, log })
    }

    /// Ends it.
    ///
    /// # Errors
    /// It had ended before, does not end, or has seen an error or a wrong byte.
    pub fn stop(mut self, deadline: Duration) -> anyhow::Result<()> {
        let pid = nix::unistd::Pid::from_raw(i32::try_from(self.child.id())?);
        let running = self.child.try_wait()?.is_none();
        nix::sys::signal::kill(pid, nix::sys::signal::Signal::SIGINT).ok();
        let status = wait::exit_within(&mut self.child, deadline)?;
        let text = std::fs::read_to_string(self.log.path())?;
        ensure!(running, "fio ended before its time:\n{text}");
        ensure!(status.is_some(), "fio did not end:\n{text}");
        ensure!(text.contains("err= 0"), "fio saw errors ({status:?}):\n{text}");
        Ok(())
    }
}
