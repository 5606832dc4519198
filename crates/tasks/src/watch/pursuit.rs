//! Gives an order for a group or a resource, and watches until the cluster has carried it out. `wait` decides when that is.

use super::wait::{Goal, Look, Verdict, Watch, progress};
use super::{placement, watching};
use crate::node::guest::Boots;
use crate::node::names;
use crate::runner::Job;
use crate::{Backend, LOOK_EVERY, Result, Running};
use csv_api_client::model::ProblemKind;
use csv_api_client::model::{Awaited, Problem};
use csv_cluster::db::{ClusterDb, Command, Event, EventKind, Group, Level, MoveKind};
use csv_requests::request;
use std::time::Instant;

pub const BOOTS_UNKNOWN: &str =
    "the first task was lost, so a guest that was restarted on the way is reported only by `csvctl events`";

#[derive(Debug)]
pub struct Pursuit {
    watch: Watch,
    boots: Boots,
    can_cancel: bool,
    pub changed: bool,
}

impl Pursuit {
    /// `db` is from before the order.
    pub fn order(
        node: &dyn Backend,
        db: &ClusterDb,
        group: &Group,
        goal: Goal,
        command: Command,
    ) -> Result<Pursuit> {
        let starts = matches!(
            command,
            Command::GroupOnline { .. } | Command::ResourceOnline { .. } | Command::GroupRelease { .. }
        );
        // What a task starts, as after a restore, runs after the power-up.
        if starts
            && node.running().is_none()
            && csv_cluster::stop::is_shutting_down(db, &node.view()?.reports)
        {
            let detail = format!("cannot start or move {}, because the cluster is shutting down", group.name);
            return Err(Problem::new(
                ProblemKind::Conflict,
                detail,
                "Repeat the command after the power-up.",
            ));
        }
        if let Command::GroupRelease { to: Some(to), .. } | Command::GroupAssign { to, .. } = &command {
            check_fit(node, db, group, *to)?;
        }
        // libvirt ends a guest here when it has sent it, so a late cancel would put its only copy at risk.
        let keeps_guests =
            names::resources_of(db, &group.name).all(|of| !of.is_machine() || of.kind == names::MACHINE);
        let can_cancel = keeps_guests && matches!(command, Command::GroupRelease { how: MoveKind::Live, .. })
            || goal == Goal::Online && !group.want_online;
        let boots = if let Command::GroupRelease { how, .. } = &command {
            Boots::before_move(db, &group.name, *how, |name| node.guest_status(name))
                .map_err(Problem::conflict)?
        } else {
            Boots::default()
        };
        let changed = node.order(command)?;
        Ok(Pursuit { watch: Watch::new(db, group, goal, changed), boots, can_cancel, changed })
    }

    /// Orders a group, or one resource of it, online or offline.
    pub fn switch(
        node: &dyn Backend,
        db: &ClusterDb,
        group: &Group,
        resource: Option<&str>,
        online: bool,
        reason: String,
    ) -> Result<Pursuit> {
        let name = resource.unwrap_or(&group.name).to_owned();
        let (goal, command) = match (resource, online) {
            (None, true) => (Goal::Online, Command::GroupOnline { name }),
            (None, false) => (Goal::Offline, Command::GroupOffline { name, reason }),
            (Some(_), true) => (Goal::ResourceOnline(name.clone()), Command::ResourceOnline { name }),
            (Some(_), false) => (Goal::ResourceOffline(name.clone()), Command::ResourceOffline { name }),
        };
        Pursuit::order(node, db, group, goal, command)
    }

    /// Watches an order that was given earlier.
    pub fn resumed(db: &ClusterDb, group: &Group, goal: Goal) -> Pursuit {
        let goal =
            if matches!(goal, Goal::Moved(to) if group.owner == Some(to)) { Goal::Online } else { goal };
        Pursuit {
            watch: Watch::new(db, group, goal, false),
            boots: Boots::default(),
            can_cancel: false,
            changed: false,
        }
    }

    /// The job that follows it.
    #[must_use]
    pub fn job(&self, db: &ClusterDb) -> Job {
        let group = self.watch.group.clone();
        let awaits = match self.watch.goal.clone() {
            Goal::Online => Awaited::GroupOnline(group),
            Goal::Offline => Awaited::GroupOffline(group),
            Goal::Moved(to) => Awaited::GroupMoved { group, to: db.node_name(to) },
            Goal::ResourceOnline(name) => Awaited::ResourceOnline(name),
            Goal::ResourceOffline(name) => Awaited::ResourceOffline(name),
        };
        Job {
            title: watching::title(&awaits),
            can_cancel: self.can_cancel,
            awaits: Some(awaits),
            ..Job::default()
        }
    }

    pub fn follow(self, node: &dyn Backend, task: &Running) -> Result<()> {
        let Pursuit { mut watch, boots, .. } = self;
        let (begun, name) = (Instant::now(), watch.group.clone());
        loop {
            let db = node.db()?;
            let group = names::group(&db, &name).map_err(Problem::not_found)?;
            let (moving, waits) = (
                placement::progress(node, &db, group),
                placement::waiting(node, &db, [group])?.remove(&name),
            );
            let look =
                Look { db: &db, waits: waits.as_deref(), moving: moving.as_ref(), at: begun.elapsed() };
            match watch.look(look) {
                Verdict::Reached => {
                    task.note(noted(&db, &watch).map(|event| event.message.clone()));
                    return boots.check(|name| node.guest_status(name)).map_err(Problem::conflict);
                }
                Verdict::Not(why) => return Err(Problem::conflict(why)),
                Verdict::Wait if !task.is_cancelled() => {}
                Verdict::Wait if watch.goal == Goal::Online => {
                    node.order(Command::GroupOffline {
                        name: name.clone(),
                        reason: "its start was cancelled".to_owned(),
                    })?;
                }
                // It is asked for until the group is somewhere, since the move may not have begun yet.
                Verdict::Wait if matches!(watch.goal, Goal::Moved(_)) => {
                    node.ask(request::GiveUpMove { group: name.clone() }).unwrap_or_default()
                }
                Verdict::Wait => return Err(Problem::conflict("the task was cancelled")),
            }
            let (text, percent) = progress::text(look, group);
            task.show(text, percent);
            std::thread::sleep(LOOK_EVERY.min(LOOK_EVERY / 8 + begun.elapsed() / 4));
        }
    }
}

/// Events reach the database later than they happened, so those from before the order are left out by their time.
fn noted<'a>(db: &'a ClusterDb, watch: &'a Watch) -> impl Iterator<Item = &'a Event> {
    let group = &watch.group;
    let ordered = db.events.after(watch.event).find(|event| event.subject == *group);
    let since_unix_ms = ordered.map_or(0, |event| event.at_unix_ms);
    let (moves, ends) = match watch.goal {
        Goal::Moved(_) => (true, false),
        Goal::Offline | Goal::ResourceOffline(_) => (false, true),
        Goal::Online | Goal::ResourceOnline(_) => (false, false),
    };
    let is = |event: &Event, kind: EventKind| event.id == kind.id();
    db.events.after(watch.event).filter(move |event| {
        let own =
            event.subject == *group || db.resources.get(&event.subject).is_some_and(|of| of.group == *group);
        let note = moves && event.subject == *group && is(event, EventKind::ResourceNote);
        // What goes offline need not work.
        let expected = ends && (is(event, EventKind::GroupFailed) || is(event, EventKind::GroupPartial));
        own && event.at_unix_ms >= since_unix_ms && (note || (event.level >= Level::Warning && !expected))
    })
}

/// Refuses a target that lacks what a VM of the group needs.
fn check_fit(node: &dyn Backend, db: &ClusterDb, group: &Group, to: csv_types::NodeId) -> Result<()> {
    let view = node.view()?;
    let mut wanted = names::resources_of(db, &group.name).filter(|of| of.want_online && group.want_online);
    let lack = wanted
        .find_map(|vm| Some((&vm.name, csv_cluster::groups::fit::obstacle(view.reports.get(&to)?, vm)?)));
    lack.map_or(Ok(()), |(vm, why)| {
        let detail = format!("{} {why}, which {vm} needs", db.node_name(to));
        Err(Problem::new(
            ProblemKind::Conflict,
            detail,
            "Set that node up like the others, or choose another one.",
        ))
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use csv_cluster::db::{Command, NewEvent};
    use csv_requests::testbed::Bed;

    #[test]
    fn what_was_noted_about_the_group_since_the_order_is_told() {
        let mut bed = Bed::nodes(2);
        bed.machine("vm", 1);
        bed.machine("other", 1);
        let before = bed.db.clone();
        let watch = |goal| Watch::new(&before, &before.groups["vm"], goal, true);
        bed.release("vm", 2);
        let ordered = bed.now;
        let event = |kind: EventKind, subject: &str, at_unix_ms: u64, message: &str| NewEvent {
            id: kind.id(),
            at_unix_ms,
            node: None,
            subject: subject.into(),
            level: kind.level(),
            message: message.into(),
        };
        bed.ok(Command::EventAdd {
            events: vec![
                event(EventKind::ResourceNote, "vm", ordered - 1, "it was paused before"),
                event(EventKind::ResourceNote, "vm", ordered + 1, "it is saved and resumed"),
                event(EventKind::ResourceNote, "other", ordered + 1, "something else"),
                event(EventKind::ResourceWarning, "vm", ordered + 2, "its disk is slow"),
                event(EventKind::GroupPartial, "vm", ordered + 2, "it is partial"),
                event(EventKind::ResourceOnline, "vm", ordered + 2, "it is online"),
            ],
        });
        let told = |goal| -> Vec<String> {
            noted(&bed.db, &watch(goal)).map(|event| event.message.clone()).collect()
        };
        let moved = told(Goal::Moved(csv_requests::testbed::n(2)));
        assert_eq!(moved, ["it is saved and resumed", "its disk is slow", "it is partial"]);
        assert_eq!(told(Goal::Offline), ["its disk is slow"]);
        assert_eq!(told(Goal::Online), ["its disk is slow", "it is partial"]);
    }
}
