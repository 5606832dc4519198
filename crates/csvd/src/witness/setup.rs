//! Creates a disk witness, and changes the witness in the database.
//!
//! A new witness has the previous one's voter number and an empty database, so one voter could vote twice. The leader therefore accepts it
//! only when the previous one is no member, and the database refuses a direct change from one witness to another.

use super::driver::find;
use super::lun::{Region, key_of, voter};
use crate::node::{Failed, LocalNode, Proposer, unix_ms};
use anyhow::{Context, Result, bail};
use csv_cluster::db::{Command, NodeState, Witness};
use csv_lun::reservation::Reservations;
use csv_lun::witness as records;
use csv_net::Peers;
use csv_ondisk::WitnessHeader;
use csv_raft::storage::blocks;
use csv_requests::check::NodeRequest;
use csv_tasks::volumes::lun_use::LunUse;
use csv_types::NodeId;
use csv_types::config::LocalConfig;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;
use uuid::Uuid;

const LIMIT: Duration = Duration::from_secs(30);
const QUERY_LIMIT: Duration = Duration::from_secs(10);

pub(crate) struct WitnessSetup {
    pub(crate) node: LocalNode,
    pub(crate) proposer: Proposer,
    pub(crate) peers: Peers,
}

impl WitnessSetup {
    /// Formats a device of this node, and makes it the witness. Returns a warning for each node that cannot see it.
    pub(crate) async fn make_disk_witness(
        &self,
        device: PathBuf,
        name: String,
        force: bool,
    ) -> Result<Vec<String>> {
        self.no_witness_yet()?;
        let header = WitnessHeader {
            witness_id: Uuid::new_v4(),
            cluster_id: self.node.identity.cluster_id,
            name: name.clone(),
            created_unix_s: unix_ms() / 1000,
        };
        let (made, key) = (header.clone(), key_of(self.node.identity.cluster_id, self.node.me()));
        if !self.proposer.catch_up().await {
            bail!(
                "cannot tell whether the cluster uses {}, because no quorum has answered; nothing was changed. Check \
                 `csvctl cluster status`, and repeat the command",
                device.display()
            );
        }
        let (db, config, at) = (self.node.db.clone(), self.node.config.clone(), device.clone());
        let create = move || {
            let db = db.read().clone();
            if let Some(used) = LunUse::of(&config, &db, &at) {
                bail!(used.refusal(&at));
            }
            format(&at, &made, key, force)
        };
        tokio::task::spawn_blocking(create).await.context("creating the witness was interrupted")??;
        let warnings = self.who_cannot_see(&name, header.witness_id, &device).await;
        let witness = Witness::Disk { name, lun_id: header.witness_id, device: device.display().to_string() };
        self.set_witness(witness).await?;
        Ok(warnings)
    }

    pub(crate) fn no_witness_yet(&self) -> Result<()> {
        let witness = self.node.db.read().quorum.witness.clone();
        if witness != Witness::None {
            bail!(
                "the cluster already has the {witness}; remove it first with `csvctl quorum set --no-witness`"
            );
        }
        Ok(())
    }

    pub(crate) async fn set_witness(&self, witness: Witness) -> Result<(), Failed> {
        let mut config = self.node.db.read().quorum.clone();
        config.witness = witness;
        self.proposer.propose(Command::QuorumSet { config }, LIMIT).await.map(drop)
    }

    async fn who_cannot_see(&self, name: &str, id: Uuid, device: &Path) -> Vec<String> {
        let others: Vec<(NodeId, String, NodeState)> = {
            let db = self.node.db.read();
            let nodes = db.nodes.values().filter(|node| node.id != self.node.me());
            nodes.map(|node| (node.id, node.name.clone(), node.state)).collect()
        };
        let mut warnings: Vec<String> = sees_witness(&self.node.config, name, id, device)
            .map(|why| format!("{}: {why}", self.node.identity.name))
            .into_iter()
            .collect();
        let request = NodeRequest::SeesWitness { name: name.to_owned(), id, device: device.to_owned() };
        let json = serde_json::to_vec(&request).unwrap_or_default();
        for (node, called, state) in others {
            if !matches!(state, NodeState::Up | NodeState::Isolated) {
                warnings.push(format!("{called} is not up and was not queried"));
                continue;
            }
            match self.peers.admin(node, json.clone().into(), QUERY_LIMIT).await {
                Ok(answer) => match serde_json::from_slice::<Option<String>>(&answer) {
                    Ok(None) => {}
                    Ok(Some(why)) => warnings.push(format!("{called}: {why}")),
                    Err(error) => warnings.push(format!("cannot parse the reply from {called}: {error}")),
                },
                Err(error) => warnings.push(format!("cannot query {called}: {error}")),
            }
        }
        warnings
    }
}

/// Why this node cannot find the disk witness, if so.
pub(crate) fn sees_witness(config: &LocalConfig, name: &str, id: Uuid, device: &Path) -> Option<String> {
    find(config, name, id, device).err().map(|error| format!("{error:#}"))
}

/// Writes the header last.
fn format(device: &Path, header: &WitnessHeader, key: u64, force: bool) -> Result<()> {
    // The reservation check changes keys, and with `force` it preempts the holder.
    records::refuse_in_use(device)?;
    check_reservations(device, key, force)?;
    let lun = Arc::new(records::prepare(device, force)?);
    let mut region = Region { lun: lun.clone(), revoked: None, failed: Arc::default() };
    blocks::format(&mut region, voter(header.cluster_id))?;
    Ok(records::finish(&lun, header)?)
}

fn check_reservations(device: &Path, key: u64, force: bool) -> Result<()> {
    let reservations = Reservations::open(device)?;
    let kind = reservations.exclusive_type();
    let held = reservations.read_reservation().with_context(|| {
        format!("{} cannot be a disk witness: it does not report its reservations", device.display())
    })?;
    if let Some(holder) = held
        && !force
    {
        bail!(
            "{} is reserved (key {:#x}, {}); nothing was changed. If the reservation holder no longer exists, add --force",
            device.display(),
            holder.key,
            holder.kind
        );
    }
    reservations.register_ignore(key)?;
    let tried = match held {
        Some(holder) if holder.key != key => reservations.preempt(key, holder.key, kind, true).map(drop),
        Some(_) => Ok(()),
        None => reservations.reserve(key, kind),
    };
    let seen = tried.and_then(|()| reservations.read_reservation());
    let given_back = reservations.unregister(key);
    if seen?.is_none_or(|holder| holder.key != key) {
        bail!("{} cannot be a disk witness: it does not retain a reservation", device.display());
    }
    Ok(given_back?)
}
