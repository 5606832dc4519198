//! What needs an administrator, as a pure function of what a node knows. Console, metrics, mail and webhook all tell this one list.

mod damage;
mod hosts;
mod outages;
mod service;

use crate::certificate::ENDING_MS;
use crate::monitor::{Rows, space};
use csv_api_client::model::ClusterStatus;
use csv_api_client::model::{Alert, AlertKind, Severity};
use csv_api_client::text::rfc3339;
use csv_cluster::db::{ClusterDb, EventKind, GroupState, NodeState, StopStage, Volume, VolumeState};
use csv_cluster::failover::{NodeReport, PathState, times_failed};
use csv_cluster::groups::manager::GroupView;
use csv_types::{ModeKind, Reason};
use std::collections::BTreeMap;
use std::sync::Arc;

/// A volume is filling up from so many per cent on, and nearly full from so many.
const FILLING_PERCENT: u64 = 85;
const FULL_PERCENT: u64 = 95;
/// The restart of a machine is told of for so long.
const RESTARTED_MS: u64 = 15 * 60_000;
/// A failover or a start takes less.
const PASSING_MS: u64 = 30_000;
/// A start that waits for no volume takes less, also with a file system check or a saved guest.
const STARTING_MS: u64 = 300_000;

/// What a node knows at one moment.
#[derive(Debug)]
pub(crate) struct Facts {
    pub(crate) db: Arc<ClusterDb>,
    pub(crate) status: ClusterStatus,
    pub(crate) view: GroupView,
    pub(crate) rows: Rows,
    /// The running operations.
    pub(crate) tasks: csv_cluster::db::Operations,
    /// See [`crate::images`].
    pub(crate) image_alerts: Vec<Alert>,
    pub(crate) record_alerts: Vec<Alert>,
    pub(crate) guests: crate::guests::Statuses,
    /// Absent while csv-web is off.
    pub(crate) certificate_ends_unix_ms: Option<u64>,
    pub(crate) redirected_after_s: u64,
}

pub(crate) fn alert(kind: AlertKind, subject: &str, text: String, next: &str) -> Alert {
    let severity = if kind <= AlertKind::VolumeStalled { Severity::Error } else { Severity::Warning };
    Alert { kind, subject: subject.to_owned(), severity, text, next: next.to_owned(), pending: false }
}

/// Why a node is not in direct mode, for people.
pub(crate) fn in_words(reason: &Reason) -> String {
    match reason {
        Reason::None => String::new(),
        Reason::NoDiskConnectivity => "it has no path to the LUN".to_owned(),
        Reason::WrongDisk(why) => format!("its disk is not the volume's LUN: {why}"),
        Reason::PathFailed(why) => format!("its path to the LUN has failed: {why}"),
        Reason::UserRequest => "an administrator requested it".to_owned(),
        Reason::IncompatibleFile => "no block layout can be granted for a file".to_owned(),
        Reason::Maintenance => "the volume is in maintenance".to_owned(),
        Reason::CoordinatorUnreachable(why) => format!("it cannot reach the coordinator: {why}"),
        Reason::Fenced(why) => format!("it is fenced: {why}"),
        Reason::DeviceError(why) => format!("the device has failed: {why}"),
        Reason::Hung(what) => format!("its csvfs is hung: {what}"),
    }
}

impl Facts {
    /// The worst comes first. A node without a majority knows nothing else for certain.
    pub(crate) fn alerts(&self) -> Vec<Alert> {
        // In the last stage of a shutdown, everything goes down on purpose.
        if self
            .db
            .nodes
            .get(&self.view.me)
            .is_some_and(|me| me.stop_stage == StopStage::Dismissed && me.stops_with_all)
        {
            return Vec::new();
        }
        if let Some(why) = &self.status.cut_off {
            let (voters, advice) = match ClusterStatus::database_advice(why) {
                Some(advice) => (String::new(), advice),
                None => {
                    (self.status.quorum_advice(), "Check its network, and start the nodes that are down.")
                }
            };
            let text = format!(
                "{} has no quorum and has stopped its I/O: {why}. {}{voters}",
                self.status.node,
                outages::paused_here(self),
            );
            return vec![alert(AlertKind::NoMajority, &self.status.node, text.trim_end().to_owned(), advice)];
        }
        let mut alerts = [
            self.of_nodes(),
            self.of_groups(),
            service::waiting_groups(self),
            service::no_volume_online(self),
            self.restarts(),
            service::halted_guests(self),
            self.image_alerts.clone(),
            self.record_alerts.clone(),
            damage::alerts(&self.db),
            hosts::alerts(self),
            self.blocked_tasks(),
            outages::alerts(self),
            csv_tasks::schedules::alerts(&self.db, self.view.now_unix_ms),
        ]
        .concat();
        alerts.extend([self.quorum(), self.certificate()].into_iter().flatten());
        for volume in self.db.volumes.values().filter(|volume| volume.want_online) {
            match self.down(volume).or_else(|| self.unreached(volume)) {
                Some(down) => alerts.push(down),
                None => alerts.extend(
                    [
                        outages::hanging_path(self, volume)
                            .or_else(|| service::maintenance(self, volume))
                            .or_else(|| self.stalled(volume)),
                        self.redirected(volume),
                        self.filling(volume),
                        self.unfenced(volume),
                    ]
                    .into_iter()
                    .flatten(),
                ),
            }
        }
        alerts.sort_by_key(|alert| (std::cmp::Reverse(alert.severity), alert.kind));
        alerts
    }

    fn blocked_tasks(&self) -> Vec<Alert> {
        let blocked = self
            .tasks
            .running
            .values()
            .filter_map(|task| Some((task, csv_tasks::runner::tasks::obstacle(&self.db, task)?)));
        blocked
            .map(|(task, problem)| {
                alert(AlertKind::TaskBlocked, &task.id, format!("The task {}", problem.detail), &problem.next)
            })
            .chain(self.tasks.running.values().filter(|task| task.stage.is_stalled).map(|task| {
                let node = self.db.node_name(task.driver);
                let text = format!("The task \"{}\" on {node} has not advanced for a minute", task.title);
                let next = format!("Check its target and its volume. It continues when they respond; `csvctl task cancel {}` stops it.", task.id);
                alert(AlertKind::TaskStalled, &task.id, text, &next)
            }))
            .collect()
    }

    fn age_ms(&self, since_unix_ms: u64) -> u64 {
        self.view.now_unix_ms.saturating_sub(since_unix_ms)
    }

    fn of_nodes(&self) -> Vec<Alert> {
        let down =
            self.db.nodes.values().filter(|node| matches!(node.state, NodeState::Down | NodeState::Isolated));
        let next = "Check its power, its network and its csvd. If it is permanently lost, evict it.";
        down.map(|node| Alert {
            severity: if node.stopped { Severity::Warning } else { Severity::Error },
            ..alert(
                AlertKind::NodeDown,
                &node.name,
                format!("{} is down: {}", node.name, node.down_reason),
                next,
            )
        })
        .collect()
    }

    fn quorum(&self) -> Option<Alert> {
        let text = "The failure of one more node can stop the cluster".to_owned();
        (self.status.quorum.tolerates == Some(0) && self.db.nodes.len() > 1).then(|| {
            alert(
                AlertKind::QuorumAtRisk,
                &self.db.name,
                text,
                "Bring back the nodes that are down, or add a witness.",
            )
        })
    }

    fn certificate(&self) -> Option<Alert> {
        let ends = self.certificate_ends_unix_ms.filter(|ends| *ends < self.view.wall_unix_ms + ENDING_MS)?;
        let next =
            "Run `csvctl web enable` again; add --certificate and --key if you use your own certificate.";
        Some(alert(
            AlertKind::CertificateEnding,
            &self.db.name,
            format!("The console's certificate expires at {}", rfc3339(ends)),
            next,
        ))
    }

    fn of_groups(&self) -> Vec<Alert> {
        if csv_cluster::stop::is_shutting_down(&self.db, &self.view.reports) {
            return Vec::new();
        }
        let wanted = self.db.groups.values().filter(|group| group.want_online && !group.maintenance);
        let trouble = wanted.filter_map(|group| match &group.state {
            GroupState::Failed { reason } | GroupState::Partial { reason } => Some((group, reason)),
            GroupState::Offline { reason } => {
                let since_unix_ms = group.since_unix_ms.max(group.ordered_unix_ms.unwrap_or(0));
                (self.age_ms(since_unix_ms) > PASSING_MS).then_some((group, reason))
            }
            GroupState::Pending | GroupState::Online | GroupState::Releasing { .. } => None,
        });
        let next = "Fix the cause shown in its events, then start it again.";
        trouble
            .map(|(group, why)| {
                alert(
                    AlertKind::GroupFailed,
                    &group.name,
                    format!("{} is {}: {why}", group.name, group.state),
                    next,
                )
            })
            .collect()
    }

    /// Machines that have failed lately, or whose group got a node although nobody had started it.
    fn restarts(&self) -> Vec<Alert> {
        let (mut started, mut failed, mut placed) = (BTreeMap::new(), BTreeMap::new(), BTreeMap::new());
        let mut expected = 0;
        for event in &self.db.events.ring {
            let (is, is_recent) =
                (|kind: EventKind| event.id == kind.id(), self.age_ms(event.at_unix_ms) < RESTARTED_MS);
            // The assignment that followed an old start may have been dropped from the log.
            if std::mem::replace(&mut expected, event.number + 1) != event.number {
                started.retain(|_, is_recent| *is_recent);
            }
            // A group that its owner has released was stopped gracefully, as by a shutdown.
            if is(EventKind::GroupWanted) || is(EventKind::GroupReleased) {
                started.insert(&event.subject, is_recent);
            } else if is(EventKind::GroupAssigned) && started.remove(&event.subject).is_none() && is_recent {
                placed.insert(&event.subject, event);
            } else if (is(EventKind::ResourceRestarted) || is(EventKind::ResourceFailed)) && is_recent {
                failed.insert(&event.subject, event);
            }
        }
        let running = crate::names::machines(&self.db)
            .filter(|machine| machine.status.state == csv_cluster::db::ResourceState::Online);
        let restarted = running.filter_map(|machine| {
            Some((&machine.name, failed.get(&machine.name).or(placed.get(&machine.group))?))
        });
        let next = "Check that the applications in the guest are running again.";
        restarted
            .map(|(name, event)| {
                alert(AlertKind::VmRestarted, name, format!("{name} was restarted: {}", event.message), next)
            })
            .collect()
    }

    fn down(&self, volume: &Volume) -> Option<Alert> {
        // The retry of a failed volume does not end the alert.
        let is_passing =
            self.age_ms(volume.since_unix_ms) < PASSING_MS && times_failed(&self.db, volume) == 0;
        if volume.state == VolumeState::Online || volume.state.owned() && is_passing {
            return None;
        }
        let text = format!("{} is not online: {}", volume.directory(), volume.state.reason());
        Some(alert(
            AlertKind::VolumeDown,
            &volume.name,
            text,
            "Make sure that a node is up and can reach the LUN. If the volume stays offline, bring it online.",
        ))
    }

    /// An owner without a path keeps its volume while no other node has one. The volume then counts as online, and serves nobody.
    fn unreached(&self, volume: &Volume) -> Option<Alert> {
        let path = |report: &NodeReport| report.volumes.get(&volume.name).map(|volume| volume.path);
        let is_lost = path(self.view.reports.get(&volume.owner?)?) == Some(PathState::Failed)
            && self.view.reports.values().all(|report| path(report) != Some(PathState::Good));
        is_lost.then(|| {
            let text = format!("No node reaches the LUN of {}", volume.directory());
            let next =
                "Check the storage and its fabrics. The volume resumes automatically when a path is restored.";
            alert(AlertKind::VolumeDown, &volume.name, text, next)
        })
    }

    /// The nodes that are up and in one of these modes, with their reasons; and for how many seconds the first of them has been.
    fn in_mode(&self, volume: &Volume, modes: [ModeKind; 2]) -> Option<(String, u64)> {
        let is_up = |name: &str| self.db.node_by_name(name).is_some_and(csv_cluster::db::Node::is_up);
        let rows: Vec<_> = self
            .rows
            .get(&volume.name)?
            .iter()
            .filter(|row| modes.contains(&row.mode.kind) && is_up(&row.node))
            .collect();
        let since_unix_s = rows.iter().map(|row| row.since_unix_s).min()?;
        let who: Vec<String> =
            rows.iter().map(|row| format!("{} ({})", row.node, in_words(&row.mode.reason))).collect();
        Some((who.join(", "), (self.view.wall_unix_ms / 1000).saturating_sub(since_unix_s)))
    }

    fn stalled(&self, volume: &Volume) -> Option<Alert> {
        // Other pauses are normal just after a change of owner.
        let is_hung =
            self.rows.get(&volume.name)?.iter().any(|row| matches!(row.mode.reason, Reason::Hung(_)));
        let (who, _) = self
            .in_mode(volume, [ModeKind::Paused, ModeKind::Unavailable])
            .filter(|_| is_hung || self.age_ms(volume.since_unix_ms) > PASSING_MS)?;
        Some(alert(
            AlertKind::VolumeStalled,
            &volume.name,
            format!("{} cannot perform I/O on {who}", volume.directory()),
            "Check the events of these nodes.",
        ))
    }

    fn redirected(&self, volume: &Volume) -> Option<Alert> {
        let (who, for_s) = self.in_mode(volume, [ModeKind::BlockRedirected, ModeKind::FsRedirected])?;
        let next =
            "I/O goes over the network, which is slower. Fix the path to the LUN, or turn redirection off.";
        let text = format!("{} is redirected on {who}", volume.directory());
        Some(Alert {
            pending: for_s < self.redirected_after_s,
            ..alert(AlertKind::Redirected, &volume.name, text, next)
        })
    }

    fn filling(&self, volume: &Volume) -> Option<Alert> {
        let space = space(self.rows.get(&volume.name)?)?;
        let percent = space
            .size_bytes
            .saturating_sub(space.free_bytes)
            .checked_div(space.size_bytes / 100)
            .filter(|percent| *percent >= FILLING_PERCENT)?;
        let text =
            format!("{} is {percent} % full, {} MiB are free", volume.directory(), space.free_bytes >> 20);
        let severity = if percent >= FULL_PERCENT { Severity::Error } else { Severity::Warning };
        Some(Alert {
            severity,
            ..alert(
                AlertKind::VolumeFilling,
                &volume.name,
                text,
                "Remove files, or enlarge the LUN and run `csvctl volume grow`.",
            )
        })
    }

    /// Has its LUN no reservations, by the word of some node?
    pub(crate) fn cannot_fence(&self, volume: &str) -> bool {
        self.view
            .reports
            .values()
            .any(|report| report.volumes.get(volume).is_some_and(|report| report.cannot_fence))
    }

    fn unfenced(&self, volume: &Volume) -> Option<Alert> {
        let text = format!(
            "The LUN of {} has no persistent reservations, so a failed node cannot be prevented from writing",
            volume.directory()
        );
        self.cannot_fence(&volume.name).then(|| {
            alert(
                AlertKind::NoFencing,
                &volume.name,
                text,
                "Enable them on the storage system, then validate the cluster.",
            )
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use csv_requests::testbed::{Bed, n, row};
    use csv_types::admin::Space;

    fn bed() -> Bed {
        let mut bed = Bed::nodes(3);
        bed.volume("A", 1);
        bed.machine("vm", 3);
        bed
    }

    fn facts(bed: &Bed, row: csv_types::admin::VolumeState) -> Facts {
        let rows = Rows::from([("A".to_owned(), Arc::new(vec![row]))]);
        Facts {
            db: Arc::new(bed.db.clone()),
            status: bed.status(),
            view: bed.view(),
            rows,
            image_alerts: Vec::new(),
            record_alerts: Vec::new(),
            guests: BTreeMap::new(),
            tasks: Default::default(),
            certificate_ends_unix_ms: None,
            redirected_after_s: 300,
        }
    }

    fn kinds(facts: &Facts) -> Vec<AlertKind> {
        facts.alerts().iter().map(|alert| alert.kind).collect()
    }

    #[test]
    fn redirection_is_shown_at_once_and_told_after_five_minutes() {
        let (mut bed, mut row) = (bed(), row(2, "A"));
        assert_eq!(kinds(&facts(&bed, row.clone())), []);
        row.mode = csv_types::Mode { kind: ModeKind::BlockRedirected, reason: Reason::NoDiskConnectivity };
        for (later_ms, pending) in [(299_000, true), (1000, false)] {
            bed.now += later_ms;
            let alerts = facts(&bed, row.clone()).alerts();
            assert_eq!(
                (alerts[0].text.as_str(), alerts[0].pending),
                ("A is redirected on n2 (it has no path to the LUN)", pending)
            );
        }
    }

    #[test]
    fn a_lun_that_no_node_reaches_is_an_error_at_once() {
        let mut facts = facts(&bed(), row(1, "A"));
        for (others, expected) in
            [(PathState::Good, vec![]), (PathState::Failed, vec![AlertKind::VolumeDown])]
        {
            for (node, report) in &mut facts.view.reports {
                report.volumes.entry("A".into()).or_default().path =
                    if *node == n(1) { PathState::Failed } else { others };
            }
            assert_eq!(kinds(&facts), expected);
        }
    }

    #[test]
    fn what_does_no_work_has_an_alert_and_is_not_counted() {
        let working = |facts: &Facts| facts.tallies(&facts.alerts()).map(|tally| tally.working);
        let mut bed = bed();
        let mut now = facts(&bed, row(1, "A"));
        assert_eq!(working(&now), [3, 1, 1]);
        for (status, is_frozen, kind) in [
            ("io-error", false, AlertKind::VmPaused),
            ("hung", false, AlertKind::VmHung),
            ("running", true, AlertKind::VmFrozen),
        ] {
            let status =
                csv_vm::reply::GuestStatus { status: status.into(), is_frozen, ..Default::default() };
            now.guests.insert("vm".into(), Arc::new(status));
            assert_eq!((kinds(&now), working(&now)), (vec![kind], [3, 1, 0]));
        }
        (now.status.cut_off, now.status.quorum.live) = (Some("alone".into()), Vec::new());
        assert_eq!(working(&now), [1, 0, 0]);
        bed.ok(csv_cluster::db::VolumeSetting::Maintenance(true).command("A"));
        let now = facts(&bed, row(1, "A"));
        assert_eq!((kinds(&now), working(&now)), (vec![AlertKind::VolumeMaintenance], [3, 0, 1]));
    }

    #[test]
    fn a_cluster_whose_volumes_were_all_taken_offline_is_not_healthy() {
        let mut bed = bed();
        bed.volume("B", 1);
        for (volume, expected) in [("A", vec![]), ("B", vec![AlertKind::VolumeDown; 2])] {
            bed.ok(csv_cluster::db::Command::VolumeOffline { name: volume.into(), reason: String::new() });
            assert_eq!(kinds(&facts(&bed, row(1, "A"))), expected);
        }
    }

    #[test]
    fn a_group_that_stays_pending_has_an_alert() {
        let mut bed = bed();
        bed.volume("B", 1);
        let waits = [("vm", csv_cluster::db::ResourceState::OnlinePending, "waits for volume B")];
        bed.tell("vm", &waits, Some(GroupState::Pending));
        let texts = |bed: &Bed, later_ms, waits_for_volume: bool| {
            let mut facts = facts(bed, row(1, "A"));
            facts.view.now_unix_ms += later_ms;
            let report = facts.view.reports.get_mut(&n(3)).unwrap();
            report.waiting_groups.extend(waits_for_volume.then(|| "vm".to_owned()));
            Vec::from_iter(facts.alerts().into_iter().map(|alert| alert.text))
        };
        let expected = ["vm is not online: [vm] waits for volume B"];
        assert!(texts(&bed, 0, true).is_empty() && texts(&bed, PASSING_MS + 1, false).is_empty());
        assert_eq!(texts(&bed, PASSING_MS + 1, true), expected);
        assert_eq!(texts(&bed, STARTING_MS + 1, false), expected);
        bed.ok(csv_cluster::db::Command::VolumeOffline { name: "B".into(), reason: String::new() });
        assert_eq!(texts(&bed, 0, true), expected);
    }

    #[test]
    fn a_lost_node_is_told_with_what_followed() {
        let mut bed = bed();
        bed.down(3);
        bed.now += 60_000;
        bed.assign("vm", 2);
        bed.tell_online("vm");
        assert_eq!(
            kinds(&facts(&bed, row(2, "A"))),
            [AlertKind::NodeDown, AlertKind::QuorumAtRisk, AlertKind::VmRestarted]
        );
        bed.now += RESTARTED_MS;
        assert_eq!(kinds(&facts(&bed, row(2, "A"))), [AlertKind::NodeDown, AlertKind::QuorumAtRisk]);
    }

    #[test]
    fn space_fencing_and_the_certificate_are_watched() {
        let (bed, mut row) = (bed(), row(1, "A"));
        row.load.space = Some(Space { size_bytes: 1000, free_bytes: 150, snapshots: None });
        let mut facts = facts(&bed, row);
        facts.certificate_ends_unix_ms = Some(bed.now + ENDING_MS - 1);
        facts.view.reports.get_mut(&n(1)).unwrap().volumes.entry("A".into()).or_default().cannot_fence = true;
        assert_eq!(
            kinds(&facts),
            [AlertKind::VolumeFilling, AlertKind::NoFencing, AlertKind::CertificateEnding]
        );
        facts.status.cut_off = Some("alone".into());
        assert_eq!(kinds(&facts), [AlertKind::NoMajority]);
    }

    #[test]
    fn a_filling_system_disk_is_a_warning_and_a_full_one_an_error() {
        let mut facts = facts(&bed(), row(1, "A"));
        for (size_mib, free_mib, expected) in [
            (20_000, 2_000, None),
            (20_000, 1_999, Some(Severity::Warning)),
            (20_000, 200, Some(Severity::Error)),
            (2_000_000, 6_000, None),
        ] {
            facts.view.reports.get_mut(&n(2)).unwrap().system_disk =
                Some(csv_cluster::failover::DiskSpace { size_mib, free_mib });
            let found = facts.alerts().pop().map(|alert| (alert.kind, alert.subject, alert.severity));
            assert_eq!(
                found,
                expected.map(|severity| (AlertKind::SystemDiskFilling, "n2".to_owned(), severity))
            );
        }
    }

    #[test]
    fn clocks_are_compared_with_each_other_and_not_with_cluster_time() {
        let mut facts = facts(&bed(), row(1, "A"));
        let mut texts = |offsets: [Option<i64>; 3]| {
            facts.view.reports.values_mut().zip(offsets).for_each(|(report, ms)| report.clock_offset_ms = ms);
            facts.alerts().into_iter().map(|alert| alert.text).collect::<Vec<_>>()
        };
        assert!(texts([Some(60_000), Some(61_000), None]).is_empty());
        assert_eq!(
            texts([Some(0), Some(-7_000), Some(2_000)]),
            ["The clock of n3 is 9 s ahead of that of n2"]
        );
    }

    #[test]
    fn a_failed_database_is_not_blamed_on_the_network() {
        let mut facts = facts(&bed(), row(1, "A"));
        for (why, expected) in [
            (ClusterStatus::DATABASE_STOPPED, "restart its csvd"),
            (ClusterStatus::DISK_STALLED, "system disk"),
            ("no quorum", "network"),
        ] {
            facts.status.cut_off = Some(format!("{why}: details"));
            let alert = facts.alerts().remove(0);
            assert!(alert.next.contains(expected), "{alert:?}");
            assert_eq!(
                alert.text.contains(&facts.status.quorum_advice()),
                expected == "network",
                "{alert:?}"
            );
        }
    }

    #[test]
    fn the_advice_names_the_voters_that_are_needed() {
        let advice = |voters: &[&str], live: &[&str]| {
            let mut status = Bed::nodes(3).status();
            status.quorum.voters = voters.iter().map(ToString::to_string).collect();
            status.quorum.live = live.iter().map(ToString::to_string).collect();
            status.quorum_advice()
        };
        assert!(advice(&["n3"], &[]).starts_with("Quorum needs n3:"));
        assert!(advice(&["n1", "n2", "witness"], &["n1"]).starts_with("Quorum needs 1 of n2, witness:"));
        assert!(advice(&["n1", "n2", "n3"], &["n1", "n2"]).starts_with("Quorum may need n3:"));
        assert!(
            advice(&["n1", "n2"], &["n1", "n2"]).starts_with("Check the network between the voters (n1, n2)")
        );
    }
}
