//! Configures other software on this host for cluster volumes.

pub mod iscsi;
pub mod libvirt;

use anyhow::Context;

use std::io::{self, BufRead, IsTerminal, Write};
use std::process::Command;

/// Runs it, with its output before the user, and says whether it succeeded.
fn systemctl(args: &[&str]) -> anyhow::Result<bool> {
    Ok(Command::new("systemctl").args(args).status().context("cannot run systemctl")?.success())
}

/// Does the user want that? Without a terminal nobody can say so.
fn is_wanted() -> anyhow::Result<bool> {
    if !io::stdin().is_terminal() {
        return Ok(false);
    }
    print!("Apply these changes? [y/N] ");
    io::stdout().flush()?;
    let mut answer = String::new();
    io::stdin().lock().read_line(&mut answer)?;
    Ok(answer.trim().eq_ignore_ascii_case("y"))
}
