//! The files and programs of a host, behind a trait so that tests can supply another host.

use super::Asker;
use csv_sys::child::Output;
use std::path::PathBuf;
use std::time::Duration;

/// A file of Proxmox VE's cluster file system is read within this time unless its daemon hangs.
const READ_LIMIT: Duration = Duration::from_secs(3);

/// A host.
pub(crate) trait System: Sync {
    /// Where the host's file with this absolute path is.
    fn path(&self, path: &str) -> PathBuf;

    /// Runs a program. Fails if it cannot be started or exceeds the limit.
    fn run(&self, program: &str, args: &[&str], limit: Duration) -> Result<Output, String>;

    /// Reads a file whose file system may hang; `None` if it is missing or unreadable. Fails on a timeout.
    fn read_with_timeout(&self, path: &str) -> Result<Option<String>, String> {
        Ok(self.run("cat", &[&self.path(path).to_string_lossy()], READ_LIMIT)?.ok().ok())
    }

    /// Has a directory whose file system may hang any entries?
    fn has_entries(&self, path: &str) -> bool {
        let listing = self.run("ls", &[&self.path(path).to_string_lossy()], READ_LIMIT);
        listing.and_then(Output::ok).is_ok_and(|names| !names.is_empty())
    }
}

/// This host.
impl System for Asker {
    fn path(&self, path: &str) -> PathBuf {
        path.into()
    }

    fn run(&self, program: &str, args: &[&str], limit: Duration) -> Result<Output, String> {
        self.ask_within(program, args, limit)
    }
}
