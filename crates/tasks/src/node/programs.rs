//! Other programs of csvfs, which do what must not happen inside csvd: it must not wait for a volume that it serves itself, nor
//! load PAM's modules, nor talk with strangers.

use crate::{Backend, Result};
use csv_api_client::model::Problem;
use csv_sys::child::{Output, RunError, Running, ended_how};
use serde::Serialize;
use std::os::unix::process::CommandExt;
use std::path::PathBuf;
use std::process::Command;
use std::time::Duration;

pub fn beside(name: &str) -> PathBuf {
    std::env::current_exe().map_or_else(|_| name.into(), |own| own.with_file_name(name))
}

/// csvctl on this node, printing JSON. Running it counts as an effect.
pub fn csvctl(node: &dyn Backend) -> Command {
    node.effects().inspect(|effects| effects.record());
    let mut command = Command::new(beside("csvctl"));
    command.arg("--config").arg(node.config_path()).arg("--json");
    command
}

/// Starts a program in a process group of its own, and gives it a line of JSON.
pub fn start(command: &mut Command, input: &impl Serialize) -> Result<Running> {
    let line = serde_json::to_string(input).map_err(Problem::internal)? + "\n";
    Running::start(command.process_group(0), line.as_bytes()).map_err(Problem::internal)
}

/// Runs a program to its end, and returns its output or its complaint.
pub fn run(command: &mut Command, input: &impl Serialize, limit_s: u32) -> Result<String> {
    let output = finish(start(command, input)?, limit_s)?;
    if output.success() { Ok(output.stdout) } else { Err(complaint(&output)) }
}

/// Runs a program without input, and parses the JSON that it prints. A check that finds a fault prints its report and fails.
pub fn report<T: serde::de::DeserializeOwned>(command: &mut Command, limit_s: u32) -> Result<T> {
    let output = finish(start(command, &())?, limit_s)?;
    serde_json::from_str(&output.stdout).map_err(|_| complaint(&output))
}

fn finish(running: Running, limit_s: u32) -> Result<Output> {
    running.finish(Some(Duration::from_secs(limit_s.into())), || false).map_err(|error| match error {
        RunError::TimedOut { .. } => Problem::conflict(error),
        RunError::NotStarted { .. } | RunError::Cancelled { .. } | RunError::Wait { .. } => {
            Problem::internal(error)
        }
    })
}

/// Why a program has failed.
pub fn complaint(output: &Output) -> Problem {
    match output.stderr.trim() {
        "" => Problem::conflict(format!("a helper process {}", ended_how(output.status))),
        said => Problem::conflict(said.trim_start_matches("csvctl: ")),
    }
}
