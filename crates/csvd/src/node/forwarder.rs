//! Copies this node's events of general interest to the cluster's log.

use super::{LocalNode, Proposer, new_event, unix_ms};
use csv_cluster::db::{Command, EventKind, NewEvent};
use csv_types::admin::Event;
use std::collections::BTreeMap;
use std::time::Duration;

const BATCH: usize = 32;
const PROPOSE_LIMIT: Duration = Duration::from_secs(3);

/// What a local event is called in the cluster's log. Others stay local.
fn kind_of(local: &str) -> Option<EventKind> {
    Some(match local {
        "mode-change" | "control-way" => EventKind::VolumeModeChanged,
        "suspended" | "cut-off" | "volume-lost" => EventKind::SelfFenced,
        "slept" => EventKind::FrozenAwake,
        "witness-taken" => EventKind::WitnessTaken,
        "witness-lost" => EventKind::WitnessLost,
        "witness-failed" | "take-failed" | "step-failed" | "no-lun" | "smbd-failed" | "unmount-stuck"
        | "io-stuck" | "csvfs-stuck" | "csvfs-silent" | "files-hidden" | "start-failed" | "wrong-disk"
        | "io-error" | "lun-error" | "file-system-failed" | "data-lost" | "lock-lost" | "not-registered"
        | "intents-lost" | "changes-lost" | "panic" | "multipath" | "snapshot-pruned" | "requests-hung" => {
            EventKind::StorageProblem
        }
        "resource-restarted" => EventKind::ResourceRestarted,
        "resource-hung" => EventKind::ResourceHung,
        "resource-host-ended" => EventKind::ResourceHostEnded,
        "resource-note" => EventKind::ResourceNote,
        "resource-warning" => EventKind::ResourceWarning,
        "ordered" => EventKind::Ordered,
        "refused" => EventKind::OrderRefused,
        "signed-in" => EventKind::SignedIn,
        "sign-in-refused" => EventKind::SignInRefused,
        "web-failed" => EventKind::WebFailed,
        "notify-failed" => EventKind::NotifyFailed,
        _ => return None,
    })
}

/// Events that an application can cause with every I/O, or a stranger with every request.
const REPEATED: [&str; 6] = ["io-error", "lun-error", "data-lost", "lock-lost", "refused", "sign-in-refused"];
/// Of these, one per kind and volume is forwarded in this time.
const REPEAT_MS: u64 = 60_000;

/// Which events the cluster has.
#[derive(Debug, Clone, Default)]
struct Forwarded {
    last: u64,
    repeats: Repeats,
}

/// Keeps [`REPEATED`] events from filling the cluster's log. What is held back is summed up.
#[derive(Debug, Clone, Default)]
struct Repeats(BTreeMap<(String, String), Repeat>);

#[derive(Debug, Clone)]
struct Repeat {
    passed_unix_ms: u64,
    held_back: u32,
    last: Event,
}

impl Repeats {
    fn pass(&mut self, event: &Event) -> bool {
        if !REPEATED.contains(&event.kind.as_str()) {
            return true;
        }
        let key = (event.kind.clone(), event.volume.clone());
        if let Some(repeat) = self.0.get_mut(&key) {
            repeat.held_back += 1;
            repeat.last = event.clone();
            return false;
        }
        let repeat = Repeat { passed_unix_ms: event.unix_ms, held_back: 0, last: event.clone() };
        self.0.insert(key, repeat);
        true
    }

    /// The summaries that are due, each with the last event that was held back.
    fn due(&mut self, now_unix_ms: u64) -> Vec<Event> {
        // A clock that was set back must hold nothing back for ever.
        let is_over = |repeat: &Repeat| now_unix_ms.abs_diff(repeat.passed_unix_ms) >= REPEAT_MS;
        let mut sums = Vec::new();
        self.0.retain(|_, repeat| {
            if !is_over(repeat) {
                return true;
            }
            let held_back = std::mem::take(&mut repeat.held_back);
            if held_back == 0 {
                return false;
            }
            repeat.passed_unix_ms = now_unix_ms;
            let message = format!(
                "{held_back} more times within {} s, most recently: {}",
                REPEAT_MS / 1000,
                repeat.last.message
            );
            sums.push(Event { message, ..repeat.last.clone() });
            true
        });
        sums
    }
}

/// What an event about a resource is called in this node's log.
pub(crate) fn local_kind(kind: EventKind) -> &'static str {
    let names = ["resource-restarted", "resource-hung", "resource-host-ended", "resource-note"];
    let known = names.into_iter().find(|name| kind_of(name) == Some(kind));
    known.unwrap_or("resource-warning")
}

#[derive(Debug)]
pub(crate) struct EventForwarder {
    node: LocalNode,
    proposer: Proposer,
    forwarded: tokio::sync::Mutex<Forwarded>,
}

impl EventForwarder {
    /// Events from before this call are not forwarded.
    pub(crate) fn new(node: LocalNode, proposer: Proposer) -> EventForwarder {
        let forwarded = Forwarded { last: node.events.set_node(node.me()), ..Forwarded::default() }.into();
        EventForwarder { node, proposer, forwarded }
    }

    /// What cannot be forwarded now is repeated by the next call.
    pub(crate) async fn forward(&self) {
        if self.node.quorum.cut_off().is_some() {
            return;
        }
        let mut known = self.forwarded.lock().await;
        let mut forwarded = known.clone();
        let news = self.node.events.after(forwarded.last);
        let held_back = forwarded.repeats.due(unix_ms());
        let held_back = held_back.into_iter().map(|event| self.as_new_event(&event)).collect();
        if !self.add_events(held_back).await {
            return;
        }
        known.clone_from(&forwarded);
        for batch in news.chunks(BATCH) {
            let passed = batch.iter().filter(|event| forwarded.repeats.pass(event));
            if !self.add_events(passed.map(|event| self.as_new_event(event)).collect()).await {
                return;
            }
            if let Some(last) = batch.last() {
                forwarded.last = last.seq;
            }
            known.clone_from(&forwarded);
        }
    }

    /// Returns false if the proposal fails.
    async fn add_events(&self, events: Vec<Option<NewEvent>>) -> bool {
        // An earlier attempt that timed out may have been committed since.
        let is_new = |new: &NewEvent| {
            !self.node.db.read().events.after(0).any(|old| {
                (old.at_unix_ms, old.node, &old.subject, &old.message)
                    == (new.at_unix_ms, new.node, &new.subject, &new.message)
            })
        };
        let events: Vec<NewEvent> = events.into_iter().flatten().filter(is_new).collect();
        events.is_empty() || self.proposer.propose(Command::EventAdd { events }, PROPOSE_LIMIT).await.is_ok()
    }

    fn as_new_event(&self, event: &Event) -> Option<NewEvent> {
        let kind = kind_of(&event.kind)?;
        let name = &self.node.identity.name;
        let subject = if event.volume.is_empty() { name } else { &event.volume };
        let message = format!("{name}: {}", event.message);
        Some(new_event(kind, event.unix_ms, Some(self.node.me()), subject, message))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use csv_types::NodeId;

    fn event(kind: &str, volume: &str, unix_ms: u64) -> Event {
        let message = format!("at {unix_ms}");
        Event { seq: 0, unix_ms, node: NodeId(1), volume: volume.into(), kind: kind.into(), message }
    }

    #[test]
    fn storage_problems_reach_the_cluster() {
        for kind in ["io-error", "file-system-failed", "multipath"] {
            assert_eq!(kind_of(kind), Some(EventKind::StorageProblem), "{kind}");
        }
        assert_eq!(kind_of("multipath-set"), None, "nothing is wrong then");
    }

    #[test]
    fn a_program_that_meets_a_damaged_block_all_the_time_does_not_fill_the_log() {
        let mut repeats = Repeats::default();
        assert!(repeats.pass(&event("io-error", "A", 1_000)));
        assert!((0..1000).all(|i| !repeats.pass(&event("io-error", "A", 2_000 + i))));
        assert!(repeats.pass(&event("io-error", "B", 2_000)), "another volume");
        assert!(
            repeats.pass(&event("mode-change", "A", 2_000))
                && repeats.pass(&event("mode-change", "A", 2_001))
        );
        assert!(repeats.due(1_000 + REPEAT_MS - 1).is_empty());
        let sums = repeats.due(2_000 + REPEAT_MS);
        assert_eq!(sums.len(), 1, "nothing was held back of B");
        assert_eq!(sums[0].message, "1000 more times within 60 s, most recently: at 2999");
        assert!(!repeats.pass(&event("io-error", "A", 3_000 + REPEAT_MS)), "it goes on");
        assert!(repeats.pass(&event("io-error", "B", 3_000 + REPEAT_MS)), "it begins again");
        assert_eq!(repeats.due(3_000 + 2 * REPEAT_MS).len(), 1);
        assert!(repeats.due(3_000 + 3 * REPEAT_MS).is_empty());
        assert!(repeats.pass(&event("io-error", "A", 4_000 + 3 * REPEAT_MS)));
    }
}
