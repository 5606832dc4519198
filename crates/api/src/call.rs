//! What a handler works with: the parts of the API, and one request.

use crate::access::Access;
use crate::alerts::Facts;
use crate::monitor::Monitor;
use crate::tasks::{Cancel, Running, Tasks};
use crate::web::{Settings, WebServer};
use crate::{Backend, Result};
use csv_admin::model::{Change, Notifications, Problem, Role, Session, Validation};
use parking_lot::Mutex;
use serde::de::DeserializeOwned;
use std::sync::Arc;

pub(crate) struct Api {
    pub(crate) node: Arc<dyn Backend>,
    pub(crate) access: Access,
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
        let guest_status = move |name: &str| crate::handlers::groups::guest_status(&*node, name);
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

    /// Goes on with `work` after the answer.
    pub(crate) fn task(
        &self,
        title: String,
        cancel: Cancel,
        work: impl FnOnce(&Api, &Running) -> Result<()> + Send + 'static,
    ) -> Result<Change> {
        let api = self.api.clone();
        let task = self
            .api
            .tasks
            .start(title, (&self.session.user, self.needs), cancel, move |task| work(&api, task))?;
        Ok(Change { changed: true, task: Some(task) })
    }
}
