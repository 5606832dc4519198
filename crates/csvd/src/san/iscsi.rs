//! iSCSI connections whose cable is gone.
//!
//! open-iscsi asks a silent storage every 5 s, gives it 5 s for its answer, and then waits 5 s and more for a new connection. All that
//! time I/O hangs, although another path, or the coordinator, would take it. TCP knows sooner: what it sends is acknowledged within
//! milliseconds, or it sends it again and again. So the connections of volumes are looked at while I/O stands still on them, and one
//! that is dead is ended (decision 039).
//!
//! Only while the LUN answers somebody: another path of this node, or another node. A storage that is away for all is waited for, as
//! the administrator has configured it.

mod recovery;

use super::VolumeDevices;
use super::scanner::LunScanner;
use super::sock_diag::{self, Connection};
use crate::node::LocalNode;
use csv_net::Peers;
use recovery::Recovery;
use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};

/// Between looks at the paths' counters.
const CHECK_EVERY: Duration = Duration::from_millis(500);
/// The same while one of them is slow.
const CHECK_SOON: Duration = Duration::from_millis(250);
/// Between looks for paths; and between all looks where there are none of iSCSI.
const FIND_EVERY: Duration = Duration::from_secs(10);
/// When the I/O of a path has stood still for so long, the other paths to the LUN are tried.
const SLOW: Duration = Duration::from_millis(500);
/// A path whose I/O has stood still for so long is looked at more closely.
const STILL: Duration = Duration::from_secs(1);
/// Nothing was acknowledged for so long, although it was sent at least three times: the connection is dead.
const SILENT: Duration = Duration::from_millis(1400);
/// The same on the node that has the file system mounted: its loss costs a failover, and a switch may be back in a moment.
const SILENT_OWNER: Duration = Duration::from_millis(2800);
const CONNECTIONS: &str = "/sys/class/iscsi_connection";

/// A disk that is reached by iSCSI.
#[derive(Debug, Clone, PartialEq, Eq)]
struct ScsiPath {
    volume: String,
    /// Its name in `/sys/class/block`.
    disk: String,
    /// Number of its session.
    session: u32,
}

/// What a path has done so far.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct Progress {
    /// I/Os that have ended.
    done: u64,
    /// I/Os under way.
    under_way: u64,
}

/// How a path gets on.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct Seen {
    progress: Progress,
    /// I/O is under way since then, and none has ended.
    still_since: Instant,
    /// When one ended last.
    ended: Option<Instant>,
}

/// What is remembered between looks.
struct Watch {
    volumes: Arc<dyn VolumeDevices>,
    scanner: Arc<LunScanner>,
    peers: Peers,
    found: Option<Instant>,
    paths: Vec<ScsiPath>,
    /// By the names of the disks.
    seen: BTreeMap<String, Seen>,
    recovery: Recovery,
}

/// Starts the thread.
pub(crate) fn watch(
    node: &LocalNode,
    volumes: Arc<dyn VolumeDevices>,
    scanner: Arc<LunScanner>,
    peers: Peers,
) {
    let (paths, seen, recovery) = Default::default();
    let mut watch = Watch { volumes, scanner, peers, found: None, paths, seen, recovery };
    node.repeat("iscsi", move |node| watch.look(node));
}

impl Watch {
    fn look(&mut self, node: &LocalNode) -> Duration {
        let now = Instant::now();
        if self.found.is_none_or(|found| now.duration_since(found) >= FIND_EVERY) {
            self.found = Some(now);
            let paths: Vec<ScsiPath> = self.volumes.devices().into_iter().flat_map(paths_of).collect();
            if paths != self.paths {
                // The first question has the kernel load a module, for which there is no time when a cable is pulled.
                let portals = paths.iter().filter_map(|path| portal(path.session));
                portals.take(1).for_each(|portal| drop(dead_connections(portal, SILENT)));
            }
            self.paths = paths;
            self.seen.retain(|disk, _| self.paths.iter().any(|path| path.disk == *disk));
            self.recovery.restore(csv_node_tools::facts::iscsi_recovery_s());
        }
        if self.paths.is_empty() {
            return FIND_EVERY;
        }
        for path in &self.paths {
            let Some(progress) = read(&stat_file(path)).and_then(|stat| parse_stat(&stat)) else { continue };
            note(&mut self.seen, &path.disk, progress, now);
        }
        let slow = self.still_for(SLOW, now);
        // An idle path says nothing of its connection, and would be found dead only after I/O has moved there.
        for path in self.paths.iter().filter(|path| slow.iter().any(|slow| slow.volume == path.volume)) {
            self.scanner.touch(&Path::new("/dev").join(&path.disk));
        }
        let still = self.still_for(STILL, now);
        let sessions: BTreeSet<u32> = still.iter().map(|path| path.session).collect();
        // Asked once for all paths, since the answer may take a second.
        let mut reached = BTreeMap::new();
        let one_of_each =
            sessions.iter().filter_map(|session| still.iter().find(|path| path.session == *session));
        for path in one_of_each {
            self.examine(node, path, now, &mut reached);
        }
        if slow.is_empty() { CHECK_EVERY } else { CHECK_SOON }
    }

    /// Paths whose I/O has stood still for so long.
    fn still_for(&self, time: Duration, now: Instant) -> Vec<ScsiPath> {
        let since = |path: &&ScsiPath| {
            self.seen.get(&path.disk).is_some_and(|seen| now.duration_since(seen.still_since) >= time)
        };
        self.paths.iter().filter(since).cloned().collect()
    }

    /// Has another path to the same LUN ended an I/O a moment ago?
    fn has_other_way(&self, path: &ScsiPath, now: Instant) -> bool {
        let is_other = |other: &&ScsiPath| other.volume == path.volume && other.session != path.session;
        let ended = |other: &ScsiPath| self.seen.get(&other.disk)?.ended;
        self.paths.iter().filter(is_other).filter_map(ended).any(|ended| now.duration_since(ended) < STILL)
    }

    /// Ends the connections of a session that are dead, if the LUN can be reached another way. `reached`: what was found out of the
    /// other nodes in this look, by volume.
    fn examine(
        &mut self,
        node: &LocalNode,
        path: &ScsiPath,
        now: Instant,
        reached: &mut BTreeMap<String, bool>,
    ) {
        let silent = if node.owns(&path.volume) { SILENT_OWNER } else { SILENT };
        let Some(portal) = portal(path.session) else { return };
        let dead = dead_connections(portal, silent);
        let ask = || super::others_reach(node, &self.peers, &path.volume);
        let mut others_reach = || *reached.entry(path.volume.clone()).or_insert_with(ask);
        let has_other_way = !dead.is_empty() && (self.has_other_way(path, now) || others_reach());
        tracing::debug!(
            disk = path.disk,
            ?dead,
            has_other_way,
            asked_ms = now.elapsed().as_millis(),
            "I/O stands still"
        );
        if !has_other_way {
            return;
        }
        self.recovery.shorten(path.session, |disk| self.paths.iter().any(|path| path.disk == disk));
        // The kernel reads the time a moment after the connection has ended, so it must not be restored right away.
        self.found = Some(Instant::now());
        for connection in dead {
            let text = match sock_diag::end(&connection) {
                Ok(()) => format!(
                    "the storage {} has acknowledged nothing for {} ms ({}, {}), and the LUN is reachable by \
                     another path: closing the connection so that I/O does not stall. Check the cable and the \
                     switch",
                    portal.ip(),
                    connection.silent_ms,
                    path.volume,
                    path.disk
                ),
                Err(why) => format!(
                    "the storage {} is not responding, and I/O will stall until open-iscsi times out: cannot \
                     close the connection ({why})",
                    portal.ip()
                ),
            };
            node.event(&path.volume, "iscsi-dead", text);
        }
    }
}

/// Notes how far a path is. Its time begins anew with everything that ends, and while nothing is under way.
fn note(seen: &mut BTreeMap<String, Seen>, disk: &str, progress: Progress, now: Instant) {
    let known = seen.entry(disk.to_owned()).or_insert(Seen { progress, still_since: now, ended: None });
    let has_ended = known.progress.done != progress.done;
    if has_ended {
        known.ended = Some(now);
    }
    if has_ended || progress.under_way == 0 || known.progress.under_way == 0 {
        known.still_since = now;
    }
    known.progress = progress;
}

/// The paths of a volume's device that go by iSCSI.
fn paths_of((volume, device): (String, PathBuf)) -> Vec<ScsiPath> {
    let Ok(device) = device.canonicalize() else { return Vec::new() };
    let Some(name) = device.file_name() else { return Vec::new() };
    let mut disks = super::scanner::disks_below(name);
    if disks.is_empty() {
        disks.push(name.to_string_lossy().into_owned());
    }
    let path = |disk: String| {
        let place = Path::new("/sys/class/block").join(&disk).canonicalize().ok()?;
        Some(ScsiPath { volume: volume.clone(), session: session_in(&place)?, disk })
    };
    disks.into_iter().filter_map(path).collect()
}

/// The session in a disk's place among the devices, such as `.../host3/session1/target3:0:0/3:0:0:1/block/sdb`.
fn session_in(place: &Path) -> Option<u32> {
    place.components().find_map(|part| part.as_os_str().to_str()?.strip_prefix("session")?.parse().ok())
}

fn stat_file(path: &ScsiPath) -> PathBuf {
    Path::new("/sys/class/block").join(&path.disk).join("stat")
}

fn read(file: &Path) -> Option<String> {
    std::fs::read_to_string(file).ok()
}

/// Documentation/block/stat.rst of the kernel: ended reads, writes, discards and flushes are fields 1, 5, 12 and 16, and what is under
/// way is field 9. Older kernels have fewer.
fn parse_stat(stat: &str) -> Option<Progress> {
    let fields: Vec<u64> = stat.split_whitespace().map_while(|field| field.parse().ok()).collect();
    let done = [0, 4, 11, 15].iter().filter_map(|at| fields.get(*at)).sum();
    Some(Progress { done, under_way: *fields.get(8)? })
}

/// Where a session's storage listens.
fn portal(session: u32) -> Option<SocketAddr> {
    // A software session has one connection, number 0.
    let dir = Path::new(CONNECTIONS).join(format!("connection{session}:0"));
    let field = |name: &str| {
        let text = read(&dir.join(name))?.trim().to_owned();
        (!text.is_empty() && text != "(null)").then_some(text)
    };
    let addr = field("address").or_else(|| field("persistent_address"))?;
    let port = field("port").or_else(|| field("persistent_port"))?;
    Some(SocketAddr::new(addr.trim_matches(['[', ']']).parse().ok()?, port.parse().ok()?))
}

/// The connections to a portal by which nothing is acknowledged any more.
fn dead_connections(portal: SocketAddr, silent: Duration) -> Vec<Connection> {
    let mut found = sock_diag::connections_to(portal).unwrap_or_else(|error| {
        tracing::warn!(%error, %portal, "cannot get the state of the storage connections from the kernel");
        Vec::new()
    });
    found.retain(|connection| is_dead(connection.backoff, connection.silent_ms, silent));
    found
}

/// Sent three times at least, and silent for so long.
fn is_dead(backoff: u8, silent_ms: u32, silent: Duration) -> bool {
    backoff >= 2 && u128::from(silent_ms) >= silent.as_millis()
}

#[cfg(test)]
mod tests {
    use super::*;
    use nix::sched::{CloneFlags, setns, unshare};
    use std::io::Write as _;
    use std::process::Command;

    #[test]
    fn only_a_path_whose_io_does_not_end_stands_still() {
        let (mut seen, start) = (BTreeMap::new(), Instant::now());
        let mut at = |ms: u64, done, under_way| {
            let now = start + Duration::from_millis(ms);
            note(&mut seen, "sda", Progress { done, under_way }, now);
            now.duration_since(seen["sda"].still_since).as_millis()
        };
        assert_eq!([at(0, 7, 0), at(500, 7, 0), at(1_000, 7, 1)], [0, 0, 0], "it has just begun");
        assert_eq!([at(1_500, 7, 1), at(2_000, 7, 3)], [500, 1_000]);
        assert_eq!([at(2_500, 8, 3), at(3_000, 8, 3)], [0, 500], "slow, but it gets on");
        assert_eq!(seen["sda"].ended, Some(start + Duration::from_millis(2_500)));
    }

    #[test]
    fn the_kernels_counters_are_read() {
        let stat = "  301 12 9000 77  40 3 800 21 2 110 98  5 0 600 4  9 3\n";
        assert_eq!(parse_stat(stat), Some(Progress { done: 355, under_way: 2 }));
        assert_eq!(
            parse_stat("301 12 9000 77 40 3 800 21 2 110 98"),
            Some(Progress { done: 341, under_way: 2 })
        );
        assert_eq!(parse_stat(""), None);
        let place = "/sys/devices/platform/host3/session12/target3:0:0/3:0:0:1/block/sdb";
        assert_eq!(session_in(Path::new(place)), Some(12));
        assert_eq!(session_in(Path::new("/sys/devices/pci0000:00/0000:00:04.0/virtio1/block/vda")), None);
    }

    #[test]
    fn a_connection_is_dead_when_what_is_sent_again_is_not_acknowledged() {
        assert!(is_dead(3, 2132, SILENT));
        assert!(!is_dead(1, 1464, SILENT), "sent twice");
        assert!(!is_dead(2, 1064, SILENT), "for a moment only");
        assert!(!is_dead(0, 60_000, SILENT), "nothing was sent");
    }

    /// Another machine, as far as the network can tell.
    struct Elsewhere(std::process::Child);

    impl Elsewhere {
        fn namespace(&self) -> String {
            format!("/proc/{}/ns/net", self.0.id())
        }

        fn ip(&self, args: &str) {
            let mut command = Command::new("nsenter");
            succeeds(command.arg(format!("--net={}", self.namespace())).arg("ip").args(args.split(' ')));
        }
    }

    impl Drop for Elsewhere {
        fn drop(&mut self) {
            self.0.kill().unwrap();
            self.0.wait().unwrap();
        }
    }

    fn succeeds(command: &mut Command) {
        let output = command.output().unwrap();
        assert!(output.status.success(), "{command:?}: {}", String::from_utf8_lossy(&output.stderr));
    }

    /// With a real connection, whose other end falls silent without a word.
    #[test]
    fn a_dead_connection_is_found_and_ended() {
        csv_test_support::unless_privileged();
        // For this thread only, and for the programs that it starts.
        unshare(CloneFlags::CLONE_NEWNET).unwrap();
        let own = std::fs::read_link("/proc/thread-self/ns/net").unwrap();
        let storage = Elsewhere(Command::new("unshare").args(["-n", "sleep", "60"]).spawn().unwrap());
        while std::fs::read_link(storage.namespace()).is_ok_and(|there| there == own) {
            std::thread::yield_now();
        }
        let link = format!("link add here type veth peer name there netns {}", storage.0.id());
        for args in [link.as_str(), "addr add 10.97.5.1/24 dev here", "link set here up"] {
            succeeds(Command::new("ip").args(args.split(' ')));
        }
        storage.ip("addr add 10.97.5.3/24 dev there");
        storage.ip("link set there up");
        let namespace = std::fs::File::open(storage.namespace()).unwrap();
        let listen = move || {
            setns(namespace, CloneFlags::CLONE_NEWNET).unwrap();
            std::net::TcpListener::bind("10.97.5.3:3260").unwrap()
        };
        let listener = std::thread::spawn(listen).join().unwrap();
        let mut client = std::net::TcpStream::connect("10.97.5.3:3260").unwrap();
        let _server = listener.accept().unwrap();
        let portal = "10.97.5.3:3260".parse().unwrap();
        client.write_all(b"a command").unwrap();
        assert_eq!(dead_connections(portal, SILENT), []);

        storage.ip("link set there down");
        client.write_all(b"another").unwrap();
        let deadline = Instant::now() + Duration::from_secs(30);
        let dead = loop {
            let dead = dead_connections(portal, SILENT);
            if !dead.is_empty() || Instant::now() > deadline {
                break dead;
            }
            std::thread::sleep(Duration::from_millis(50));
        };
        assert_eq!(dead.len(), 1, "{dead:?}");
        sock_diag::end(&dead[0]).unwrap();
        assert_eq!(client.write_all(b"x").unwrap_err().kind(), std::io::ErrorKind::ConnectionAborted);
    }
}
