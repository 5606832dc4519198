//! A server that a resource runs with a generated configuration, such as HAProxy or winbindd. It detaches itself, and so outlives
//! the resource host.

pub(crate) mod process;

use super::run::{Program, pause};
use crate::api::{Context, Failure};
use crate::processes;
use csv_sys::proc;
use csv_sys::proc::Identity;
use rustix::process::{Signal, pidfd_send_signal};
use std::fs::{self, DirBuilder};
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

pub(crate) const START_LIMIT: Duration = Duration::from_secs(30);
const TICK: Duration = Duration::from_millis(20);
/// Leaves room for Samba's longest socket name within the kernel's limit of 107 bytes.
const DIRECTORY_BYTES_MAX: usize = 76;
/// Finds the server even if the host died before it could record the process.
const MARK: &str = "CSV_DAEMON";

#[derive(Debug)]
pub(crate) struct Daemon {
    context: Context,
    name: &'static str,
    dir: PathBuf,
    logs: PathBuf,
}

impl Daemon {
    /// The instance of the program `name` for one resource.
    pub(crate) fn new(context: &Context, name: &'static str, resource: &str) -> Daemon {
        let (node, own) = (context.node(), Path::new(name).join(escape(resource)));
        Daemon {
            context: context.clone(),
            name,
            dir: node.run_dir.join(&own),
            logs: node.state_dir.join("log").join(own),
        }
    }

    /// A file in its directory, which is lost at boot.
    pub(crate) fn path(&self, name: &str) -> PathBuf {
        self.dir.join(name)
    }

    pub(crate) fn pid_file(&self) -> PathBuf {
        self.path(&format!("{}.pid", self.name))
    }

    /// Creates its directory with these subdirectories.
    pub(crate) fn prepare(&self, subdirectories: &[&str]) -> Result<(), Failure> {
        if self.dir.as_os_str().len() > DIRECTORY_BYTES_MAX {
            let text = format!(
                "the path {} is too long for Unix sockets; give the resource a shorter name",
                self.dir.display()
            );
            return Err(Failure::Config(text));
        }
        create_private(&self.dir)?;
        subdirectories.iter().try_for_each(|name| create_private(&self.path(name)))
    }

    /// Writes the `smb.conf` of a Samba server that shares no file with another instance. Returns the options that select it.
    pub(crate) fn configure_samba(&self, settings: &str) -> Result<[String; 2], Failure> {
        self.prepare(&["private", "state", "cache", "lock"])?;
        create_private(&self.logs)?;
        let (dir, logs) = (self.dir.display(), self.logs.display());
        let text = format!(
            "[global]\nprivate dir = {dir}/private\nstate directory = {dir}/state\ncache directory = {dir}/cache\n\
             lock directory = {dir}/lock\npid directory = {dir}\nncalrpc dir = {dir}/ncalrpc\n\
             log file = {logs}/log\nmax log size = 10240\n{settings}"
        );
        write(&self.path("smb.conf"), &text)?;
        Ok([self.samba_option(), format!("--log-basename={logs}")])
    }

    pub(crate) fn samba_option(&self) -> String {
        format!("--configfile={}", self.path("smb.conf").display())
    }

    /// Runs `program`, which must detach and write [`Daemon::pid_file`], and waits until it `is_ready`.
    pub(crate) fn start(&self, program: Program<'_>, is_ready: impl Fn() -> bool) -> Result<(), Failure> {
        self.stop()?;
        program
            .env(MARK, self.mark())
            .succeed(&self.context, &format!("{} could not be started", self.name))?;
        let deadline = Instant::now() + START_LIMIT;
        while Instant::now() < deadline {
            if let Some(pid) =
                fs::read_to_string(self.pid_file()).ok().and_then(|text| text.trim().parse().ok())
            {
                let process = Identity::of(pid).ok_or_else(|| self.failure("exited immediately"))?;
                if is_ready() {
                    return write(
                        &self.path("process.json"),
                        &serde_json::to_string(&process).map_err(Failure::new)?,
                    );
                }
            }
            pause(&self.context, TICK)?;
        }
        Err(self.failure("did not become ready"))
    }

    fn mark(&self) -> String {
        format!("{}:{}", self.context.node().node, self.dir.display())
    }

    fn recorded(&self) -> Option<Identity> {
        serde_json::from_slice(&fs::read(self.path("process.json")).ok()?).ok()
    }

    fn failure(&self, what: &str) -> Failure {
        let logs = self.logs.exists().then(|| format!("; see its logs in {}", self.logs.display()));
        Failure::new(format!("{} {what}{}", self.name, logs.unwrap_or_default()))
    }

    pub(crate) fn check(&self) -> Result<(), Failure> {
        if self.recorded().is_some_and(Identity::is_there) {
            Ok(())
        } else {
            Err(self.failure("is not running"))
        }
    }

    /// Sends `signal`, and calls [`Daemon::stop`] when the server has exited or `limit` has passed.
    pub(crate) fn shut_down(&self, signal: Signal, limit: Duration) -> Result<(), Failure> {
        if let Some(pidfd) = self.recorded().and_then(Identity::hold)
            && pidfd_send_signal(&pidfd, signal).is_ok()
        {
            proc::wait_for_end(&pidfd, Some(limit), || self.context.cancelled());
        }
        self.stop()
    }

    /// Kills all its processes.
    pub(crate) fn stop(&self) -> Result<(), Failure> {
        if !self.dir.exists() {
            return Ok(());
        }
        // Samba's helpers leave the session and overwrite their environment.
        let helpers = process::users_of(&self.path("lock"));
        processes::kill_all(self.recorded(), &format!("{MARK}={}", self.mark()), &helpers)?;
        remove(&self.pid_file())?;
        remove(&self.path("process.json"))
    }
}

/// A name as file name.
pub(crate) fn escape(name: &str) -> String {
    let plain = |c: char| c.is_ascii_alphanumeric() || matches!(c, '-' | '_');
    name.chars().map(|c| if plain(c) { c.to_string() } else { format!("+{:x}", u32::from(c)) }).collect()
}

pub(crate) fn unwritable(path: &Path, error: impl std::fmt::Display) -> Failure {
    Failure::new(format!("{} cannot be written: {error}", path.display()))
}

/// Creates a directory, and its missing parents, for root only.
pub(crate) fn create_private(dir: &Path) -> Result<(), Failure> {
    DirBuilder::new().recursive(true).mode(0o700).create(dir).map_err(|error| unwritable(dir, error))
}

/// Replaces a file as a whole.
pub(crate) fn write(path: &Path, text: &str) -> Result<(), Failure> {
    csv_sys::replace::durably(path, text, csv_sys::replace::PRIVATE).map_err(|error| unwritable(path, error))
}

/// Removes a file if it exists.
pub(crate) fn remove(path: &Path) -> Result<(), Failure> {
    match fs::remove_file(path) {
        Err(error) if error.kind() != std::io::ErrorKind::NotFound => Err(unwritable(path, error)),
        _ => Ok(()),
    }
}
