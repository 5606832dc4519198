//! Live migration: verbs of both ends. The sequence stands in [`super`].

use super::command::{Hardware, Start, given};
use super::machine::Machine;
use super::running::Phase;
use super::transfer::{self, Transfer};
use crate::devices::arguments as read;
use csv_resource_api::api::{EventLevel, Failure};
use serde::Deserialize;
use serde_json::{Value, json};
use std::fs::Permissions;
use std::net::IpAddr;
use std::os::unix::fs::{DirBuilderExt, OpenOptionsExt, PermissionsExt, chown};
use std::path::Path;
use std::time::Duration;

/// Name of the credentials in QEMU.
const CREDENTIALS: &str = "migration-tls";
/// Most connections of one migration.
const CHANNELS_MAX: u64 = 16;
/// QEMU's name for a file of keys, and for who has one.
const KEY_FILE: (&str, &str) = ("keys.psk", "qemu");
const KEY_BYTES: usize = 32;
/// QEMU's name for Diffie-Hellman parameters, and the group ffdhe2048 of RFC 7919. Without them the QEMU that waits for a guest
/// searches for a prime of its own, which takes a random time: seconds, and on a busy host more than it has for an answer.
/// Since [`NEGOTIATES_GROUP`] it negotiates a group instead, and the file is deprecated.
const GROUP_FILE: (&str, &[u8]) = ("dh-params.pem", include_bytes!("ffdhe2048.pem"));
const NEGOTIATES_GROUP: (u64, u64) = (10, 2);

/// Arguments of `incoming`.
#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
struct Incoming {
    listen: IpAddr,
    #[serde(default = "yes")]
    tls: bool,
    /// Ignored: TLS always uses a key that is made for this migration. Release f544aae6 sends the argument.
    #[serde(default, rename = "with_key")]
    _with_key: bool,
    hardware: Hardware,
    #[serde(default)]
    channels: u64,
}

/// Arguments of `migrate`.
#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
struct Migrate {
    uri: String,
    #[serde(default = "yes")]
    tls: bool,
    /// The key that the target has made.
    #[serde(default)]
    key: Option<String>,
    #[serde(default)]
    tls_hostname: Option<String>,
    #[serde(default)]
    bandwidth_mib: Option<u64>,
    #[serde(default)]
    downtime_ms: Option<u64>,
    #[serde(default)]
    channels: u64,
    #[serde(default = "hour")]
    timeout_s: u64,
}

/// Arguments of `arrived`.
#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
struct Arrived {
    #[serde(default = "half_a_minute")]
    wait_ms: u64,
    #[serde(default)]
    paused: bool,
}

fn yes() -> bool {
    true
}

fn hour() -> u64 {
    3600
}

fn half_a_minute() -> u64 {
    30_000
}

impl Machine {
    /// Target: starts a QEMU that waits for the guest.
    pub(crate) fn incoming(&mut self, arguments: &Value) -> Result<Value, Failure> {
        let wanted: Incoming = read("incoming", arguments)?;
        if wanted.channels > CHANNELS_MAX {
            return Err(Failure::Config(format!("channels must be at most {CHANNELS_MAX}")));
        }
        if let Some(running) = self.running.as_ref().filter(|running| !running.process.has_ended()) {
            if running.phase == Phase::Running {
                return Err(Failure::new("the virtual machine is already running on this node"));
            }
            // Of an earlier attempt.
            self.end()?;
        }
        self.forget();
        self.launch(Some(wanted.hardware.clone()), Start::Incoming)?;
        let key = wanted.tls.then(new_key);
        let listening = self.listen(&wanted, key.as_deref());
        match listening {
            Ok(port) => {
                self.enter(Phase::Incoming);
                let uri = format!("tcp:{}:{port}", in_uri(wanted.listen));
                let pid = self.running()?.process.pid();
                Ok(json!({ "uri": uri, "port": port, "key": key, "pid": pid, "keeps_configuration": true }))
            }
            Err(failure) => {
                self.end()?;
                Err(failure)
            }
        }
    }

    fn listen(&self, wanted: &Incoming, key: Option<&str>) -> Result<u64, Failure> {
        let running = self.running()?;
        let channels = wanted.channels > 0;
        // The images are opened for writing when the guest goes on here, not before: until then it can go on there.
        let on =
            [("events", true), ("late-block-activate", true), ("return-path", true), ("multifd", channels)];
        transfer::capabilities(running, &on)?;
        let mut parameters = json!({ "tls-creds": "" });
        if let Some(key) = key {
            self.credentials("server", key)?;
            parameters["tls-creds"] = CREDENTIALS.into();
        }
        if channels {
            parameters["multifd-channels"] = wanted.channels.into();
        }
        running.ask("migrate-set-parameters", parameters)?;
        running.watch.forget_migration();
        let (first, last) = self.config.ports;
        let uri = format!("tcp:{}:{first},to={last}", in_uri(wanted.listen));
        running.ask("migrate-incoming", json!({ "uri": uri })).map_err(|failure| {
            Failure::new(format!(
                "cannot listen for a migration on {} (ports {first}-{last}): {failure}",
                wanted.listen
            ))
        })?;
        let account = running.ask("query-migrate", json!({}))?;
        let port = account["socket-address"][0]["port"].as_str().and_then(|port| port.parse().ok());
        port.ok_or_else(|| Failure::new("QEMU did not report its migration port"))
    }

    /// Source: sends the guest away. It can be taken back until it goes on at the other end.
    pub(crate) fn migrate(&mut self, arguments: &Value) -> Result<Value, Failure> {
        let wanted: Migrate = read("migrate", arguments)?;
        if wanted.channels > CHANNELS_MAX {
            return Err(Failure::Config(format!("channels must be at most {CHANNELS_MAX}")));
        }
        if !wanted.uri.starts_with("tcp:") || wanted.uri.contains(',') {
            return Err(Failure::Config(format!(
                "\"{}\" is not a valid migration address, such as tcp:10.0.0.2:49152",
                wanted.uri
            )));
        }
        let running = self.running()?;
        running.wake()?;
        let was = running.status()?;
        if running.phase != Phase::Running || !matches!(was.as_str(), "running" | "paused") {
            return Err(Failure::new(format!("the guest cannot be migrated while it is \"{was}\"")));
        }
        let tls = if wanted.tls {
            let lacking =
                || Failure::Config("a migration with TLS needs the key that the target returned".into());
            self.credentials("client", wanted.key.as_deref().ok_or_else(lacking)?)?;
            let named = wanted.tls_hostname.clone();
            Some((CREDENTIALS, named.unwrap_or_else(|| host_of(&wanted.uri))))
        } else {
            None
        };
        let transfer = Transfer {
            doing: "migrating",
            uri: wanted.uri,
            bandwidth_mib: wanted.bandwidth_mib.unwrap_or(self.config.bandwidth_mib),
            downtime_ms: wanted.downtime_ms.unwrap_or(self.config.downtime_ms),
            tls,
            answered: true,
            channels: wanted.channels,
            limit: Duration::from_secs(wanted.timeout_s),
        };
        let account = transfer::send(running, &self.context, &transfer)?;
        self.enter(Phase::Migrated);
        self.sent_paused = was == "paused";
        Ok(json!({
            "status": "completed",
            "was_paused": was == "paused",
            "downtime_ms": account["downtime"],
            "total_time_ms": account["total-time"],
            "setup_time_ms": account["setup-time"],
            "transferred_bytes": account["ram"]["transferred"],
            "memory_bytes": account["ram"]["total"],
            "rounds": account["ram"]["dirty-sync-count"],
        }))
    }

    /// Target: waits for the guest and lets it go on here.
    pub(crate) fn arrived(&mut self, arguments: &Value) -> Result<Value, Failure> {
        let wanted: Arrived = read("arrived", arguments)?;
        let running = self.running()?;
        match running.phase {
            Phase::Running => {
                let status = running.status()?;
                self.judge(&status)?;
                return Ok(json!({ "status": status }));
            }
            Phase::Incoming => {}
            Phase::Starting | Phase::Migrated | Phase::Off => {
                return Err(Failure::new("this node is not expecting an incoming migration of the guest"));
            }
        }
        transfer::arrive(running, &self.context, Duration::from_millis(wanted.wait_ms))?;
        let _ = std::fs::remove_dir_all(self.place.tls());
        // Only `cont` makes QEMU lock the images. Without it, QEMU aborts at the next migration.
        self.go()?;
        if wanted.paused {
            self.running()?.stop()?;
        }
        Ok(json!({ "status": self.running()?.status()? }))
    }

    /// Source: the guest goes on at the other end; its QEMU here ends.
    pub(crate) fn migrated(&mut self) -> Result<Value, Failure> {
        match self.running.as_ref().map(|running| running.phase) {
            None => {}
            Some(Phase::Migrated) => {
                self.running()?.quit()?;
                self.forget();
            }
            Some(Phase::Starting | Phase::Running | Phase::Incoming | Phase::Off) => {
                return Err(Failure::new("the guest has not been migrated from this node"));
            }
        }
        Ok(json!({}))
    }

    /// Target: no longer waits.
    pub(crate) fn cancel_incoming(&mut self) -> Result<Value, Failure> {
        match self.running.as_ref().map(|running| running.phase) {
            None => {}
            Some(Phase::Incoming) => self.end()?,
            Some(Phase::Starting | Phase::Running | Phase::Migrated | Phase::Off) => {
                return Err(Failure::new("this node is not expecting an incoming migration of the guest"));
            }
        }
        Ok(json!({}))
    }

    /// Source: takes back a guest that was sent away and does not go on at the other end.
    pub(crate) fn take_back(&mut self) -> Result<(), Failure> {
        if self.running()?.phase != Phase::Migrated {
            return Err(Failure::new("the guest has not been migrated from this node"));
        }
        self.context.event(EventLevel::Info, "returning the migrated guest to this node");
        // A guest that was saved to its end counts as sent away, too, when the host died then.
        let was_paused = self.sent_paused;
        let back = self.unsave().and_then(|()| {
            // Only `cont` makes QEMU take its images back, so a paused guest runs for a moment.
            self.go()?;
            if was_paused { self.running()?.stop() } else { Ok(()) }
        });
        // One that cannot go on here goes on nowhere: it is not to stand still until somebody looks.
        back.inspect_err(|failure| {
            self.context.report(Err(format!("cannot return the migrated guest to this node: {failure}")));
        })
    }

    /// Source: the guest that was sent away is not lost yet.
    pub(crate) fn hold(&mut self) -> Result<Value, Failure> {
        match &mut self.running {
            Some(running) if running.phase == Phase::Migrated => running.enter(Phase::Migrated),
            Some(_) | None => return Err(Failure::new("the guest has not been migrated from this node")),
        }
        Ok(json!({}))
    }

    /// Gives QEMU the key of this migration.
    fn credentials(&self, endpoint: &str, key: &str) -> Result<(), Failure> {
        let dir = self.place.tls();
        let running = self.running()?;
        let user = running.process.user();
        // One that an earlier release has started runs as root, without the machine's directory.
        let name = if user.is_some() { given(&dir) } else { dir.to_string_lossy().into_owned() };
        let object =
            json!({ "qom-type": "tls-creds-psk", "id": CREDENTIALS, "dir": name, "endpoint": endpoint });
        new_dir(&dir)?;
        let (file, who) = KEY_FILE;
        write_private(&dir.join(file), format!("{who}:{key}\n").as_bytes())
            .map_err(|error| Failure::new(format!("{}: {error}", dir.display())))?;
        write_group_file(&dir, &running.ask("query-version", json!({}))?)?;
        if let Some(user) = user {
            hand_over(&dir, user).map_err(|error| Failure::new(format!("{}: {error}", dir.display())))?;
        }
        // Of an earlier migration, if there was one.
        let _ = running.ask("migrate-set-parameters", json!({ "tls-creds": "" }));
        let _ = running.ask("object-del", json!({ "id": CREDENTIALS }));
        let made = running.ask("object-add", object);
        // The file of keys is read at each handshake, so a target keeps it until the guest is there.
        if made.is_err() || endpoint == "client" {
            let _ = std::fs::remove_dir_all(&dir);
        }
        made.map(drop).map_err(|failure| {
            Failure::NotHere(format!("QEMU rejected the key for the migration: {failure}"))
        })
    }
}

/// Each migration has a key of its own, so that one which got out opens nothing later.
pub(crate) fn new_key() -> String {
    hex::encode(rand::random::<[u8; KEY_BYTES]>())
}

/// Writes [`GROUP_FILE`] if a QEMU of this `version` needs it.
fn write_group_file(dir: &Path, version: &Value) -> Result<(), Failure> {
    if version["qemu"]["major"].as_u64().zip(version["qemu"]["minor"].as_u64()) >= Some(NEGOTIATES_GROUP) {
        return Ok(());
    }
    write_private(&dir.join(GROUP_FILE.0), GROUP_FILE.1)
        .map_err(|error| Failure::new(format!("{}: {error}", dir.display())))
}

/// Replaces the directory of credentials with an empty one.
fn new_dir(dir: &Path) -> Result<(), Failure> {
    let _ = std::fs::remove_dir_all(dir);
    let made = std::fs::DirBuilder::new().mode(0o700).create(dir);
    made.map_err(|error| Failure::new(format!("cannot create {}: {error}", dir.display())))
}

fn write_private(path: &Path, bytes: &[u8]) -> std::io::Result<()> {
    let mut file = std::fs::File::options().write(true).create_new(true).mode(0o600).open(path)?;
    std::io::Write::write_all(&mut file, bytes)
}

/// Lets QEMU's user read what is in the directory. It may not write there, as what root looks for could then lead elsewhere.
fn hand_over(dir: &Path, user: u32) -> std::io::Result<()> {
    for entry in std::fs::read_dir(dir)? {
        chown(entry?.path(), Some(user), None)?;
    }
    std::fs::set_permissions(dir, Permissions::from_mode(0o711))
}

pub(crate) fn in_uri(addr: IpAddr) -> String {
    match addr {
        IpAddr::V4(addr) => addr.to_string(),
        IpAddr::V6(addr) => format!("[{addr}]"),
    }
}

/// The host in `tcp:HOST:PORT`.
fn host_of(uri: &str) -> String {
    let rest = uri.strip_prefix("tcp:").unwrap_or(uri);
    let host = rest.rsplit_once(':').map_or(rest, |(host, _)| host);
    host.trim_matches(['[', ']']).to_owned()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_qemu_that_would_search_for_a_prime_gets_one() {
        for (major, minor, is_needed) in [(7, 2, true), (10, 1, true), (10, 2, false), (11, 0, false)] {
            let dir = tempfile::tempdir().unwrap();
            write_group_file(dir.path(), &json!({ "qemu": { "major": major, "minor": minor } })).unwrap();
            assert_eq!(dir.path().join("dh-params.pem").exists(), is_needed, "{major}.{minor}");
        }
    }

    #[test]
    fn addresses_go_into_uris_and_out_again() {
        for addr in ["10.0.0.2", "fd00::2"] {
            let uri = format!("tcp:{}:49152", in_uri(addr.parse().unwrap()));
            assert_eq!(host_of(&uri), addr);
        }
    }

    #[test]
    fn unknown_arguments_are_refused() {
        let error = read::<Migrate>("migrate", &json!({ "uri": "tcp:a:1", "speed": 1 })).unwrap_err();
        assert!(error.to_string().contains("speed"), "{error}");
        let plain: Migrate = read("migrate", &json!({ "uri": "tcp:a:1" })).unwrap();
        assert!(plain.tls && plain.timeout_s == 3600);
    }
}
