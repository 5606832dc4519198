//! What goes on: events, tasks, metrics, notifications.

use crate::call::{Call, NOTIFICATIONS};
use crate::notify::{Way, notice};
use crate::{Result, metrics};
use axum::response::{IntoResponse, Response, sse};
use csv_api_client::model::{
    Alert, AlertKind, Awaited, Change, Event, EventFilter, Notifications, Problem, Severity, Task,
};
use csv_api_client::model::{Patch, ProblemKind};
use csv_cluster::db::{self, ClusterDb, EventKind, Level};
use csv_tasks::LOOK_EVERY;
use csv_tasks::runner::Job;
use csv_tasks::runner::tasks;
use csv_tasks::watch::watching;
use std::convert::Infallible;
use tokio::sync::Semaphore;

const STREAMS_MAX: usize = 64;
/// So many events wait for a slow reader; the log itself keeps the rest.
const STREAM_QUEUE: usize = 64;
const AUDIT_CODES: std::ops::Range<u32> = 7000..7100;

fn severity(level: Level) -> Severity {
    match level {
        Level::Info => Severity::Info,
        Level::Warning => Severity::Warning,
        Level::Error => Severity::Error,
    }
}

fn filtered(db: &ClusterDb, filter: &EventFilter) -> Vec<Event> {
    let (node, text) = (
        |event: &db::Event| event.node.map(|node| db.node_name(node)),
        filter.text.as_ref().map(|text| text.to_lowercase()),
    );
    // The subject of a volume's events is the name in its label, which a rename does not change.
    let shown_as =
        |event: &db::Event| db.volumes.get(&event.subject).map(|volume| volume.directory().clone());
    let is_wanted = |event: &&db::Event| {
        let has = |text: &String| {
            [
                &event.message,
                &event.subject,
                &node(event).unwrap_or_default(),
                &shown_as(event).unwrap_or_default(),
            ]
            .iter()
            .any(|part| part.to_lowercase().contains(text))
        };
        Some(severity(event.level)) >= filter.severity
            && filter.audit.is_none_or(|audit| audit == AUDIT_CODES.contains(&event.id))
            && text.as_ref().is_none_or(has)
            && filter
                .subject
                .as_ref()
                .is_none_or(|subject| *subject == event.subject || Some(subject) == shown_as(event).as_ref())
    };
    let shown = |event: &db::Event| Event {
        number: event.number,
        code: event.id,
        at_unix_ms: event.at_unix_ms,
        severity: severity(event.level),
        node: node(event),
        node_id: event.node.map(|node| node.0),
        subject: event.subject.clone(),
        message: event.message.clone(),
        meaning: EventKind::ALL
            .iter()
            .find(|kind| kind.id() == event.id)
            .map_or("", |kind| kind.text())
            .to_owned(),
    };
    let wanted: Vec<&db::Event> = db.events.after(filter.after.unwrap_or(0)).filter(is_wanted).collect();
    let limit = filter.limit.map_or(usize::MAX, usize::from);
    let skipped = if filter.after.is_some() { 0 } else { wanted.len().saturating_sub(limit) };
    wanted.into_iter().skip(skipped).take(limit).map(shown).collect()
}

pub(crate) fn events(call: &Call) -> Result<Vec<Event>> {
    Ok(filtered(&*call.node().db()?, &call.query()?))
}

/// Begins with what [`events`] would answer, and ends with the asker's session.
pub(crate) fn stream(call: &Call) -> Result<Response> {
    static STREAMS: Semaphore = Semaphore::const_new(STREAMS_MAX);
    let place = STREAMS.try_acquire().map_err(|_| {
        Problem::new(
            ProblemKind::Busy,
            format!("this node already serves the maximum of {STREAMS_MAX} streams"),
            "Close one.",
        )
    })?;
    let (mut filter, api, bearer): (EventFilter, _, _) =
        (call.query()?, call.api.clone(), call.bearer.clone());
    api.node.db()?;
    // A stream that resumes must not skip the events past the limit.
    filter.limit = filter.limit.filter(|_| filter.after.is_none());
    let (sender, receiver) = tokio::sync::mpsc::channel::<std::result::Result<_, Infallible>>(STREAM_QUEUE);
    let send = move || {
        let _place = place;
        while !sender.is_closed() && (bearer.is_empty() || api.access.session(&*api.node, &bearer).is_ok()) {
            let db = api.node.db().ok()?;
            for event in filtered(&db, &filter) {
                sender
                    .blocking_send(Ok(sse::Event::default()
                        .id(event.number.to_string())
                        .data(serde_json::to_string(&event).ok()?)))
                    .ok()?;
            }
            (filter.after, filter.limit) = (filter.after.max(db.events.next.checked_sub(1)), None);
            std::thread::sleep(LOOK_EVERY);
        }
        Some(())
    };
    std::thread::Builder::new().name("api-events".into()).spawn(send).map_err(Problem::internal)?;
    Ok(sse::Sse::new(tokio_stream::wrappers::ReceiverStream::new(receiver))
        .keep_alive(sse::KeepAlive::default())
        .into_response())
}

pub(crate) fn metrics(call: &Call) -> Result<Response> {
    let facts = call.api.facts()?;
    let balancers = super::balancers::of_node(call.node(), &facts.db, &facts.status.node);
    let page = metrics::page(
        &facts,
        &call.api.recorder.counters(),
        &balancers,
        &call.api.monitor.event_counts(&facts.db),
    );
    Ok(([(axum::http::header::CONTENT_TYPE, "text/plain; version=0.0.4; charset=utf-8")], page)
        .into_response())
}

pub(crate) fn tasks(call: &Call) -> Result<Vec<Task>> {
    tasks::all(call.node())
}

pub(crate) fn task(call: &Call) -> Result<Task> {
    tasks::get(call.node(), call.name())
}

/// Sends no command, so it cannot undo what another client has requested in the meantime.
pub(crate) fn resume(call: &Call, awaited: Awaited) -> Result<Change> {
    let work = watching::resumed(&*call.fresh_db()?, &awaited)?;
    let can_cancel = matches!(awaited, Awaited::NodeDrained { .. });
    let job = Job { title: watching::title(&awaited), can_cancel, awaits: Some(awaited), ..Job::default() };
    Ok(Change { changed: false, ..call.watch(job, move |_, task| work(task))? })
}

pub(crate) fn cancel(call: &Call) -> Result<Task> {
    tasks::cancel(call.node(), call.name(), call.session.role)
}

pub(crate) fn abandon(call: &Call) -> Result<Task> {
    tasks::abandon(call.node(), call.name(), &call.session.user)
}

pub(crate) fn notifications(call: &Call) -> Result<Notifications> {
    let db = call.node().db()?;
    let revision = Some(csv_tasks::property_revision(&db, NOTIFICATIONS.name()));
    Ok(crate::recipients::without_password(Notifications { revision, ..stored(&db) }))
}

fn stored(db: &ClusterDb) -> Notifications {
    NOTIFICATIONS.get(db).unwrap_or_default()
}

pub(crate) fn put_notifications(call: &Call, to: Notifications) -> Result<Change> {
    edit_notifications(call, |_| Ok(to))
}

pub(crate) fn patch_notifications(call: &Call, patch: Patch) -> Result<Change> {
    edit_notifications(call, |stored| crate::body::read(patch.apply(stored)))
}

fn edit_notifications(
    call: &Call,
    edit: impl FnOnce(&Notifications) -> Result<Notifications>,
) -> Result<Change> {
    let db = call.fresh_db()?;
    let stored = stored(&db);
    let edited = Notifications { revision: None, ..edit(&stored)? };
    let to = crate::recipients::with_stored_password(crate::recipients::checked(edited)?, &stored)?;
    Ok((to != stored && call.node().replace(&db, &NOTIFICATIONS, &to)?).into())
}

pub(crate) fn test_notifications(call: &Call) -> Result<Change> {
    let (to, cluster) = (call.api.notifications(), call.node().db()?.name.clone());
    if !Way::ALL.iter().any(|way| way.is_set(&to)) {
        return Err(Problem::new(
            ProblemKind::Conflict,
            "no alert recipient is configured",
            "Configure one with `csvctl alert notify`.",
        ));
    }
    let (text, next) = (format!("This is a test, {}", call.reason()), "No action is required.".to_owned());
    let alert = Alert {
        kind: AlertKind::Test,
        subject: cluster.clone(),
        severity: Severity::Info,
        text,
        next,
        pending: false,
    };
    let [mail, webhook] =
        Way::ALL.map(|way| way.send(&to, notice(&cluster, vec![alert.clone()], Vec::new())));
    let rejected = mail.and_then(|rejected| webhook.map(|_| rejected))?;
    rejected.map_or(Ok(true.into()), |why| Err(Problem::conflict(why)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn paging_returns_the_next_events_and_a_bare_limit_the_newest() {
        let db = csv_requests::testbed::Bed::nodes(4).db;
        let numbers = |after| {
            let events = filtered(&db, &EventFilter { after, limit: Some(2), ..Default::default() });
            events.iter().map(|event| event.number).collect::<Vec<_>>()
        };
        assert_eq!([numbers(Some(0)), numbers(Some(2))], [[1, 2], [3, 4]]);
        assert_eq!(numbers(None), [db.events.next - 2, db.events.next - 1]);
    }
}
