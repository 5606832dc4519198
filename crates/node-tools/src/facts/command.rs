//! Programs that are asked for facts, each within a time limit: one that waits for a dead disk or a dead
//! daemon must hold nobody.

use super::ASK_LIMIT;
use csv_sys::child::{self, Output, RunError};
use std::process::Command;
use std::sync::{Mutex, PoisonError};
use std::time::Duration;

/// Runs a program in the C locale and gives what it said. One that takes longer is killed.
///
/// # Errors
/// It cannot be run, or did not end in time.
pub fn try_run(program: &str, args: &[&str], limit: Duration) -> Result<Output, RunError> {
    child::run(Command::new(program).args(args).env("LC_ALL", "C"), limit)
}

/// Asks programs of the host, and notes those that do not answer.
#[derive(Debug, Default)]
pub struct Asker(Mutex<Vec<String>>);

impl Asker {
    /// As [`try_run`], with the time that every program has.
    ///
    /// # Errors
    /// The text of the [`RunError`].
    pub fn ask(&self, program: &str, args: &[&str]) -> Result<Output, String> {
        self.ask_within(program, args, ASK_LIMIT)
    }

    /// As [`try_run`].
    ///
    /// # Errors
    /// The text of the [`RunError`].
    pub fn ask_within(&self, program: &str, args: &[&str], limit: Duration) -> Result<Output, String> {
        let said = try_run(program, args, limit);
        if let Err(RunError::TimedOut { .. }) = &said {
            self.0.lock().unwrap_or_else(PoisonError::into_inner).push([&[program], args].concat().join(" "));
        }
        said.map_err(|error| error.to_string())
    }

    /// Those that have not answered, in no order.
    #[must_use]
    pub fn silent(self) -> Vec<String> {
        self.0.into_inner().unwrap_or_else(PoisonError::into_inner)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_programs_that_time_out_are_noted() {
        let asker = Asker::default();
        let short = Duration::from_millis(10);
        assert!(asker.ask("/nonexistent/program", &[]).is_err() && asker.ask("false", &[]).is_ok());
        assert!(asker.ask_within("sleep", &["600"], short).is_err());
        assert_eq!(asker.silent(), ["sleep 600"]);
    }
}
