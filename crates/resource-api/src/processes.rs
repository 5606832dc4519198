//! Finds and kills the processes of a resource, and runs a program as a step of an entry point.

use crate::api::{Failure, Services};
use csv_sys::child::{Output, RunError, Running};
use csv_sys::proc::{Identity, Process, family, wait_for_end};
use rustix::fd::OwnedFd;
use rustix::process::{Signal, pidfd_send_signal};
use std::collections::HashSet;
use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt;
use std::os::unix::process::CommandExt;
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

/// Bytes of a log that are read for a message.
const OUTPUT_BYTES_MAX: usize = 256 << 10;
/// For a killed process to be gone; one that takes longer hangs in the kernel.
const KILL_LIMIT: Duration = Duration::from_secs(10);
/// Looks for what a resource has started since the last one, before what was found is killed.
const STOP_ROUNDS: u32 = 10;

/// Every process of that session, or with `mark` (`NAME=VALUE`) in the environment that it was started with.
fn of_resource(session: Option<Identity>, mark: &str) -> Vec<Identity> {
    let others = Process::all().filter(|process| process.0 != std::process::id());
    others
        .filter_map(|process| {
            let stat = process.live_stat()?;
            let identity = Identity::from(&stat);
            let is_member =
                session.is_some_and(|session| stat.session == session.pid && belongs(identity, session));
            (is_member || process.environment().iter().any(|entry| entry == mark)).then_some(identity)
        })
        .collect()
}

/// A session's number is not given out again while one of its processes is there; a process that leads it
/// must be the one that was started.
fn belongs(member: Identity, session: Identity) -> bool {
    match Identity::of(session.pid) {
        Some(leader) => leader == session,
        // Without its leader, what is left was started after it.
        None => member.start >= session.start,
    }
}

/// Everything of a resource that is there: of its session, with its mark, or `known` from before, and what those have started.
fn all_of(session: Option<Identity>, mark: &str, known: &[Identity]) -> Vec<Identity> {
    family(of_resource(session, mark).into_iter().chain(known.iter().copied()))
}

/// Kills everything that belongs to a resource, until nothing of it is left. `known` is what was seen of it before: a process
/// whose parent has ended is found by nothing else when it has left the session and changed its environment.
///
/// # Errors
/// Something does not go, with its numbers.
pub fn kill_all(session: Option<Identity>, mark: &str, known: &[Identity]) -> Result<(), Failure> {
    let until = Instant::now() + KILL_LIMIT;
    let mut left = known.to_vec();
    loop {
        let held = stop_all(session, mark, &mut left);
        if left.is_empty() {
            return Ok(());
        }
        if Instant::now() >= until {
            let numbers: Vec<String> = left.iter().map(|process| process.pid.to_string()).collect();
            return Err(Failure::new(format!(
                "process {} was killed but has not exited; it hangs in the kernel, probably on storage I/O",
                numbers.join(", ")
            )));
        }
        for pidfd in &held {
            // It may have ended, which is as good.
            let _ = pidfd_send_signal(pidfd, Signal::KILL);
        }
        for pidfd in &held {
            wait_for_end(pidfd, Some(until.saturating_duration_since(Instant::now())), || false);
        }
    }
}

/// Stops everything of a resource, so that nothing is started while it is looked for; `left` is what is there then.
fn stop_all(session: Option<Identity>, mark: &str, left: &mut Vec<Identity>) -> Vec<OwnedFd> {
    let (mut held, mut stopped) = (Vec::new(), HashSet::new());
    for _ in 0..STOP_ROUNDS {
        *left = all_of(session, mark, left);
        let before = stopped.len();
        for process in left.iter().filter(|process| stopped.insert(**process)) {
            if let Some(pidfd) = process.hold() {
                // It may have ended, which is as good.
                let _ = pidfd_send_signal(&pidfd, Signal::STOP);
                held.push(pidfd);
            }
        }
        if stopped.len() == before {
            break;
        }
    }
    held
}

/// Runs a program in a process group of its own as a step of an entry point. Killed with its group when
/// nobody waits any more, or the time is over. `started` hears who it is, and may have it killed. Unlike
/// the resource types' other programs these may leave processes behind that go on (a script starts a server), which may
/// keep the outputs open: nobody waits for those. One that does leave some needs `log` for its outputs, at the end of which
/// stands what it says: a pipe to this host would end with the host, and what was left behind with the pipe.
///
/// # Errors
/// It cannot be started, was given up (`Cancelled`), or took too long; or `started`'s own.
pub fn run(
    mut command: Command,
    context: Option<&dyn Services>,
    limit: Option<Duration>,
    log: Option<&File>,
    started: impl FnOnce(Identity) -> Result<(), Failure>,
) -> Result<Output, Failure> {
    command.process_group(0).stdin(Stdio::null()).stdout(Stdio::piped()).stderr(Stdio::piped());
    let mut log_from = 0;
    if let Some(log) = log {
        log_from = log.metadata().map_err(Failure::new)?.len();
        command.stdout(log.try_clone().map_err(Failure::new)?);
        command.stderr(log.try_clone().map_err(Failure::new)?);
    }
    let running = Running::with_stdio(&mut command)?;
    running.identity().map_or(Ok(()), started)?;
    let mut output = running.finish(limit, || context.is_some_and(Services::cancelled))?;
    if let Some(log) = log {
        output.stdout = written_since(log, log_from);
    }
    Ok(output)
}

impl From<RunError> for Failure {
    fn from(error: RunError) -> Failure {
        match error {
            RunError::NotStarted { program, error } => cannot_start(&program, &error),
            RunError::Cancelled { .. } => Failure::Cancelled,
            RunError::TimedOut { .. } | RunError::Wait { .. } => Failure::new(error),
        }
    }
}

/// What was written to a log since it was that long; the last of it when that is much.
fn written_since(log: &File, from: u64) -> String {
    let length = log.metadata().map_or(from, |meta| meta.len());
    let most = OUTPUT_BYTES_MAX as u64;
    let from = from.max(length.saturating_sub(most));
    let mut bytes = vec![0; usize::try_from(length.saturating_sub(from)).unwrap_or_default()];
    // Its end is only for a message.
    let read = log.read_at(&mut bytes, from).unwrap_or_default();
    bytes.truncate(read);
    String::from_utf8_lossy(&bytes).into_owned()
}

/// Why a program cannot be started, as a failure.
pub fn cannot_start(program: &str, e: &io::Error) -> Failure {
    let why = format!("cannot run {program}: {e}");
    if matches!(e.kind(), io::ErrorKind::NotFound | io::ErrorKind::PermissionDenied) {
        Failure::NotHere(why)
    } else {
        Failure::Failed(why)
    }
}
