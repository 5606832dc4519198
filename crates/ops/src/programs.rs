//! Other programs of csvfs, which do what must not happen inside csvd: it must not wait for a volume that it serves itself, nor
//! load PAM's modules, nor talk with strangers.

use crate::{Backend, Result};
use csv_admin::model::Problem;
use serde::Serialize;
use std::io::Write;
use std::path::PathBuf;
use std::process::{Child, Command, Output, Stdio};

pub fn beside(name: &str) -> PathBuf {
    std::env::current_exe().map_or_else(|_| name.into(), |own| own.with_file_name(name))
}

/// A program that is killed after so many seconds.
pub fn within(limit_s: u32, program: impl AsRef<std::ffi::OsStr>) -> Command {
    let mut command = Command::new("timeout");
    command.args(["--verbose", "--signal=KILL", &limit_s.to_string()]).arg(program);
    command
}

/// csvctl on this node, printing JSON.
pub fn csvctl(node: &dyn Backend, limit_s: u32) -> Command {
    let mut command = within(limit_s, beside("csvctl"));
    command.arg("--config").arg(node.config_path()).arg("--json");
    command
}

/// Starts a program with pipes, and gives it a line of JSON.
pub fn start(command: &mut Command, input: &impl Serialize) -> Result<Child> {
    let line = serde_json::to_string(input).map_err(Problem::internal)?;
    let started = command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped()).spawn();
    let mut child = started
        .map_err(|error| Problem::internal(format!("{:?} cannot be run: {error}", command.get_program())))?;
    // One that has ended without reading says why by itself.
    let _written = child.stdin.as_mut().map(|stdin| writeln!(stdin, "{line}"));
    Ok(child)
}

/// Waits for a program, and returns what it has printed; or its complaint.
pub fn finish(child: Child) -> Result<Vec<u8>> {
    let output = child.wait_with_output().map_err(Problem::internal)?;
    if output.status.success() { Ok(output.stdout) } else { Err(complaint(&output)) }
}

/// Runs a program to its end; see [`start`] and [`finish`].
pub fn run(command: &mut Command, input: &impl Serialize) -> Result<Vec<u8>> {
    finish(start(command, input)?)
}

fn complaint(output: &Output) -> Problem {
    match String::from_utf8_lossy(&output.stderr).trim() {
        "" => Problem::conflict(format!("a helper process exited with {}", output.status)),
        said => Problem::conflict(said.trim_start_matches("csvctl: ")),
    }
}

/// Runs a program without input, and parses the JSON that it prints. A check that finds a fault prints its report and fails.
pub fn report<T: serde::de::DeserializeOwned>(command: &mut Command) -> Result<T> {
    let output = start(command, &())?.wait_with_output().map_err(Problem::internal)?;
    serde_json::from_slice(&output.stdout).map_err(|_| complaint(&output))
}
