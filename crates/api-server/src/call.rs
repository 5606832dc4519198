//! What a handler works with: the parts of the API, and one request.

use crate::access::Access;
use crate::alerts::Facts;
use crate::guests::{Freshness, Statuses};
use crate::monitor::Monitor;
use crate::revision::Versioned;
use crate::web::{Settings, WebServer};
use crate::{Backend, Result};
use csv_api_client::model::ProblemKind;
use csv_api_client::model::{
    Change, Notifications, Precondition, Problem, Role, Session, Validation, WatchOption,
};
use csv_cluster::db::record::Key;
use csv_cluster::db::{Batch, ClusterDb, Command, Refused};
use csv_requests::request;
use csv_tasks::Running;
use csv_tasks::node::effects::Tracked;
use csv_tasks::runner;
use csv_tasks::runner::kind::Kind;
use csv_tasks::runner::{Job, Requester};
use csv_tasks::watch::pursuit::Pursuit;
use parking_lot::Mutex;
use serde::de::DeserializeOwned;
use std::sync::Arc;

pub(crate) struct Api {
    pub(crate) node: Arc<dyn Backend>,
    pub(crate) access: Access,
    pub(crate) guests: Arc<crate::guests::Guests>,
    pub(crate) images: crate::images::ImageWatch,
    pub(crate) saved: crate::saved::SavedGuests,
    pub(crate) monitor: Arc<Monitor>,
    pub(crate) recorder: Arc<crate::recorder::Recorder>,
    pub(crate) web: WebServer,
    pub(crate) validation: Mutex<Validation>,
}

pub(crate) const NOTIFICATIONS: Key<Notifications> = Key::new("secret.notifications");
const REDIRECTED_AFTER_S: u32 = 300;

impl Api {
    pub(crate) fn notifications(&self) -> Notifications {
        self.node.load(&NOTIFICATIONS).unwrap_or_default()
    }

    /// The status of each running guest that has replied.
    pub(crate) fn guest_statuses(&self, db: &ClusterDb, freshness: Freshness) -> Statuses {
        let running = Vec::from_iter(
            crate::names::machines(db).filter(|vm| crate::views::vm_state(db, vm) == "running"),
        );
        let node = self.node.clone();
        self.guests.of(&running, freshness, move |name| node.guest_status(name))
    }

    pub(crate) fn facts(&self) -> Result<Facts> {
        let (db, web) = (self.node.db()?, Settings::of(&*self.node));
        let node = self.node.clone();
        let guest_status = move |name: &str| node.guest_status(name);
        Ok(Facts {
            status: self.node.status()?,
            view: self.node.view()?,
            rows: self.monitor.rows(&self.node, &db),
            tasks: self.node.operations(&db),
            image_alerts: self.images.alerts(&db, &self.node.config().mount_dir, guest_status),
            record_alerts: crate::records::alerts(&*self.node, &db),
            guests: self.guest_statuses(&db, Freshness::Cached),
            db,
            certificate_ends_unix_ms: crate::certificate::ends_unix_ms(&web.certificate)
                .filter(|_| web.enabled),
            redirected_after_s: self.notifications().redirected_after_s.unwrap_or(REDIRECTED_AFTER_S).into(),
        })
    }
}

#[derive(Clone)]
pub(crate) struct Call {
    pub(crate) api: Arc<Api>,
    pub(crate) node: Arc<Tracked>,
    /// The request is only checked.
    pub(crate) is_rehearsal: bool,
    pub(crate) session: Session,
    /// Empty on root's socket.
    pub(crate) bearer: String,
    /// Where the asker is, for the audit trail.
    pub(crate) from: String,
    /// The role that the route needs.
    pub(crate) needs: Role,
    /// What stands for the parameters of the path, in their order.
    pub(crate) names: Vec<String>,
    pub(crate) uri: axum::http::Uri,
    /// The revision that the object in the path must have, from `If-Match`.
    pub(crate) revision: Option<(Versioned, u64)>,
    /// From `Range`. Files have no validators, so `If-Range` never holds.
    pub(crate) range: Option<csv_api_client::range::ByteRange>,
}

/// What a task does.
pub(crate) trait Work: FnOnce(&Api, &Running) -> Result<()> + Send + 'static {}

impl<F: FnOnce(&Api, &Running) -> Result<()> + Send + 'static> Work for F {}

impl Call {
    /// For work that the cluster begins automatically.
    pub(crate) fn internal(api: &Arc<Api>, user: String) -> Call {
        Call {
            api: api.clone(),
            node: Arc::new(Tracked::new(api.node.clone())),
            is_rehearsal: false,
            session: Session { user, role: Role::Administer, expires_unix_ms: None },
            bearer: String::new(),
            from: String::new(),
            needs: Role::Administer,
            names: Vec::new(),
            uri: axum::http::Uri::default(),
            revision: None,
            range: None,
        }
    }

    pub(crate) fn node(&self) -> &dyn Backend {
        &*self.node
    }

    pub(crate) fn name(&self) -> &str {
        self.names.first().map_or("", String::as_str)
    }

    pub(crate) fn query<T: DeserializeOwned>(&self) -> Result<T> {
        let query = axum::extract::Query::try_from_uri(&self.uri);
        query
            .map(|query| query.0)
            .map_err(|error| Problem::new(ProblemKind::Malformed, error.body_text(), "Correct the request."))
    }

    /// The reason that events give for what this call orders.
    pub(crate) fn reason(&self) -> String {
        format!("requested by {}", self.session.user)
    }

    /// What the client expects of the object: that it exists, or that it does not.
    pub(crate) fn exists(&self) -> Result<Option<bool>> {
        Ok(self.query::<Precondition>()?.exists)
    }

    /// Whether the client wants a task that only watches the cluster.
    pub(crate) fn watches(&self) -> Result<bool> {
        Ok(self.query::<WatchOption>()?.watch != Some(false))
    }

    /// The current database. Fails if `If-Match` does not hold for it, so an edit that is computed from it cannot override another.
    pub(crate) fn fresh_db(&self) -> Result<Arc<ClusterDb>> {
        let db = self.node().fresh_db()?;
        match self.revision {
            Some((object, expected)) if object.revision(&db, self.name()) != Some(expected) => {
                Err(crate::refusal(Refused::Changed { name: object.title(self.name()) }))
            }
            _ => Ok(db),
        }
    }

    /// A request to create the object with these names, which is only checked.
    pub(crate) fn rehearsal(&self, names: Vec<String>) -> Call {
        Call {
            names,
            is_rehearsal: true,
            uri: axum::http::Uri::from_static("/?exists=false"),
            ..self.clone()
        }
    }

    /// As `Backend::order_all`, unless this is a rehearsal.
    pub(crate) fn order_all(&self, db: &ClusterDb, commands: Vec<Command>) -> Result<bool> {
        if !self.is_rehearsal {
            return self.node().order_if_current(db, commands);
        }
        let command = Box::new(Command::Batch(Batch { commands, ..Batch::default() }));
        self.node().ask(request::Rehearse { command }).map(|()| false)
    }

    /// The same request about another object, and without a precondition.
    pub(crate) fn about(&self, name: &str) -> Call {
        Call { names: vec![name.to_owned()], revision: None, ..self.clone() }
    }

    fn requester(&self) -> Requester {
        let expect = self.revision.iter().filter(|(object, _)| *object == Versioned::Resource);
        Requester {
            user: self.session.user.clone(),
            needs: self.needs,
            expect: expect.map(|(_, revision)| (self.name().to_owned(), *revision)).collect(),
            has_effects: self.node.effects.exist(),
        }
    }

    /// Begins an operation, which another node continues or undoes if this one fails.
    pub(crate) fn begin(&self, kind: &impl Kind) -> Result<Change> {
        if self.is_rehearsal {
            return Ok(false.into());
        }
        runner::begin(&self.api.node, &self.requester(), kind)
    }

    /// Continues with `work` after the response.
    pub(crate) fn job(&self, job: Job, work: impl Work) -> Result<Change> {
        runner::check_room(self.node())?;
        let api = self.api.clone();
        runner::spawn(&self.api.node, &self.requester(), job, move |task| work(&api, task))
    }

    /// A job without claims that cannot be cancelled.
    pub(crate) fn task(&self, title: String, work: impl Work) -> Result<Change> {
        self.job(Job { title, ..Job::default() }, work)
    }

    /// As [`Call::job`], for work that only watches what has been ordered. The router has checked that there is room.
    pub(crate) fn watch(&self, job: Job, work: impl Work) -> Result<Change> {
        let (api, by) = (self.api.clone(), Requester { expect: Default::default(), ..self.requester() });
        if self.watches()? {
            runner::spawn(&self.api.node, &by, job, move |task| work(&api, task))
        } else {
            Ok(true.into())
        }
    }

    pub(crate) fn follow(&self, db: &ClusterDb, pursuit: Pursuit) -> Result<Change> {
        let changed = pursuit.changed;
        Ok(Change {
            changed,
            ..self.watch(pursuit.job(db), move |api, task| pursuit.follow(&*api.node, task))?
        })
    }
}
