//! Asking libvirt, by its program virsh; its log of a domain, which says how that ended; and the domain's QEMU, which
//! goes on when libvirt does not.

use super::definition::is_uuid;
use crate::pause::Cpus;
use csv_resource_api::api::{Context, Failure, Services};
use csv_resource_api::processes;
use csv_sys::child::Output;
use csv_sys::proc;
use csv_sys::proc::Identity;
use rustix::process::{Signal, pidfd_send_signal};
use std::fs::{self, File};
use std::os::unix::fs::{FileExt, MetadataExt};
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::{Duration, Instant};

/// The libvirt of this node.
pub(super) const HERE: &str = "qemu:///system";
/// For a question; libvirt answers at once, unless the domain is busy.
const ASK_LIMIT: Duration = Duration::from_secs(15);
/// For a killed QEMU to be gone; it takes longer only when it hangs in the kernel.
const KILL_LIMIT: Duration = Duration::from_secs(20);
/// For libvirt to write into its log how a domain has ended.
const LOG_LIMIT: Duration = Duration::from_secs(3);
const LOOK: Duration = Duration::from_millis(100);
/// The end of a log has what is looked for.
const LOG_BYTES_MAX: u64 = 64 << 10;
/// The variable of virsh's environment that holds the resource for which it works.
const MARK: &str = "CSV_LIBVIRT_DOMAIN";

/// Where libvirt's QEMU driver is set up.
pub const CONFIG: &str = "/etc/libvirt/qemu.conf";
/// Names every word that the installed libvirt knows, also where [`CONFIG`] is that of an earlier release.
pub const GRAMMAR: &str = "/usr/share/augeas/lenses/libvirtd_qemu.aug";
/// The setting of [`CONFIG`] that names the directories which all nodes share.
pub const SHARED_KEY: &str = "shared_filesystems";

/// What libvirt has on a node. Tests have their own.
#[derive(Debug, Clone)]
pub(super) struct Place {
    pub(super) virsh: PathBuf,
    pub(super) logs: PathBuf,
    /// Where libvirt stores the live definition of each running domain.
    pub(super) status: PathBuf,
    /// Where swtpm stores the TPM state of each domain.
    pub(super) tpms: PathBuf,
    pub(super) config: PathBuf,
    pub(super) grammar: PathBuf,
}

impl Default for Place {
    fn default() -> Place {
        Place {
            virsh: std::env::var_os("CSV_VIRSH").unwrap_or_else(|| "virsh".into()).into(),
            logs: "/var/log/libvirt/qemu".into(),
            status: "/run/libvirt/qemu".into(),
            tpms: "/var/lib/libvirt/swtpm".into(),
            config: CONFIG.into(),
            grammar: GRAMMAR.into(),
        }
    }
}

/// See [`Virsh::revision`].
pub(super) type Revision = (u64, u64, std::time::SystemTime);

/// State of a domain, in virsh's words.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct State {
    pub(super) word: String,
    pub(super) reason: String,
}

impl State {
    /// Of `running (booted)`.
    fn parse(text: &str) -> State {
        let text = text.trim();
        let (word, reason) = text.split_once(" (").unwrap_or((text, ""));
        State { word: word.to_owned(), reason: reason.trim_end_matches(')').to_owned() }
    }

    /// Is there a QEMU?
    pub(super) fn is_active(&self) -> bool {
        self.word != "shut off"
    }

    pub(super) fn is_paused(&self) -> bool {
        self.word == "paused"
    }

    /// It comes from another node or goes there, and is not whole here.
    pub(super) fn is_between(&self) -> bool {
        self.is_paused() && matches!(self.reason.as_str(), "migrating" | "starting up")
    }
}

/// Runs virsh for one resource.
#[derive(Debug, Clone)]
pub(super) struct Virsh {
    /// Who may give it up.
    context: Option<Context>,
    place: Place,
    uri: String,
    mark: String,
}

/// The CPUs of the domain with this UUID.
pub(super) struct DomainCpus<'a>(pub(super) &'a Virsh, pub(super) &'a str);

impl DomainCpus<'_> {
    fn state(&self, limit: Duration) -> Result<State, Failure> {
        self.0.order(&["domstate", "--reason", self.1], limit).map(|said| State::parse(&said))
    }
}

impl Cpus for DomainCpus<'_> {
    fn are_running(&self, limit: Duration) -> bool {
        self.state(limit).is_ok_and(|state| state.word == "running")
    }

    fn request_stop(&self, limit: Duration) {
        let _late = self.0.order(&["suspend", self.1], limit);
    }

    fn undo_stop(&self, limit: Duration) -> Result<(), Failure> {
        let state = self.state(limit)?;
        if !state.is_active() || ["I/O error", "watchdog", "crashed"].contains(&state.reason.as_str()) {
            return Ok(());
        }
        // A domain counts as running while its suspension is queued. The resumption queues behind that.
        match self.0.order(&["resume", self.1], limit) {
            Err(failure) if !failure.to_string().contains("already running") => Err(failure),
            _ => Ok(()),
        }
    }
}

impl Virsh {
    pub(super) fn new(context: &Context, resource: &str, place: Place) -> Virsh {
        let node = context.node();
        let mark = format!("{}/{}/{resource}", node.cluster_id, node.node);
        Virsh { context: Some(context.clone()), place, uri: HERE.to_owned(), mark }
    }

    /// For somebody who is no resource.
    pub(super) fn of_nobody() -> Virsh {
        Virsh { context: None, place: Place::default(), uri: HERE.to_owned(), mark: String::new() }
    }

    /// For what has to be done although nobody waits for it any more.
    pub(super) fn steadfast(&self) -> Virsh {
        Virsh { context: None, ..self.clone() }
    }

    /// The libvirt of another node.
    pub(super) fn at(&self, uri: &str) -> Virsh {
        Virsh { uri: uri.to_owned(), ..self.clone() }
    }

    fn run(&self, args: &[&str], limit: Duration) -> Result<Output, Failure> {
        let mut command = Command::new(&self.place.virsh);
        command.args(["--connect", &self.uri]).args(args).current_dir("/");
        command.env("LC_ALL", "C").env(MARK, &self.mark);
        let context: Option<&dyn Services> = self.context.as_deref();
        let ran = processes::run(command, context, Some(limit), None, |_| Ok(()));
        ran.map_err(|failure| {
            if let Failure::NotHere(why) = failure {
                return Failure::NotHere(format!(
                    "{why}; install libvirt on this node (libvirt-daemon-system, libvirt-clients)"
                ));
            }
            failure
        })
    }

    /// Has libvirt do something; what virsh says.
    ///
    /// # Errors
    /// It was not done, or not in time; with libvirt's reason.
    pub(super) fn order(&self, args: &[&str], limit: Duration) -> Result<String, Failure> {
        let ran = self.run(args, limit)?;
        if ran.status.success() {
            return Ok(ran.stdout);
        }
        let verb = args.first().copied().unwrap_or_default();
        Err(Failure::new(format!("virsh {verb}: {}", ran.message().replace("error: ", ""))))
    }

    /// What libvirt answers at once.
    pub(super) fn ask(&self, args: &[&str]) -> Result<String, Failure> {
        self.order(args, ASK_LIMIT)
    }

    /// How the domain is; `None` when libvirt knows of none.
    pub(super) fn state(&self, domain: &str) -> Result<Option<State>, Failure> {
        let failure = match self.ask(&["domstate", "--reason", domain]) {
            Ok(said) => return Ok(Some(State::parse(&said))),
            Err(failure) => failure,
        };
        // It may be that there is none, or that libvirt cannot say.
        let by = if is_uuid(domain) { "--uuid" } else { "--name" };
        let all = self.ask(&["list", "--all", by])?;
        if all.lines().any(|line| line.trim() == domain) { Err(failure) } else { Ok(None) }
    }

    /// Does libvirt have a definition of its own, which is there when the domain has ended?
    pub(super) fn is_persistent(&self, uuid: &str) -> Result<bool, Failure> {
        let all = self.ask(&["list", "--all", "--persistent", "--uuid"])?;
        Ok(all.lines().any(|line| line.trim() == uuid))
    }

    /// The definition that the next start takes, with passwords.
    pub(super) fn definition(&self, domain: &str) -> Result<String, Failure> {
        self.ask(&["dumpxml", "--inactive", "--security-info", domain])
    }

    /// The definition that the domain runs with.
    pub(super) fn live_definition(&self, domain: &str) -> Result<String, Failure> {
        self.ask(&["dumpxml", domain])
    }

    /// A value that changes whenever libvirt changes the live definition; much cheaper than asking for it.
    pub(super) fn revision(&self, name: &str) -> Option<Revision> {
        let meta = fs::metadata(self.place.status.join(format!("{name}.xml"))).ok()?;
        Some((meta.ino(), meta.len(), meta.modified().ok()?))
    }

    /// libvirt's record of a running domain: its state and its live definition.
    pub(super) fn status_file(&self, name: &str) -> Result<String, Failure> {
        let path = self.place.status.join(format!("{name}.xml"));
        fs::read_to_string(&path)
            .map_err(|error| Failure::new(format!("cannot read {}: {error}", path.display())))
    }

    /// Takes libvirt's own definition away. A domain that runs goes on.
    pub(super) fn undefine(&self, uuid: &str) -> Result<(), Failure> {
        self.ask(&["undefine", uuid, "--keep-nvram"]).map(drop)
    }

    /// Ends what an earlier host had virsh do: that host may have been killed meanwhile.
    pub(super) fn end_strays(&self) -> Result<(), Failure> {
        processes::kill_all(None, &format!("{MARK}={}", self.mark), &[])
    }

    fn log(&self, name: &str) -> PathBuf {
        self.place.logs.join(format!("{name}.log"))
    }

    /// The end of libvirt's log of a domain, as a place to look from later.
    pub(super) fn log_end(&self, name: &str) -> u64 {
        fs::metadata(self.log(name)).map_or(0, |meta| meta.len())
    }

    /// Why the domain has ended, in libvirt's word; from that place of its log on.
    pub(super) fn end(&self, name: &str, from: u64) -> Option<String> {
        let until = Instant::now() + LOG_LIMIT;
        loop {
            let reason = last_reason(&read_from(&self.log(name), from));
            if reason.is_some() || Instant::now() >= until {
                return reason;
            }
            std::thread::sleep(LOOK);
        }
    }

    /// Can this libvirt be told which directories nodes share?
    pub(super) fn knows_shared_directories(&self) -> bool {
        let names_it = |file| fs::read_to_string(file).is_ok_and(|text| text.contains(SHARED_KEY));
        names_it(&self.place.config) || names_it(&self.place.grammar)
    }
}

/// What is in the log from there on. One that is shorter was begun anew.
fn read_from(log: &Path, from: u64) -> String {
    let Ok(file) = File::open(log) else { return String::new() };
    let length = file.metadata().map_or(0, |meta| meta.len());
    let from = if from > length { 0 } else { from }.max(length.saturating_sub(LOG_BYTES_MAX));
    let mut bytes = vec![0; usize::try_from(length - from).unwrap_or_default()];
    let read = file.read_at(&mut bytes, from).unwrap_or_default();
    bytes.truncate(read);
    String::from_utf8_lossy(&bytes).into_owned()
}

fn last_reason(log: &str) -> Option<String> {
    let reason = log.rsplit_once(": shutting down, reason=")?.1;
    Some(reason.lines().next()?.trim().to_owned())
}

/// The domain's QEMU, by its command line.
pub(super) fn qemu_of(uuid: &str) -> Option<Identity> {
    proc::Process::all()
        .filter(|process| process.arguments().windows(2).any(|pair| pair == ["-uuid", uuid]))
        .find_map(proc::Process::identity)
}

/// Ends QEMU without libvirt.
///
/// # Errors
/// It does not end.
pub(super) fn kill(qemu: Identity) -> Result<(), Failure> {
    let Some(pidfd) = qemu.hold() else { return Ok(()) };
    // It may end at this moment, which is as good.
    let _ = pidfd_send_signal(&pidfd, Signal::KILL);
    if proc::wait_for_end(&pidfd, Some(KILL_LIMIT), || false) {
        return Ok(());
    }
    Err(Failure::new(format!(
        "QEMU (process {}) was killed but has not exited; it hangs in the kernel, probably on storage I/O",
        qemu.pid
    )))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn states_have_reasons() {
        let state = State::parse("paused (starting up)\n\n");
        assert!(state.is_active() && state.is_between(), "{state:?}");
        assert!(!State::parse("shut off (crashed)").is_active());
        assert_eq!(State::parse("running").reason, "");
    }

    #[test]
    fn the_last_end_counts_and_not_one_from_before() {
        let dir = tempfile::tempdir().unwrap();
        let log = dir.path().join("web1.log");
        let line = |reason: &str| format!("2026-01-01 00:00:00.000+0000: shutting down, reason={reason}\n");
        fs::write(&log, line("crashed") + &line("shutdown")).unwrap();
        assert_eq!(last_reason(&read_from(&log, 0)).as_deref(), Some("shutdown"));
        let length = fs::metadata(&log).unwrap().len();
        assert_eq!(last_reason(&read_from(&log, length)), None);
        // The log was begun anew.
        assert_eq!(last_reason(&read_from(&log, length + 1)).as_deref(), Some("shutdown"));
    }
}
