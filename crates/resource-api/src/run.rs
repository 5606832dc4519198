//! Programs that are run to their end, and calls that may hang, with a limit of time and cancellation.
//!
//! A program is in a process group of its own and is killed with it when its time is over or nobody waits for it any
//! more; its output is bounded. A call into the kernel cannot be killed: [`Bounded`] leaves it behind in its thread, and
//! starts no second one before the first has returned, so that a disk that hangs costs one thread.

use crate::api::{Context, Failure};
use csv_sys::child::{Output, RunError, Running};
use std::io::ErrorKind;
use std::os::unix::process::CommandExt;
use std::process::Command;
use std::sync::mpsc::{Receiver, RecvTimeoutError, channel};
use std::time::{Duration, Instant};

/// How often cancellation is looked at.
const TICK: Duration = Duration::from_millis(100);

/// How often somebody is told that a long call gets on.
const TELL: Duration = Duration::from_secs(10);

/// A program to be run. It has no `Debug`, because its input and environment may hold a password.
#[expect(missing_debug_implementations, reason = "its arguments and input may hold secrets")]
pub struct Program<'a> {
    name: &'a str,
    package: &'a str,
    args: Vec<String>,
    env: Vec<(&'a str, String)>,
    input: Option<String>,
    limit: Duration,
}

impl<'a> Program<'a> {
    /// A program by name, with the Debian package that it comes in.
    pub fn new(name: &'a str, package: &'a str, limit: Duration) -> Self {
        Program { name, package, args: Vec::new(), env: Vec::new(), input: None, limit }
    }

    pub fn args<S: Into<String>>(mut self, args: impl IntoIterator<Item = S>) -> Self {
        self.args.extend(args.into_iter().map(Into::into));
        self
    }

    pub fn env(mut self, name: &'a str, value: impl Into<String>) -> Self {
        self.env.push((name, value.into()));
        self
    }

    pub fn input(mut self, text: impl Into<String>) -> Self {
        self.input = Some(text.into());
        self
    }

    /// Runs it to its end, whatever its exit code.
    ///
    /// # Errors
    /// `NotHere` when it is not installed, `Cancelled`, `Failed` when it does not start or takes too long; then it has
    /// been killed.
    pub fn run(self, context: &Context) -> Result<Output, Failure> {
        let mut command = Command::new(self.name);
        command.args(&self.args).envs(self.env).env("LC_ALL", "C").process_group(0);
        match Running::start(&mut command, self.input.unwrap_or_default().as_bytes()) {
            Ok(running) => Ok(running.finish(Some(self.limit), || context.cancelled())?),
            Err(RunError::NotStarted { error, .. }) if error.kind() == ErrorKind::NotFound => {
                Err(Failure::NotHere(format!(
                    "{} was not found on this node; install the package {}",
                    self.name, self.package
                )))
            }
            Err(error) => Err(Failure::new(error)),
        }
    }

    /// As [`Program::run`]; another exit code than 0 is an error, which begins with `what`.
    ///
    /// # Errors
    /// As there.
    pub fn succeed(self, context: &Context, what: &str) -> Result<Output, Failure> {
        let name = self.name.to_owned();
        let output = self.run(context)?;
        if output.success() {
            return Ok(output);
        }
        Err(Failure::new(format!("{what}: {name}: {}", output.message())))
    }
}

/// Waits until `deadline` or until nobody waits any more.
///
/// # Errors
/// `Cancelled`.
pub fn pause(context: &Context, time: Duration) -> Result<(), Failure> {
    let deadline = Instant::now() + time;
    loop {
        if context.cancelled() {
            return Err(Failure::Cancelled);
        }
        let left = deadline.saturating_duration_since(Instant::now());
        if left.is_zero() {
            return Ok(());
        }
        std::thread::sleep(left.min(TICK));
    }
}

/// One call at a time that may hang.
#[derive(Debug, Default)]
pub struct Bounded {
    /// The call that has not returned yet, and when it began.
    left: Option<(Receiver<()>, Instant)>,
}

impl Bounded {
    /// Calls `call` in a thread of its own and waits for it.
    ///
    /// # Errors
    /// `call`'s own; `Failed` when it takes longer than `limit` or an earlier one still hangs.
    pub fn call<T: Send + 'static>(
        &mut self,
        limit: Duration,
        what: &str,
        call: impl FnOnce() -> Result<T, String> + Send + 'static,
    ) -> Result<T, Failure> {
        let began = Instant::now();
        let late = || began.elapsed() >= limit;
        self.watch(limit.min(TICK), what, call, || {
            late().then(|| Failure::new(format!("{what} did not return within {} s", limit.as_secs_f32())))
        })
    }

    /// As [`Bounded::call`], for as long as somebody waits for it.
    ///
    /// # Errors
    /// As there, and `Cancelled`.
    pub fn long<T: Send + 'static>(
        &mut self,
        context: &Context,
        what: &str,
        call: impl FnOnce() -> Result<T, String> + Send + 'static,
    ) -> Result<T, Failure> {
        let mut told = Instant::now();
        self.watch(TICK, what, call, || {
            if told.elapsed() >= TELL {
                context.progress(what);
                told = Instant::now();
            }
            context.cancelled().then_some(Failure::Cancelled)
        })
    }

    /// Waits until `give_up` says why not to.
    fn watch<T: Send + 'static>(
        &mut self,
        tick: Duration,
        what: &str,
        call: impl FnOnce() -> Result<T, String> + Send + 'static,
        mut give_up: impl FnMut() -> Option<Failure>,
    ) -> Result<T, Failure> {
        if let Some((done, since)) = &self.left {
            while matches!(done.recv_timeout(tick), Err(RecvTimeoutError::Timeout)) {
                if give_up().is_some() {
                    return Err(Failure::new(format!(
                        "{what} has been hanging for {} s",
                        since.elapsed().as_secs()
                    )));
                }
            }
            self.left = None;
        }
        let (answer, answered) = channel();
        let (finish, finished) = channel();
        let began = Instant::now();
        let spawned = std::thread::Builder::new().name("bounded".into()).spawn(move || {
            let _ = answer.send(call());
            drop(finish);
        });
        spawned.map_err(|error| Failure::new(format!("{what}: cannot start a thread: {error}")))?;
        loop {
            match answered.recv_timeout(tick) {
                Ok(result) => return result.map_err(Failure::Failed),
                Err(RecvTimeoutError::Disconnected) => {
                    return Err(Failure::new(format!("{what}: it panicked")));
                }
                Err(RecvTimeoutError::Timeout) => {
                    if let Some(failure) = give_up() {
                        self.left = Some((finished, began));
                        return Err(failure);
                    }
                }
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testbed::Bed;

    #[test]
    fn a_program_gets_its_input_and_gives_code_and_output() {
        let bed = Bed::new();
        let program = Program::new("sh", "dash", Duration::from_secs(20));
        let output =
            program.args(["-c", "cat; echo bad >&2; exit 3"]).input("hello").run(&bed.context()).unwrap();
        assert_eq!((output.status.code(), output.stdout.as_str()), (Some(3), "hello"));
        assert_eq!(output.message(), "bad");
    }

    #[test]
    fn a_program_that_takes_too_long_or_that_nobody_waits_for_is_killed() {
        let bed = Bed::new();
        let sleep =
            || Program::new("sh", "dash", Duration::from_millis(200)).args(["-c", "sleep 1000; true"]);
        let error = sleep().run(&bed.context()).unwrap_err();
        assert!(matches!(&error, Failure::Failed(text) if text.contains("was killed")), "{error}");
        bed.cancel();
        assert_eq!(sleep().run(&bed.context()).unwrap_err(), Failure::Cancelled);
    }

    #[test]
    fn a_program_that_is_not_there_names_its_package() {
        let program = Program::new("no-such-program-here", "its-package", Duration::from_secs(1));
        let error = program.run(&Bed::new().context()).unwrap_err();
        assert!(matches!(&error, Failure::NotHere(text) if text.contains("its-package")), "{error}");
    }

    #[test]
    fn a_call_that_hangs_is_left_behind_and_no_second_one_starts() {
        let mut bounded = Bounded::default();
        let (release, held) = channel::<()>();
        let limit = Duration::from_millis(50);
        let hang = bounded.call(limit, "the disk", move || {
            let _ = held.recv();
            Ok(())
        });
        assert!(hang.is_err());
        let second = bounded.call(limit, "the disk", || -> Result<(), String> { panic!("must not run") });
        assert!(
            matches!(&second, Err(Failure::Failed(text)) if text.contains("has been hanging")),
            "{second:?}"
        );
        drop(release);
        assert_eq!(bounded.call(Duration::from_secs(30), "the disk", || Ok(7)), Ok(7));
    }
}
