//! Runs a child process with a deadline, cancellation and bounded output, in the calling thread.
//!
//! A child that leads a process group is killed with its group. Interactive callers leave it in their own, so that Ctrl-C reaches it.

use crate::proc::{self, Identity, Process, TICK};
use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::fd::{AsFd, OwnedFd};
use rustix::io::ioctl_fionbio;
use rustix::process::{Pid, PidfdFlags, Signal, pidfd_open};
use std::collections::VecDeque;
use std::fs::File;
use std::io::{self, ErrorKind, Read, Write};
use std::os::unix::process::ExitStatusExt;
use std::process::{Child, Command, ExitStatus, Stdio};
use std::time::{Duration, Instant};

/// Kept of each output. The rest is discarded, so that the program continues.
const OUTPUT_BYTES_MAX: usize = 16 << 20;
/// Read at once, which is the most that a pipe can hold by default (`fs.pipe-max-size`).
const PIPE_BYTES_MAX: u64 = 1 << 20;
/// A killed process that takes longer to exit hangs in the kernel.
const KILL_LIMIT: Duration = Duration::from_secs(3);
/// Lines of output in a message.
const MESSAGE_LINES_MAX: usize = 6;

/// Why a program gave no result.
#[derive(Debug, thiserror::Error)]
pub enum RunError {
    #[error("{program} cannot be run: {error}")]
    NotStarted { program: String, error: io::Error },
    #[error("{program} did not finish within {} s and was killed{}", limit.as_secs_f32(),
        if *is_stuck { "; it hangs in the kernel and has not exited" } else { "" })]
    TimedOut { program: String, limit: Duration, is_stuck: bool },
    #[error("{program} was cancelled")]
    Cancelled { program: String },
    #[error("cannot wait for {program}: {error}")]
    Wait { program: String, error: io::Error },
}

/// The result of a program that has exited.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Output {
    pub status: ExitStatus,
    pub stdout: String,
    pub stderr: String,
}

impl Output {
    pub fn success(&self) -> bool {
        self.status.success()
    }

    /// The end of its error output, or else of its output, in one line.
    pub fn message(&self) -> String {
        let lines = Vec::from_iter(self.complaint());
        match &lines[lines.len().saturating_sub(MESSAGE_LINES_MAX)..] {
            [] => format!("it {} and no output", ended_how(self.status)),
            last => last.join("; "),
        }
    }

    /// Its output if it succeeded, or else the first line of its complaint.
    pub fn ok(self) -> Result<String, String> {
        if self.success() {
            return Ok(self.stdout);
        }
        Err(self.complaint().next().map_or_else(|| self.message(), str::to_owned))
    }

    fn complaint(&self) -> impl Iterator<Item = &str> {
        let text = if self.stderr.trim().is_empty() { &self.stdout } else { &self.stderr };
        text.lines().map(str::trim).filter(|line| !line.is_empty())
    }
}

/// How a process ended, as the rest of a sentence.
pub fn ended_how(status: ExitStatus) -> String {
    match (status.code(), status.signal()) {
        (Some(code), _) => format!("exited with status {code}"),
        (None, Some(signal)) => format!("was killed by signal {signal}"),
        (None, None) => "ended".to_owned(),
    }
}

/// Runs a program without input until it exits, whatever its status.
pub fn run(command: &mut Command, limit: Duration) -> Result<Output, RunError> {
    Running::start(command, &[])?.finish(Some(limit), || false)
}

/// A child, which is killed when this is dropped.
pub struct Running {
    program: String,
    pid: Pid,
    pidfd: OwnedFd,
    /// `None` after it was reaped or released.
    child: Option<Child>,
    input: Option<File>,
    unsent: VecDeque<u8>,
    outputs: [Capture; 2],
}

/// Omits the input and output, which may hold secrets.
impl std::fmt::Debug for Running {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_tuple("Running").field(&self.program).field(&self.pid).finish()
    }
}

impl Running {
    /// The child reads `input` and then the end of the file.
    pub fn start(command: &mut Command, input: &[u8]) -> Result<Running, RunError> {
        command.stdin(if input.is_empty() { Stdio::null() } else { Stdio::piped() });
        let mut running = Running::with_stdio(command.stdout(Stdio::piped()).stderr(Stdio::piped()))?;
        running.unsent.extend(input);
        running.exchange();
        Ok(running)
    }

    /// Leaves the streams as `command` has them, and captures the outputs that are piped.
    pub fn with_stdio(command: &mut Command) -> Result<Running, RunError> {
        let program = command.get_program().to_string_lossy().into_owned();
        let not_started = |error| RunError::NotStarted { program: program.clone(), error };
        let mut child = command.spawn().map_err(not_started)?;
        let pid = Pid::from_child(&child);
        let pipes = [
            child.stdin.take().map(OwnedFd::from),
            child.stdout.take().map(OwnedFd::from),
            child.stderr.take().map(OwnedFd::from),
        ];
        let pidfd = pipes.iter().flatten().try_for_each(|pipe| ioctl_fionbio(pipe, true));
        match pidfd.and_then(|()| pidfd_open(pid, PidfdFlags::empty())) {
            Ok(pidfd) => {
                let [input, stdout, stderr] = pipes.map(|pipe| pipe.map(File::from));
                let outputs = [stdout, stderr].map(|pipe| Capture {
                    pipe,
                    bytes: Vec::new(),
                    bytes_max: OUTPUT_BYTES_MAX,
                });
                Ok(Running {
                    program,
                    pid,
                    pidfd,
                    child: Some(child),
                    input,
                    unsent: VecDeque::new(),
                    outputs,
                })
            }
            Err(errno) => {
                let _exited = child.kill();
                reap(child);
                Err(not_started(errno.into()))
            }
        }
    }

    pub fn pid(&self) -> Pid {
        self.pid
    }

    /// `None` if it has exited.
    pub fn identity(&self) -> Option<Identity> {
        Process::from(self.pid).identity()
    }

    /// Moves input and output. Returns when some has moved or `limit` has passed, and true when the child has exited.
    pub fn poll(&mut self, limit: Duration) -> bool {
        let mut fds = vec![PollFd::new(&self.pidfd, PollFlags::IN)];
        let outputs = self.outputs.iter().filter_map(|output| output.pipe.as_ref());
        fds.extend(outputs.map(|pipe| PollFd::from_borrowed_fd(pipe.as_fd(), PollFlags::IN)));
        fds.extend(self.input.iter().map(|pipe| PollFd::new(pipe, PollFlags::OUT)));
        let _interrupted = poll(&mut fds, Timespec::try_from(limit).ok().as_ref());
        let has_exited = !fds[0].revents().is_empty();
        self.exchange();
        has_exited
    }

    fn exchange(&mut self) {
        if let Some(pipe) = &mut self.input {
            match pipe.write(self.unsent.make_contiguous()) {
                Ok(sent) => drop(self.unsent.drain(..sent)),
                Err(error) if error.kind() == ErrorKind::WouldBlock => {}
                // The exit status explains more than the broken pipe.
                Err(_) => self.unsent.clear(),
            }
            self.input.take_if(|_| self.unsent.is_empty());
        }
        self.outputs.iter_mut().for_each(Capture::read);
    }

    /// Removes the complete lines from the output that [`Running::poll`] has read.
    pub fn take_lines(&mut self) -> Vec<String> {
        let bytes = &mut self.outputs[0].bytes;
        let end = bytes.iter().rposition(|byte| *byte == b'\n').map_or(0, |at| at + 1);
        String::from_utf8_lossy(bytes.drain(..end).as_slice()).lines().map(str::to_owned).collect()
    }

    /// Keeps all of the output, for a caller that trusts the child and takes its lines.
    #[must_use]
    pub fn trusted(mut self) -> Running {
        self.outputs[0].bytes_max = usize::MAX;
        self
    }

    /// Waits until it exits, but not for descendants that keep its outputs open. It is killed on any error.
    pub fn finish(
        mut self,
        limit: Option<Duration>,
        is_cancelled: impl Fn() -> bool,
    ) -> Result<Output, RunError> {
        let (began, program) = (Instant::now(), self.program.clone());
        while !self.poll(limit.map_or(TICK, |limit| limit.saturating_sub(began.elapsed()).min(TICK))) {
            if is_cancelled() {
                return Err(RunError::Cancelled { program });
            }
            if let Some(limit) = limit.filter(|limit| began.elapsed() >= *limit) {
                return Err(RunError::TimedOut { program, limit, is_stuck: !self.kill(KILL_LIMIT) });
            }
        }
        let status =
            self.child.take().map_or_else(|| Err(ErrorKind::NotFound.into()), |mut child| child.wait());
        let [stdout, stderr] = self.outputs.each_mut().map(Capture::finish);
        Ok(Output { status: status.map_err(|error| RunError::Wait { program, error })?, stdout, stderr })
    }

    /// False if it has not exited within `limit`.
    pub fn kill(&mut self, limit: Duration) -> bool {
        // Until it is reaped, its number cannot belong to another process or group.
        if let Some(child) = self.child.take() {
            proc::signal_group(self.pid, &self.pidfd, Signal::KILL);
            proc::wait_for_end(&self.pidfd, Some(limit), || false);
            reap(child);
        }
        proc::poll_one(&self.pidfd, Duration::ZERO)
    }

    /// Lets it exit by itself.
    pub fn release(mut self) {
        self.child.take().into_iter().for_each(reap);
        drop(self.outputs.each_mut().map(Capture::finish));
    }
}

impl Drop for Running {
    fn drop(&mut self) {
        self.kill(KILL_LIMIT);
    }
}

fn reap(mut child: Child) {
    if matches!(child.try_wait(), Ok(None)) {
        let _stays_a_zombie = std::thread::Builder::new().name("reaper".into()).spawn(move || child.wait());
    }
}

struct Capture {
    /// `None` at the end of the file.
    pipe: Option<File>,
    bytes: Vec<u8>,
    bytes_max: usize,
}

impl Capture {
    fn read(&mut self) {
        let Some(pipe) = &self.pipe else { return };
        match pipe.take(PIPE_BYTES_MAX).read_to_end(&mut self.bytes) {
            Ok(read) if read as u64 == PIPE_BYTES_MAX => {}
            Err(error) if error.kind() == ErrorKind::WouldBlock => {}
            Ok(_) | Err(_) => self.pipe = None,
        }
        self.bytes.truncate(self.bytes_max);
    }

    fn finish(&mut self) -> String {
        // A descendant that still has the pipe would die of SIGPIPE without a reader.
        if let Some(mut pipe) = self.pipe.take().filter(|pipe| ioctl_fionbio(pipe, false).is_ok()) {
            let discard = move || io::copy(&mut pipe, &mut io::sink());
            let _pipe_closes = std::thread::Builder::new().name("output".into()).spawn(discard);
        }
        String::from_utf8_lossy(&self.bytes).into_owned()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::os::unix::process::CommandExt;

    const LONG: Duration = Duration::from_secs(60);

    fn sh(script: &str) -> Command {
        let mut command = Command::new("sh");
        command.args(["-c", script]).process_group(0);
        command
    }

    #[test]
    fn input_and_output_larger_than_a_pipe_arrive_whole() {
        let input = "0123456789".repeat(300_000);
        let running = Running::start(&mut sh("cat; echo bad >&2; exit 3"), input.as_bytes()).unwrap();
        let output = running.finish(Some(LONG), || false).unwrap();
        assert!(output.stdout == input && output.status.code() == Some(3));
        assert_eq!(output.ok().unwrap_err(), "bad");
    }

    #[test]
    fn output_is_bounded_and_the_program_continues() {
        let output = run(&mut sh("head -c 20000000 /dev/zero"), LONG).unwrap();
        assert_eq!((output.success(), output.stdout.len()), (true, OUTPUT_BYTES_MAX));
    }

    #[test]
    fn a_late_or_cancelled_program_is_killed_with_its_group() {
        for is_cancelled in [false, true] {
            let mut running = Running::start(&mut sh("sleep 1000 & echo $!; wait"), &[]).unwrap();
            let line = std::iter::repeat_with(|| (running.poll(LONG), running.take_lines().pop()))
                .find_map(|(_, line)| line);
            let sleep = Identity::of(line.unwrap().parse().unwrap()).unwrap().hold().unwrap();
            let error = running.finish(Some(Duration::ZERO), || is_cancelled).unwrap_err();
            assert_eq!(matches!(error, RunError::Cancelled { .. }), is_cancelled, "{error}");
            assert!(proc::wait_for_end(&sleep, Some(LONG), || false));
        }
    }

    #[test]
    fn a_descendant_that_keeps_the_output_open_is_left_running() {
        let output = run(&mut sh("sleep 1000 & echo $!"), LONG).unwrap();
        Identity::of(output.stdout.trim().parse().unwrap()).unwrap().signal(Signal::KILL);
    }

    #[test]
    fn a_missing_program_is_named() {
        let error = run(&mut Command::new("/nonexistent/program"), LONG).unwrap_err();
        assert!(error.to_string().starts_with("/nonexistent/program cannot be run"), "{error}");
    }
}
