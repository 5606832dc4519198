//! Programs that are asked for facts, each within a time limit: one that waits for a dead disk or a dead
//! daemon must hold nobody.

use super::ASK_LIMIT;
use std::io::Read;
use std::process::{Child, Command, Stdio};
use std::sync::mpsc::{Receiver, channel};
use std::sync::{Mutex, PoisonError};
use std::thread;
use std::time::{Duration, Instant};

/// Between two looks whether a program has ended that has closed its output already.
const ENDS_WITHIN: Duration = Duration::from_millis(5);

/// What a program answered.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Said {
    /// Did it end with exit status 0?
    pub success: bool,
    /// What it wrote to its standard output.
    pub stdout: String,
    /// What it wrote to its standard error.
    pub stderr: String,
}

impl Said {
    /// The output of a program that succeeded.
    ///
    /// # Errors
    /// It failed; with what it said, in one line.
    pub fn ok(self) -> Result<String, String> {
        if self.success {
            return Ok(self.stdout);
        }
        let all = [self.stderr, self.stdout];
        Err(all.iter().flat_map(|text| text.lines()).next().unwrap_or("it failed with no output").to_owned())
    }
}

/// Why a program gave no result.
#[derive(Debug, thiserror::Error)]
pub enum RunError {
    /// It is not installed, or could not be started for another reason.
    #[error("{program} cannot be run: {error}")]
    NotStarted {
        /// Its name.
        program: String,
        /// From the kernel.
        error: std::io::Error,
    },
    /// It did not exit in time, and was killed.
    #[error("{command} did not respond within {} s", limit.as_secs())]
    TimedOut {
        /// The program and its arguments.
        command: String,
        /// The time that it had.
        limit: Duration,
    },
    /// Its exit status could not be read.
    #[error("{program}: {error}")]
    Wait {
        /// Its name.
        program: String,
        /// From the kernel.
        error: std::io::Error,
    },
}

/// Runs a program in the C locale and gives what it said. One that takes longer is killed.
///
/// # Errors
/// It cannot be run, or did not end in time.
pub fn try_run(program: &str, args: &[&str], limit: Duration) -> Result<Said, RunError> {
    let deadline = Instant::now() + limit;
    let mut command = Command::new(program);
    command.args(args).env("LC_ALL", "C").stdin(Stdio::null()).stdout(Stdio::piped()).stderr(Stdio::piped());
    let mut child =
        command.spawn().map_err(|error| RunError::NotStarted { program: program.to_owned(), error })?;
    let (stdout, stderr) = (read_all(child.stdout.take()), read_all(child.stderr.take()));
    let left = || deadline.saturating_duration_since(Instant::now());
    let said = stdout.recv_timeout(left()).and_then(|stdout| Ok((stdout, stderr.recv_timeout(left())?)));
    while let Ok((stdout, stderr)) = &said {
        match child.try_wait() {
            Ok(Some(status)) => {
                let (stdout, stderr) = (stdout.clone(), stderr.clone());
                return Ok(Said { success: status.success(), stdout, stderr });
            }
            Ok(None) if left() > Duration::ZERO => thread::sleep(ENDS_WITHIN),
            Ok(None) => break,
            Err(error) => return Err(RunError::Wait { program: program.to_owned(), error }),
        }
    }
    give_up(child);
    Err(RunError::TimedOut { command: [&[program], args].concat().join(" "), limit })
}

/// Asks programs of the host, and notes those that do not answer.
#[derive(Debug, Default)]
pub struct Asker(Mutex<Vec<String>>);

impl Asker {
    /// As [`try_run`], with the time that every program has.
    ///
    /// # Errors
    /// The text of the [`RunError`].
    pub fn ask(&self, program: &str, args: &[&str]) -> Result<Said, String> {
        self.ask_within(program, args, ASK_LIMIT)
    }

    /// As [`try_run`].
    ///
    /// # Errors
    /// The text of the [`RunError`].
    pub fn ask_within(&self, program: &str, args: &[&str], limit: Duration) -> Result<Said, String> {
        let said = try_run(program, args, limit);
        if let Err(RunError::TimedOut { command, .. }) = &said {
            self.0.lock().unwrap_or_else(PoisonError::into_inner).push(command.clone());
        }
        said.map_err(|error| error.to_string())
    }

    /// Those that have not answered, in no order.
    #[must_use]
    pub fn silent(self) -> Vec<String> {
        self.0.into_inner().unwrap_or_else(PoisonError::into_inner)
    }
}

fn read_all(pipe: Option<impl Read + Send + 'static>) -> Receiver<String> {
    let (tell, told) = channel();
    thread::spawn(move || {
        let mut bytes = Vec::new();
        // What was read before an error counts all the same.
        let _read = pipe.map(|mut pipe| pipe.read_to_end(&mut bytes));
        let _told = tell.send(String::from_utf8_lossy(&bytes).into_owned());
    });
    told
}

/// Kills a program. One that hangs in the kernel ends only when that lets it, so a thread of its own waits for it.
fn give_up(mut child: Child) {
    let _killed = child.kill();
    thread::spawn(move || child.wait());
}

#[cfg(test)]
mod tests {
    use super::*;

    const LONG: Duration = Duration::from_secs(20);

    #[test]
    fn a_program_says_something_fails_or_is_given_up() {
        let sh =
            |script: &str, limit| try_run("sh", &["-c", script], limit).map_err(|error| error.to_string());
        assert_eq!(sh("echo a; echo b >&2", LONG).unwrap().stderr, "b\n");
        assert_eq!(sh("echo a; exit 0", LONG).unwrap().ok().unwrap(), "a\n");
        assert_eq!(sh("echo no such thing >&2; exit 3", LONG).unwrap().ok().unwrap_err(), "no such thing");
        assert_eq!(sh("head -c 300000 /dev/zero", LONG).unwrap().stdout.len(), 300_000);
        let began = Instant::now();
        assert!(sh("sleep 60", Duration::from_millis(50)).unwrap_err().contains("did not respond"));
        assert!(sh("exec >&- 2>&-; sleep 60", Duration::from_millis(50)).is_err());
        assert!(began.elapsed() < LONG);
        let asker = Asker::default();
        let short = Duration::from_millis(10);
        assert!(asker.ask("/nonexistent/program", &[]).is_err() && asker.ask("false", &[]).is_ok());
        assert!(asker.ask_within("sleep", &["600"], short).is_err());
        assert_eq!(asker.silent(), ["sleep 600"]);
        assert!(matches!(try_run("/nonexistent/program", &[], LONG), Err(RunError::NotStarted { .. })));
    }
}
