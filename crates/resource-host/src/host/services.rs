//! What the host offers to its resources ([`Services`]), and where it keeps what they save.

use super::Shared;
use super::worker::Worker;
use crate::api::{EventLevel, Failure, NodeInfo, Services};
use crate::protocol::FromHost;
use csv_resource_api::state_file;
use serde_json::Value;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Weak};
use std::{fmt, fs, io};

/// For one resource.
pub(crate) struct Offered {
    pub(crate) node: Arc<NodeInfo>,
    pub(crate) shared: Arc<Shared>,
    /// A resource's own thread may outlive its being open.
    pub(crate) worker: Weak<Worker>,
    pub(crate) name: String,
}

impl fmt::Debug for Offered {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Offered").field("name", &self.name).finish_non_exhaustive()
    }
}

impl Services for Offered {
    fn node(&self) -> &NodeInfo {
        &self.node
    }

    fn progress(&self, text: &str) {
        if let Some(worker) = self.worker.upgrade() {
            worker.progress(text, &self.shared);
        }
    }

    fn cancelled(&self) -> bool {
        self.worker.upgrade().is_none_or(|worker| worker.cancelled())
    }

    fn is_hurried(&self) -> bool {
        self.worker.upgrade().is_some_and(|worker| worker.is_hurried())
    }

    fn report(&self, alive: Result<(), String>) {
        if let Some(worker) = self.worker.upgrade() {
            worker.report(alive, &self.shared);
        }
    }

    fn event(&self, level: EventLevel, text: &str) {
        let Some(text) = self.worker.upgrade().map(|worker| worker.public(text)) else { return };
        tracing::info!(resource = self.name, ?level, "{}", csv_types::input::one_line(&text));
        self.shared.outbox.tell(FromHost::Event { name: self.name.clone(), level, text });
    }

    fn save(&self, state: Option<Value>) -> Result<(), Failure> {
        let path = self.state_file();
        let forgets = state.is_none();
        write_state(&path, state).map_err(|e| {
            if forgets {
                return Failure::new(format!(
                    "{} is no longer on this node, but {} could not be removed: {e}; remove it manually",
                    self.name,
                    path.display()
                ));
            }
            Failure::new(format!(
                "the recovery state of {} could not be kept in {}: {e}; check that the file system of the \
                 run directory is writable and has free space",
                self.name,
                path.display()
            ))
        })
    }

    fn saved(&self) -> Option<Value> {
        let bytes = fs::read(self.state_file()).ok()?;
        let damaged = |e: &serde_json::Error| {
            let text = format!("the state saved by the previous resource host is damaged: {e}");
            self.event(EventLevel::Error, &text);
        };
        serde_json::from_slice(&bytes).inspect_err(damaged).ok()
    }
}

impl Offered {
    fn state_file(&self) -> PathBuf {
        state_file(&self.node.run_dir, &self.name)
    }
}

/// By rename, so that it is there as a whole or not at all. Not synced: it is worth nothing after a boot.
fn write_state(path: &Path, state: Option<Value>) -> io::Result<()> {
    let Some(state) = state else {
        return match fs::remove_file(path) {
            Err(e) if e.kind() != io::ErrorKind::NotFound => Err(e),
            _ => Ok(()),
        };
    };
    if let Some(parent) = path.parent() {
        fs::create_dir_all(parent)?;
    }
    csv_sys::replace::atomically(path, serde_json::to_vec(&state)?, csv_sys::replace::PUBLIC)
}

#[cfg(test)]
mod tests {
    use super::write_state;

    #[test]
    fn a_state_that_cannot_be_kept_is_an_error_and_leaves_the_former_one() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("a/b.json");
        write_state(&path, Some("first".into())).unwrap();
        // In the way of what is renamed.
        std::fs::create_dir(path.with_extension("json.part")).unwrap();
        assert!(write_state(&path, Some("second".into())).is_err());
        assert_eq!(std::fs::read(&path).unwrap(), b"\"first\"");
        write_state(&path, None).unwrap();
        write_state(&path, None).unwrap();
        assert!(!path.exists());
    }
}
