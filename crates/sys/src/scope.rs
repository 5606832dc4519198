//! Starts a program in a systemd scope of its own.
//!
//! The CPU weight belongs to the cgroup, whatever the nice value of a process. csvd's unit has a hundred times the weight of a VM, so
//! everything that csvd or csvfs starts, and that can keep a CPU busy, has to leave it. In a scope it competes like one VM, and its
//! memory and CPU time are accounted to it.

use std::ffi::OsStr;
use std::path::PathBuf;
use std::process::Command;
use std::sync::LazyLock;

/// Without this option, later versions of systemd-run expand `$NAME` in the arguments. Earlier ones refuse it.
const VERBATIM: &str = "--expand-environment";

/// `None` where no scope can be created: without root, or where systemd is not the init process, as in a lab.
static SYSTEMD_RUN: LazyLock<Option<SystemdRun>> = LazyLock::new(|| {
    let has_systemd = std::fs::read_to_string("/proc/1/comm").is_ok_and(|name| name.trim() == "systemd");
    let path =
        which::which("systemd-run").ok().filter(|_| has_systemd && rustix::process::geteuid().is_root())?;
    let help = Command::new(&path).arg("--help").output().ok()?;
    Some(SystemdRun { path, takes_verbatim: String::from_utf8_lossy(&help.stdout).contains(VERBATIM) })
});

struct SystemdRun {
    path: PathBuf,
    takes_verbatim: bool,
}

/// What a scope holds.
#[derive(Debug, Clone, Copy)]
pub enum Scope<'a> {
    /// The QEMU of the VM with this name.
    Vm(&'a str),
    /// The application of the resource with this name.
    Application(&'a str),
    /// The resource host with this name, and the scripts and servers that it starts.
    ResourceHost(&'a str),
    /// A server or a long job.
    Helper(&'a str),
}

impl Scope<'_> {
    /// The words to put before a command. systemd-run replaces itself with the command, so the process ID stays.
    #[must_use]
    pub fn prefix(self) -> Option<Vec<String>> {
        SYSTEMD_RUN.as_ref().map(|run| self.words(run))
    }

    /// Like [`Command::new`]. Spawning it fails in the same way if the program is missing.
    pub fn command(self, program: impl AsRef<OsStr>) -> Command {
        let prefix = self.prefix().filter(|_| which::which(&program).is_ok()).unwrap_or_default();
        let Some((first, rest)) = prefix.split_first() else { return Command::new(program) };
        let mut command = Command::new(first);
        command.args(rest).arg(program);
        command
    }

    fn words(self, run: &SystemdRun) -> Vec<String> {
        let (kind, description, name) = match self {
            Scope::Vm(name) => ("vm", "Virtual machine", name),
            Scope::Application(name) => ("app", "Cluster application", name),
            Scope::ResourceHost(name) => ("rhs", "Cluster resource host", name),
            Scope::Helper(name) => ("helper", "Cluster helper", name),
        };
        let plain: String =
            name.chars().filter(|c| c.is_ascii_alphanumeric() || "-_.".contains(*c)).take(64).collect();
        let mut words = vec![run.path.display().to_string()];
        // By default, and in machine.slice, a host's shutdown would end the processes while the cluster is still stopping them.
        let fixed = "--scope --quiet --collect --slice=system.slice --property=DefaultDependencies=no";
        words.extend(fixed.split(' ').map(str::to_owned));
        if !matches!(self, Scope::Vm(_)) {
            // As in csvd's unit, an out-of-memory kill ends only one process. Older versions of systemd refuse `OOMPolicy` for a
            // scope, and it defaults to `continue` for a delegated one.
            words.extend(["--property=Delegate=", "--property=TasksMax=infinity"].map(str::to_owned));
        }
        // The previous scope of this name may not have been collected yet.
        words.push(format!("--unit=csv-{kind}-{plain}-{:08x}.scope", rand::random::<u32>()));
        words.push(format!("--description={description} {plain}"));
        words.extend(run.takes_verbatim.then(|| format!("{VERBATIM}=no")));
        words.push("--".to_owned());
        words
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn any_name_gives_a_valid_unit() {
        let run = SystemdRun { path: "/bin/systemd-run".into(), takes_verbatim: true };
        let words = Scope::Vm("a b/$c%ä-1").words(&run);
        assert!(words.iter().any(|word| word.starts_with("--unit=csv-vm-abc-1-")), "{words:?}");
        assert!(words.join(" ").ends_with("--expand-environment=no --"), "{words:?}");
    }

    #[test]
    fn a_missing_program_is_not_found() {
        let error = Scope::Helper("test").command("/nonexistent/program").spawn().unwrap_err();
        assert_eq!(error.kind(), std::io::ErrorKind::NotFound);
    }
}
