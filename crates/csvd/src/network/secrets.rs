//! This node's key, and the files from which csvfs learns the other nodes' keys and the SMB password.

use crate::node::LocalNode;
use anyhow::{Context, Result};
use csv_cluster::db::Node;
use csv_net::{Known, Secrets};
use csv_types::config::LocalConfig;
use parking_lot::Mutex;
use std::sync::Arc;

pub(crate) fn load(config: &LocalConfig) -> Result<Arc<Secrets>> {
    let secrets = Secrets::load(&config.secrets_dir);
    secrets
        .map(Arc::new)
        .with_context(|| format!("the node's secrets in {} cannot be used", config.secrets_dir.display()))
}

/// What was written last. Locked during the write, so that the newest comes last.
#[derive(Debug, Default)]
pub(crate) struct SharedSecrets(Mutex<(Vec<Known>, String)>);

impl SharedSecrets {
    pub(crate) fn update(&self, local: &LocalNode) {
        let mut shared = self.0.lock();
        let now = {
            let db = local.db.read();
            if !db.initialised() {
                return;
            }
            let known = |node: &Node| Known { node: node.id, key_sha256: node.cert_sha256.clone() };
            (db.nodes.values().map(known).collect::<Vec<_>>(), db.secrets.smb_password.clone())
        };
        if *shared == now {
            return;
        }
        if let Err(error) = csv_net::write_shared(&local.config.secrets_dir, &now.0, &now.1) {
            let text = format!(
                "cannot pass the current node list to csvfs: {error}; free space there or repair the disk"
            );
            local.event("", "secrets-not-written", text);
            return;
        }
        *shared = now;
    }
}
