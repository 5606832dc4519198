//! The transport of the control protocol: which one the administrator has chosen, and which is in use.

use csv_types::admin::{ControlChoice, ControlWay};
use parking_lot::Mutex;
use tokio::sync::watch;

/// What was chosen, and what is. It outlives connections and coordinators.
#[derive(Debug)]
pub(crate) struct Control {
    pub(crate) choice: watch::Sender<ControlChoice>,
    now: Mutex<(ControlWay, String)>,
}

impl Default for Control {
    fn default() -> Control {
        Control { choice: watch::Sender::new(ControlChoice::Auto), now: Mutex::default() }
    }
}

impl Control {
    /// An administrator has chosen.
    pub(crate) fn choose(&self, choice: ControlChoice) {
        self.choice.send_if_modified(|old| std::mem::replace(old, choice) != choice);
    }

    pub(crate) fn choice(&self) -> ControlChoice {
        *self.choice.borrow()
    }

    /// The way of the last session with another node's coordinator, and why it is not the port.
    pub(crate) fn now(&self) -> (ControlWay, String) {
        self.now.lock().clone()
    }

    /// A session has begun this way. The text of an event when the last one took another.
    pub(crate) fn goes(&self, way: ControlWay, why: &str) -> Option<String> {
        let (before, _) = std::mem::replace(&mut *self.now.lock(), (way, why.to_owned()));
        match way {
            ControlWay::Smb if before != way => {
                Some(format!("the control protocol now runs over SMB: {why}"))
            }
            ControlWay::Port if before == ControlWay::Smb => {
                Some("the control protocol uses its own port again".to_owned())
            }
            ControlWay::Port | ControlWay::Smb | ControlWay::Local | ControlWay::None => None,
        }
    }
}
