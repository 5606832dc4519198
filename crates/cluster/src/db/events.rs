//! The cluster's event log: a bounded ring inside the database, written by `apply`, so that every node has the same.

use csv_types::NodeId;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, VecDeque};

/// Events kept.
pub const EVENTS_MAX: usize = 4096;
/// A full log drops this many events together, so that it is not counted again for each new one.
pub const DROP_BATCH: usize = 32;
/// More similar events than this are a flood. Below it, age decides, so that recent history outlasts old history.
const FLOOD_MIN: usize = 256;
/// Bytes of a message; longer ones are cut.
pub const MESSAGE_BYTES_MAX: usize = 1024;

/// How bad it is.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Level {
    /// For the record.
    Info,
    /// Something works less well, or soon may.
    Warning,
    /// Something does not work.
    Error,
}

/// An entry of the log.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Event {
    /// Number in the log, from 1, without gaps, never given out twice.
    pub number: u64,
    /// Stable code of its kind; see [`EventKind`].
    pub id: u32,
    /// When (Unix ms, clock of the node that proposed the change).
    pub at_unix_ms: u64,
    /// The node that it is about.
    pub node: Option<NodeId>,
    /// What it is about: a node, volume, group, resource or setting by name.
    pub subject: String,
    /// How bad it is.
    pub level: Level,
    /// What happened, and why.
    pub message: String,
}

/// An event that a node saw and wants in the log (`Command::EventAdd`).
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct NewEvent {
    /// Stable code of its kind.
    pub id: u32,
    /// When (Unix ms).
    pub at_unix_ms: u64,
    /// The node that it is about.
    pub node: Option<NodeId>,
    /// What it is about.
    pub subject: String,
    /// How bad it is.
    pub level: Level,
    /// What happened, and why.
    pub message: String,
}

macro_rules! kinds {
    ($($kind:ident = $id:literal, $level:ident, $text:literal;)*) => {
        /// Every kind of event that the engine makes, with its stable code: 1000s nodes, 2000s quorum and cluster,
        /// 3000s volumes, 4000s fencing and self-defence, 5000s groups and resources, 6000s storage and paths,
        /// 7000s the API.
        #[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, PartialOrd, Ord)]
        pub enum EventKind { $(#[doc = concat!("`", stringify!($id), "`: ", $text)] $kind,)* }

        impl EventKind {
            /// Every kind.
            pub const ALL: &'static [EventKind] = &[$(EventKind::$kind,)*];
            /// Stable code.
            #[must_use]
            pub fn id(self) -> u32 { match self { $(EventKind::$kind => $id,)* } }
            /// How bad it usually is.
            #[must_use]
            pub fn level(self) -> Level { match self { $(EventKind::$kind => Level::$level,)* } }
            /// What it means.
            #[must_use]
            pub fn text(self) -> &'static str { match self { $(EventKind::$kind => $text,)* } }
        }
    };
}

kinds! {
    NodeAdded = 1001, Info, "a node was added to the cluster";
    NodeUp = 1002, Info, "a node is up";
    NodeIsolated = 1003, Warning, "a node is missing heartbeats but has not been declared down yet";
    NodeDown = 1004, Error, "a node failed or is unreachable";
    NodeStopped = 1005, Info, "a node stopped gracefully";
    NodePaused = 1006, Info, "a node was paused: it is assigned no new volumes";
    NodeDraining = 1007, Info, "a node is being drained";
    NodeDrained = 1008, Info, "a drained node no longer owns any volume";
    NodeResumed = 1009, Info, "a node accepts volumes again";
    NodeQuarantined = 1010, Error, "a node failed too often and is quarantined";
    NodeQuarantineCleared = 1011, Info, "a node is no longer quarantined";
    NodeEvicted = 1012, Warning, "a node was removed from the cluster";
    NodeAddressChanged = 1013, Info, "a node's address changed";
    NodeLeaving = 1014, Info, "a node is about to stop";
    NodeVersionChanged = 1015, Info, "a node's software version changed";
    NodeCertificateChanged = 1016, Info, "a node has a new certificate";
    ClusterCreated = 2001, Info, "the cluster was created";
    QuorumChanged = 2002, Info, "the quorum configuration was changed";
    NodeVoteChanged = 2003, Info, "a node's configured vote was changed";
    VotersChanged = 2004, Info, "dynamic quorum changed the voters";
    QuorumLost = 2005, Error, "a node lost quorum";
    QuorumForced = 2006, Error, "the cluster was started by force without quorum";
    WitnessTaken = 2007, Info, "a node acquired the disk witness";
    WitnessLost = 2008, Warning, "a node lost the disk witness";
    FeatureLevelRaised = 2009, Info, "the cluster's feature level was raised";
    SettingChanged = 2010, Info, "a setting was changed";
    TokenAdded = 2011, Info, "a join token was created";
    TokenRevoked = 2012, Info, "a join token was revoked";
    SecretsChanged = 2013, Info, "the cluster's secrets were replaced";
    Restored = 2014, Warning, "the database was restored from a backup";
    ClusterShuttingDown = 2015, Warning, "a shutdown of the whole cluster was ordered";
    VolumeAdded = 3001, Info, "a volume was added";
    VolumeRemoved = 3002, Info, "a volume was removed";
    VolumeAssigned = 3003, Info, "a volume was assigned an owner";
    VolumeOnline = 3004, Info, "a volume is online";
    VolumeReleasing = 3005, Info, "a planned move of a volume started";
    VolumeReleased = 3006, Info, "a volume was released by its owner";
    VolumeReleaseCancelled = 3007, Warning, "a volume's move was aborted; its owner keeps it";
    VolumeStartFailed = 3008, Error, "a volume could not be brought online on a node";
    VolumeUnowned = 3009, Error, "no node can own a volume";
    VolumeFailed = 3010, Error, "a volume could not be brought online anywhere";
    VolumeOffline = 3011, Info, "a volume was taken offline";
    VolumeBroughtOnline = 3012, Info, "a volume is to be brought online";
    VolumePreferredChanged = 3013, Info, "a volume's preferred owners were changed";
    VolumeModeChanged = 3014, Warning, "a node's I/O mode for a volume changed";
    VolumeStays = 3015, Error, "a volume's owner has a fault that another move would not fix";
    VolumeRenamed = 3016, Info, "a volume was renamed, or its old paths were dropped";
    SubvolumesChanged = 3017, Info, "a subvolume was added or removed";
    VolumeDamaged = 3020, Error, "a volume's file system reported corruption";
    MemberAdmitted = 4001, Info, "a node may write to a volume's LUN";
    FenceOrdered = 4002, Warning, "a node must be fenced from a volume's LUN";
    Fenced = 4003, Warning, "a node was fenced from a volume's LUN";
    SelfFenced = 4004, Error, "a node stopped its direct I/O to protect the data";
    FenceFailed = 4005, Error, "a node could not be fenced";
    MemberWithdrawn = 4007, Info, "a node released its own access to a volume's LUN";
    FrozenAwake = 4006, Warning, "a node resumed after a stall";
    GroupChanged = 5001, Info, "a group was changed";
    GroupRemoved = 5002, Info, "a group was removed";
    ResourceChanged = 5003, Info, "a resource was changed";
    ResourceRemoved = 5004, Info, "a resource was removed";
    GroupAdded = 5005, Info, "a group was added";
    GroupWanted = 5006, Info, "a group is to be online";
    GroupNotWanted = 5007, Info, "a group is to be offline";
    GroupAssigned = 5008, Info, "a group was assigned an owner";
    GroupOnline = 5009, Info, "a group is online";
    GroupPartial = 5010, Warning, "a group is partially online";
    GroupFailed = 5011, Error, "a group failed on its owner";
    GroupMoving = 5012, Info, "a group is leaving its owner";
    GroupReleased = 5013, Info, "a group was released by its owner";
    GroupMoveCancelled = 5014, Warning, "a group's move was aborted; its owner keeps it";
    GroupMigrated = 5015, Info, "a group was live-migrated";
    GroupUnplaced = 5016, Error, "no node can host a group";
    GroupGivenUp = 5017, Error, "a group failed too often and no longer fails over";
    GroupMaintenance = 5018, Info, "a group's maintenance began or ended";
    GroupResumed = 5019, Info, "a group's owner has rejoined and resumes its paused guests";
    VmRenamed = 5020, Info, "a virtual machine was renamed";
    ResourceAdded = 5101, Info, "a resource was added";
    ResourceOnline = 5102, Info, "a resource is online";
    ResourceOffline = 5103, Info, "a resource is offline";
    ResourceFailed = 5104, Error, "a resource failed";
    ResourceWanted = 5105, Info, "a resource is to be online or offline";
    ResourceRestarted = 5106, Warning, "a failed resource is being restarted on its node";
    ResourceHung = 5107, Error, "a resource hangs in an entry point";
    ResourceHostEnded = 5108, Error, "a resource host exited";
    ResourceNote = 5109, Info, "a resource reported a message";
    ResourceWarning = 5110, Warning, "a resource reported a warning";
    TypeChanged = 5201, Info, "a resource type was added or changed";
    TypeRemoved = 5202, Info, "a resource type was removed";
    PathLost = 6001, Warning, "a node lost its path to a LUN";
    PathRestored = 6002, Info, "a node's path to a LUN was restored";
    StorageProblem = 6003, Error, "a node's storage has a problem";
    LunFree = 6004, Info, "the LUN of a removed volume was released for other use";
    LunNotFree = 6005, Warning, "a removed volume's LUN still holds cluster state";
    Ordered = 7001, Info, "a user requested a change through the API";
    OrderRefused = 7002, Warning, "an API request was refused";
    SignedIn = 7003, Info, "a user signed in";
    SignInRefused = 7004, Warning, "a sign-in was denied";
    WebFailed = 7101, Error, "a node cannot serve the API and the console";
    NotifyFailed = 7102, Error, "alerts cannot be sent";
    TaskFailed = 7103, Warning, "a task has failed";
}

/// The ring.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Events {
    /// Number of the next event.
    pub next: u64,
    /// At most [`EVENTS_MAX`], oldest first.
    pub ring: VecDeque<Event>,
}

impl Default for Events {
    fn default() -> Self {
        Events { next: 1, ring: VecDeque::new() }
    }
}

impl Events {
    /// Appends an event. A full log drops others as the cluster's feature level requires.
    pub fn push(&mut self, new: NewEvent, drops_floods: bool) {
        let NewEvent { id, at_unix_ms, node, mut subject, level, mut message } = new;
        cut(&mut subject);
        cut(&mut message);
        self.ring.push_back(Event { number: self.next, id, at_unix_ms, node, subject, level, message });
        self.next += 1;
        while self.ring.len() > EVENTS_MAX {
            if drops_floods {
                let dropped = self.expendable();
                self.ring.retain(|event| !dropped.contains(&event.number));
            } else {
                self.ring.pop_front();
            }
        }
    }

    /// The numbers of the oldest events of the most frequent kind, and within that kind of a flood.
    ///
    /// All audited changes are one kind. Their messages read `USER from ADDRESS: METHOD /v1/COLLECTION/NAME {BODY}`, so a flood
    /// is looked for first by user and collection, and then by object.
    fn expendable(&self) -> Vec<u64> {
        let mut events = most_frequent(self.ring.iter(), |event| event.id);
        for slashes in [2, usize::MAX] {
            let similar = most_frequent(events.iter().copied(), |event| {
                (&event.subject, head(&event.message, slashes))
            });
            if similar.len() > FLOOD_MIN {
                events = similar;
            }
        }
        events.iter().take(DROP_BATCH).map(|event| event.number).collect()
    }

    /// Events with a number greater than `after`, oldest first.
    pub fn after(&self, after: u64) -> impl Iterator<Item = &Event> {
        let first = self.ring.partition_point(|event| event.number <= after);
        self.ring.range(first..)
    }
}

/// The largest set of events with the same key, oldest first. In a tie, the set with the oldest event wins.
fn most_frequent<'a, K: Ord>(
    events: impl Iterator<Item = &'a Event>,
    key: impl Fn(&'a Event) -> K,
) -> Vec<&'a Event> {
    let mut sets: BTreeMap<K, Vec<&Event>> = BTreeMap::new();
    events.for_each(|event| sets.entry(key(event)).or_default().push(event));
    sets.into_values().max_by_key(|set| (set.len(), std::cmp::Reverse(set[0].number))).unwrap_or_default()
}

/// The start of a message, up to its first brace and with at most so many slashes.
fn head(message: &str, slashes: usize) -> &str {
    let head = message.split_once('{').map_or(message, |(head, _)| head);
    head.match_indices('/').nth(slashes).map_or(head, |(end, _)| &head[..end])
}

fn cut(text: &mut String) {
    let mut end = text.len().min(MESSAGE_BYTES_MAX);
    while !text.is_char_boundary(end) {
        end -= 1;
    }
    text.truncate(end);
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::collections::BTreeSet;

    fn event(message: &str) -> NewEvent {
        let (subject, level) = ("x".into(), Level::Info);
        NewEvent { id: 1, at_unix_ms: 0, node: None, subject, level, message: message.into() }
    }

    #[test]
    fn codes_are_unique() {
        let codes: BTreeSet<u32> = EventKind::ALL.iter().map(|kind| kind.id()).collect();
        assert_eq!(codes.len(), EventKind::ALL.len());
    }

    #[test]
    fn the_ring_keeps_the_newest_and_cuts_long_messages() {
        let mut events = Events::default();
        for _ in 0..EVENTS_MAX {
            events.push(event("a"), true);
        }
        events.push(event(&"ä".repeat(MESSAGE_BYTES_MAX)), true);
        assert_eq!(events.ring.len(), EVENTS_MAX + 1 - DROP_BATCH);
        assert_eq!((events.ring[0].number, events.next), (DROP_BATCH as u64 + 1, EVENTS_MAX as u64 + 2));
        let newest: Vec<_> = events.after(EVENTS_MAX as u64).collect();
        assert_eq!(newest.len(), 1);
        assert_eq!(newest[0].message.len(), MESSAGE_BYTES_MAX);
        assert_eq!(events.after(u64::MAX).count(), 0);
    }

    #[test]
    fn a_flood_displaces_only_its_own_kind_once_the_level_allows_gaps() {
        use crate::db::{ClusterDb, tests::Bed};
        for level in [4, 5] {
            let mut db = Bed::nodes(2).db;
            db.feature_level = level;
            let before = db.events.ring.clone();
            (0..EVENTS_MAX + 10).for_each(|_| db.events.push(event("flood"), level == 5));
            let kept = before.iter().filter(|old| db.events.ring.contains(old)).count();
            assert_eq!(kept, if level == 5 { before.len() } else { 0 });
            assert!((EVENTS_MAX - DROP_BATCH..=EVENTS_MAX).contains(&db.events.ring.len()));
            assert_eq!(ClusterDb::decode_snapshot(&db.encode_snapshot()).unwrap(), db);
            db.events.ring.swap(0, 1);
            assert!(db.check().is_err());
        }
    }

    #[test]
    fn a_repeated_request_displaces_only_itself() {
        let floods: [fn(usize) -> String; 2] = [
            |i| format!("root from here: PUT /v1/settings/settle_ms {{\"value\":{i}}}"),
            |i| format!("root from here: PUT /v1/groups/g{i}"),
        ];
        let others = ["root from here: PUT /v1/settings/lease_ms {}", "eve from here: PUT /v1/groups/g1"];
        for flood in floods {
            let mut events = Events::default();
            let messages = others.map(String::from).into_iter().chain((0..EVENTS_MAX + 100).map(flood));
            messages.for_each(|message| events.push(event(&message), true));
            assert_eq!([0, 1].map(|at| events.ring[at].message.as_str()), others);
            assert!(events.ring[2].number > 100);
        }
    }

    #[test]
    fn without_a_flood_the_oldest_events_are_dropped() {
        let mut events = Events::default();
        (0..EVENTS_MAX).for_each(|i| events.push(event(&i.to_string()), true));
        (0..FLOOD_MIN).for_each(|_| events.push(event("recent"), true));
        assert_eq!(events.ring[0].number, FLOOD_MIN as u64 + 1);
    }
}
