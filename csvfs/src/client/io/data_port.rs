//! Decides whether redirected I/O can use the coordinator's control port, and owns the data connection to it.
//!
//! | State | Data goes |
//! | --- | --- |
//! | No session | Nowhere yet: the next session decides |
//! | The session runs over SMB, or its coordinator has no data connections | Over SMB |
//! | The session uses the port | Over a connection that the first I/O opens |
//! | The last connection never worked | Over SMB, while another one is tried every few seconds |

use super::data_link::{DataLink, Dial};
use crate::client::state::Counts;
use crate::events::Events;
use parking_lot::Mutex;
use std::sync::Arc;
use std::time::{Duration, Instant};

const RETRY_PAUSE: Duration = Duration::from_secs(5);

/// What the current session allows.
#[derive(Default)]
pub(crate) enum Offer {
    #[default]
    NoSession,
    Smb,
    Port(Dial),
}

#[derive(Debug)]
pub(crate) enum Availability {
    NoSession,
    UseSmb,
    Ready(Arc<DataLink>),
}

#[derive(Default)]
struct State {
    offer: Offer,
    link: Option<Arc<DataLink>>,
    /// Set while the port does not work.
    retry_at: Option<Instant>,
}

pub(crate) struct DataPort {
    state: Mutex<State>,
    counts: Arc<Counts>,
    events: Arc<Events>,
}

impl std::fmt::Debug for DataPort {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("DataPort").finish_non_exhaustive()
    }
}

impl DataPort {
    pub(crate) fn new(counts: Arc<Counts>, events: Arc<Events>) -> Arc<DataPort> {
        Arc::new(DataPort { state: Mutex::default(), counts, events })
    }

    /// A control connection has begun or ended. The data connection ends too, so that no I/O waits for a coordinator that is gone.
    pub(crate) fn set_offer(&self, offer: Offer) {
        let before = std::mem::replace(&mut *self.state.lock(), State { offer, ..State::default() });
        before.link.inspect(|link| link.close());
    }

    /// Opens a connection if one is due. Never blocks.
    pub(crate) fn availability(self: &Arc<Self>) -> Availability {
        let state = &mut *self.state.lock();
        let dial = match &state.offer {
            Offer::NoSession => return Availability::NoSession,
            Offer::Smb => return Availability::UseSmb,
            Offer::Port(dial) => dial,
        };
        if state.link.is_none() && state.retry_at.is_none_or(|at| Instant::now() >= at) {
            let port = self.clone();
            match DataLink::start(dial.clone(), self.counts.clone(), move |link, outcome| {
                port.ended(link, outcome)
            }) {
                Ok(link) => state.link = Some(link),
                Err(error) => self.failed(state, &error.into()),
            }
        }
        match state.link.clone().filter(|link| state.retry_at.is_none() || link.is_connected()) {
            Some(link) => Availability::Ready(link),
            None => Availability::UseSmb,
        }
    }

    fn ended(&self, link: &Arc<DataLink>, outcome: anyhow::Result<()>) {
        let state = &mut *self.state.lock();
        if state.link.take_if(|current| Arc::ptr_eq(current, link)).is_some() {
            match outcome {
                Ok(()) => state.retry_at = None,
                Err(error) => self.failed(state, &error),
            }
        }
    }

    fn failed(&self, state: &mut State, error: &anyhow::Error) {
        if state.retry_at.replace(Instant::now() + RETRY_PAUSE).is_none() {
            let text =
                format!("redirected I/O is using SMB until the control port carries it again: {error:#}");
            self.events.report("control-way", text);
        }
    }
}
