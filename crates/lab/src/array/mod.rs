//! A mock array below the loop devices of all nodes, for `lab up --array`.
//!
//! The path faults of [`crate::faults`] are simulated inside csvfs, so they miss the coordinator's kernel and end with that process.
//! This one is a process on the host. It takes one word per connection on a socket in the lab's directory, and replies with the
//! state of the held write.

mod server;

use crate::spec::LUN_IMAGE;
use crate::sys::wait_until;
use anyhow::{Context, Result, bail};
use rustix::mount::{UnmountFlags, unmount};
use server::{Hold, Service};
use std::fs::File;
use std::io::{Read, Write};
use std::os::fd::AsRawFd;
use std::os::unix::net::{UnixListener, UnixStream};
use std::path::Path;
use std::process::{Command, Stdio};
use std::time::Duration;

const SOCKET: &str = "array.sock";
const LIMIT: Duration = Duration::from_secs(30);

/// What the array is told to do.
#[derive(Debug, Clone, Copy, PartialEq, Eq, clap::ValueEnum, serde::Serialize, serde::Deserialize)]
pub enum Request {
    /// Complete no command, as during a controller failover.
    Stall,
    /// Fail every command, as when no node has a path.
    Fail,
    /// End a stall or a failure.
    Heal,
    /// Hold the next write that starts with "a write to hold." for 5 s.
    #[value(hide = true)]
    HoldWrite,
    /// Print the state of that write.
    #[value(hide = true)]
    HeldWrite,
    #[value(skip)]
    Exit,
}

/// Calls `open` with a path to the socket that is short enough for a socket address, however long `dir` is.
fn with_socket<T>(dir: &Path, open: impl FnOnce(String) -> std::io::Result<T>) -> std::io::Result<T> {
    let dir = File::open(dir)?;
    open(format!("/proc/self/fd/{}/{SOCKET}", dir.as_raw_fd()))
}

/// Starts the array's process. No node may have been started yet, because a node sees only the mounts that exist at its start.
pub(crate) fn start(dir: &Path) -> Result<()> {
    let log = File::create(dir.join("array.log"))?;
    let mut command = Command::new("setsid");
    command.arg("--fork").arg(std::env::current_exe()?).args(["lab", "array-server"]).arg(dir);
    command
        .current_dir("/")
        .stdin(Stdio::null())
        .stdout(Stdio::null())
        .stderr(log)
        .status()
        .context("cannot run setsid")?;
    if !wait_until(LIMIT, || ask(dir, Request::Heal).is_ok()) {
        bail!("the array did not start:\n{}", crate::node::tail(&dir.join("array.log"), 10));
    }
    Ok(())
}

/// The array's process.
pub(crate) fn serve(dir: &Path) -> Result<()> {
    let backing = server::mount(&dir.join(LUN_IMAGE))?;
    for stream in with_socket(dir, UnixListener::bind)?.incoming() {
        let mut stream = stream?;
        stream.set_read_timeout(Some(LIMIT))?;
        let Ok(request) = serde_json::from_reader((&stream).take(64)) else { continue };
        match request {
            Request::Stall => backing.set_service(Service::Stalled),
            Request::Fail => backing.set_service(Service::Failing),
            Request::Heal => backing.set_service(Service::Normal),
            Request::HoldWrite => *backing.hold() = Hold::Armed,
            Request::HeldWrite => {}
            Request::Exit => break,
        }
        // The caller may have been interrupted.
        _ = write!(stream, "{:?}", *backing.hold());
    }
    Ok(())
}

/// `csvctl lab array`.
pub(crate) fn run(dir: &Path, request: Request) -> Result<()> {
    let held = ask(dir, request)?;
    if request == Request::HeldWrite {
        println!("{held}");
    }
    Ok(())
}

/// Returns the state of the held write.
pub(crate) fn ask(dir: &Path, request: Request) -> Result<String> {
    let mut stream = with_socket(dir, UnixStream::connect)
        .context("this lab has no array; create one with `csvctl lab up --array`")?;
    stream.set_read_timeout(Some(LIMIT))?;
    serde_json::to_writer(&stream, &request)?;
    stream.shutdown(std::net::Shutdown::Write)?;
    let mut reply = String::new();
    stream.read_to_string(&mut reply).context("the lab's array does not respond")?;
    Ok(reply)
}

/// Ends the process and removes its mount, if the lab has them.
pub(crate) fn remove(dir: &Path) {
    _ = ask(dir, Request::Exit);
    _ = unmount(dir.join(LUN_IMAGE), UnmountFlags::DETACH | UnmountFlags::NOFOLLOW);
}
