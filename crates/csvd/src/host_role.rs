//! What this host is at one moment: a node, a witness node, or neither.

use crate::admin::Current;
use crate::groups::processes::stop_previous_hosts;
use crate::node::{Events, identity, unix_ms};
use crate::supervisor::process::stop_leftovers;
use crate::witness::node::{self, WitnessNode};
use anyhow::{Result, bail};
use csv_types::config::LocalConfig;
use parking_lot::Mutex;
use std::sync::Arc;
use uuid::Uuid;

/// `T` is what runs on a node. This type only keeps it.
pub(crate) struct HostRole<T> {
    pub(crate) config: LocalConfig,
    pub(crate) events: Events,
    pub(crate) as_witness: bool,
    /// With the name of its cluster.
    node: Mutex<Option<(Arc<T>, String)>>,
    witness: Mutex<Option<Arc<WitnessNode>>>,
    /// Why nothing runs although the host has an identity.
    broken: Mutex<Option<String>>,
}

impl<T: Send + Sync + 'static> HostRole<T> {
    pub(crate) fn new(config: LocalConfig, events: Events, as_witness: bool) -> HostRole<T> {
        let (node, witness, broken) = Default::default();
        HostRole { config, events, as_witness, node, witness, broken }
    }

    pub(crate) fn set_node(&self, running: Arc<T>, cluster: String) {
        *self.broken.lock() = None;
        *self.node.lock() = Some((running, cluster));
    }

    pub(crate) fn clear_node(&self) {
        *self.node.lock() = None;
    }

    pub(crate) fn set_witness(&self, witness: Arc<WitnessNode>) {
        *self.witness.lock() = Some(witness);
    }

    /// Stops the witness node, if this is one, and returns its cluster. Blocks.
    pub(crate) fn stop_witness(&self, runtime: &tokio::runtime::Runtime) -> Option<Uuid> {
        let mut slot = self.witness.lock();
        let witness = slot.take()?;
        runtime.block_on(witness.shutdown());
        Some(witness.identity.cluster_id)
    }

    /// Gives a caller one part of whichever node runs at the time.
    pub(crate) fn part<P: 'static>(self: &Arc<Self>, pick: fn(&T) -> P) -> Current<P> {
        let role = self.clone();
        Arc::new(move || role.node().map(|running| pick(&running)))
    }

    pub(crate) fn broken(&self) -> Option<String> {
        self.broken.lock().clone()
    }

    pub(crate) fn note_broken(&self, error: &anyhow::Error) {
        let text = format!("this node does not take part in its cluster: {error:#}");
        tracing::error!("{text}");
        self.event("cluster-not-started", text.clone());
        // No csvd would stop the resources and csvfs of an earlier one when this node is declared down.
        stop_previous_hosts(&self.config.run_dir);
        stop_leftovers(&self.config.run_dir);
        *self.broken.lock() = Some(text);
    }

    pub(crate) fn event(&self, kind: &str, message: String) {
        self.events.add("", kind, message);
    }

    /// Unlike [`HostRole::node`], it does not wait for a witness that is stopping.
    pub(crate) fn has_node(&self) -> bool {
        self.node.lock().is_some()
    }

    /// The error explains why this host is not a running node.
    pub(crate) fn node(&self) -> Result<Arc<T>> {
        if let Some((running, _)) = &*self.node.lock() {
            return Ok(running.clone());
        }
        if let Some(not_started) = self.broken() {
            bail!(csv_node_tools::node::NotStarted { not_started });
        }
        if let Some(witness) = &*self.witness.lock() {
            return Err(node::only_a_witness(witness));
        }
        if self.as_witness {
            bail!(
                "{} is not a witness yet: run `csvctl quorum set --node` on a cluster node, then pass the \
                 token to `csvctl cluster join` here",
                self.config.node
            );
        }
        bail!(
            "{} is in no cluster: create one with `csvctl cluster create NAME`, or join one with `csvctl cluster join TOKEN`",
            self.config.node
        )
    }

    pub(crate) fn not_in_cluster(&self) -> Result<()> {
        if let Some((_, cluster)) = &*self.node.lock() {
            bail!(
                "{} is in cluster {} already; run `csvctl cluster leave` to remove it",
                self.config.node,
                cluster
            );
        }
        if let Some(broken) = self.broken() {
            bail!("{broken}");
        }
        if let Some(witness) = &*self.witness.lock() {
            bail!(
                "this host is already the witness node of cluster {}; run `csvctl cluster leave` to remove it",
                witness.identity.cluster_name
            );
        }
        Ok(())
    }

    /// `others_have` names the cluster if it continues without this host. Its database is then deleted here.
    pub(crate) fn forget_cluster(&self, others_have: Option<Uuid>) -> Result<()> {
        let aside = identity::set_aside(&self.config.state_dir, unix_ms())?;
        let aside = aside
            .filter(|_| others_have.is_none())
            .map_or_else(String::new, |aside| format!("; the old database is {}", aside.display()));
        self.event("cluster-left", format!("this node is no longer in a cluster{aside}"));
        csv_net::remove_secrets(&self.config.secrets_dir);
        others_have.map_or(Ok(()), |cluster| identity::wipe(&self.config.state_dir, cluster))
    }
}
