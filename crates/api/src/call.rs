//! What a handler works with: the parts of the API, and one request.

use crate::access::Access;
use crate::alerts::Facts;
use crate::monitor::Monitor;
use crate::tasks::{Cancel, Running, Tasks};
use crate::web::{Settings, WebServer};
use crate::{Backend, Result};
use csv_admin::model::{
    Awaited, Change, Notifications, Precondition, Problem, Role, Session, Validation, WatchOption,
};
use parking_lot::Mutex;
use serde::de::DeserializeOwned;
use std::sync::Arc;

pub(crate) struct Api {
    pub(crate) node: Arc<dyn Backend>,
    pub(crate) access: Access,
    pub(crate) disk_moves: crate::vm_disks::moves::Moves,
    pub(crate) formatting: crate::formatting::Formatting,
    pub(crate) guests: Arc<crate::guests::GuestStatus>,
    pub(crate) images: Arc<crate::images::ImageWatch>,
    pub(crate) monitor: Arc<Monitor>,
    pub(crate) tasks: Tasks,
    pub(crate) web: WebServer,
    pub(crate) validation: Mutex<Validation>,
}

/// The property that holds [`Notifications`].
pub(crate) const NOTIFICATIONS_KEY: &str = "secret.notifications";
const REDIRECTED_AFTER_S: u32 = 300;

impl Api {
    pub(crate) fn notifications(&self) -> Notifications {
        self.node.load(NOTIFICATIONS_KEY).unwrap_or_default()
    }

    pub(crate) fn facts(&self) -> Result<Facts> {
        let (db, web) = (self.node.db()?, Settings::of(&*self.node));
        let node = self.node.clone();
        let guest_status = move |name: &str| node.guest_status(name);
        Ok(Facts {
            status: self.node.status()?,
            view: self.node.view()?,
            rows: self.monitor.rows(&self.node, &db),
            image_alerts: self.images.alerts(&db, &self.node.config().mount_dir, guest_status),
            db,
            certificate_ends_unix_ms: crate::certificate::ends_unix_ms(&web.certificate)
                .filter(|_| web.enabled),
            redirected_after_s: self.notifications().redirected_after_s.unwrap_or(REDIRECTED_AFTER_S).into(),
        })
    }
}

pub(crate) struct Call {
    pub(crate) api: Arc<Api>,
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
}

/// What a task does.
pub(crate) trait Work: FnOnce(&Api, &Running) -> Result<()> + Send + 'static {}

impl<F: FnOnce(&Api, &Running) -> Result<()> + Send + 'static> Work for F {}

impl Call {
    pub(crate) fn node(&self) -> &dyn Backend {
        &*self.api.node
    }

    pub(crate) fn name(&self) -> &str {
        self.names.first().map_or("", String::as_str)
    }

    pub(crate) fn query<T: DeserializeOwned>(&self) -> Result<T> {
        let query = axum::extract::Query::try_from_uri(&self.uri);
        query
            .map(|query| query.0)
            .map_err(|error| Problem::new(400, error.body_text(), "Correct the request."))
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

    /// Goes on with `work` after the answer.
    pub(crate) fn task(&self, title: String, cancel: Cancel, work: impl Work) -> Result<Change> {
        self.api.tasks.check_room()?;
        self.start(title, cancel, None, work)
    }

    /// As [`Call::task`], for work that only watches what has been ordered. The router has checked that there is room.
    pub(crate) fn watch(
        &self,
        title: String,
        cancel: Cancel,
        awaits: Option<Awaited>,
        work: impl Work,
    ) -> Result<Change> {
        if self.watches()? { self.start(title, cancel, awaits, work) } else { Ok(true.into()) }
    }

    /// As [`Call::task`], but returns the running task of that title if there is one.
    pub(crate) fn single_task(&self, title: String, cancel: Cancel, work: impl Work) -> Result<Change> {
        match self.api.tasks.running(&title) {
            Some(task) => Ok(Change { task: Some(task), ..false.into() }),
            None => self.task(title, cancel, work),
        }
    }

    fn start(
        &self,
        title: String,
        cancel: Cancel,
        awaits: Option<Awaited>,
        work: impl Work,
    ) -> Result<Change> {
        let (api, by) = (self.api.clone(), (self.session.user.as_str(), self.needs));
        let task = self.api.tasks.start(title, by, cancel, awaits, move |task| work(&api, task))?;
        Ok(Change { task: Some(task), ..true.into() })
    }
}
