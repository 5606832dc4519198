//! Applying a command. Every handler checks everything first and changes something only then, so that a refusal leaves
//! the database as it was.

mod admin;
mod directories;
mod groups;
mod identity;
mod members;
mod nodes;
mod operations;
pub(super) mod placement;
mod records;
mod resources;
pub(super) mod restore;
mod stops;
pub(super) mod volumes;

use super::ClusterDb;
use super::command::{Answer, Applied, Command, Envelope};
use super::events::{EventKind, NewEvent};
use super::node::Node;
use super::refused::Refused;
use super::volume::Volume;
use csv_types::input::{self, NAME_BYTES_MAX};
use csv_types::{Epoch, NodeId};

/// The time of the command that is being applied (Unix ms).
type At = u64;

/// Bytes of a property's name, which may have that of a volume in it.
const PROPERTY_NAME_BYTES_MAX: usize = NAME_BYTES_MAX + 32;

impl ClusterDb {
    /// Applies a command.
    ///
    /// # Errors
    /// Refused; nothing changed. The text is for the administrator.
    pub fn apply(&mut self, envelope: &Envelope) -> Answer {
        let Envelope { at_unix_ms: at, by, command } = envelope;
        if !matches!(command, Command::Init(_)) {
            if !self.initialised() {
                return Err(Refused::NoCluster);
            }
            self.check_level(command)?;
        }
        self.apply_for(None, (*at, *by), command)
    }

    /// May the command be given yet? To be asked before it is put into the log: a node whose software does
    /// not know it stops there.
    ///
    /// # Errors
    /// Not all nodes have software that knows it, or nobody has raised the level.
    pub fn check_level(&self, command: &Command) -> Result<(), Refused> {
        let level = self.feature_level;
        self.rules()
            .lacks(command)
            .filter(|_| self.initialised())
            .map_or(Ok(()), |needed| Err(Refused::FeatureLevel { needed, level }))
    }

    /// Each command has its handler here, so that one without does not compile.
    #[expect(clippy::too_many_lines, reason = "a line for each command")]
    fn carry_out(&mut self, at: At, by: NodeId, command: &Command) -> Answer {
        match command {
            Command::Init(init) => self.init(at, init),
            Command::NodeAdd { node, token_sha256, expect_id } => {
                self.node_add(at, node, token_sha256, *expect_id)
            }
            Command::NodeReplace { old, node, token_sha256, expect_id } => {
                self.node_replace(at, *old, node, (token_sha256, *expect_id))
            }
            Command::NodeUp { node, incarnation } => self.node_up((at, by), *node, *incarnation),
            Command::NodeIsolated { node, incarnation, reason } => {
                self.node_isolated(at, *node, *incarnation, reason)
            }
            Command::NodeDown { node, incarnation, reason, planned } => {
                self.node_down((at, by), *node, *incarnation, reason, *planned)
            }
            Command::NodeLeave { node, incarnation } => self.node_leave(at, *node, *incarnation),
            Command::NodeIdle { node, incarnation } => self.node_idle(at, *node, *incarnation),
            Command::NodesDismiss { nodes } => self.nodes_dismiss(at, nodes),
            Command::ClusterShutdown { reason } => self.cluster_shutdown(at, reason),
            Command::NodeEvict { node } => self.node_evict((at, by), *node),
            Command::ForceStart { node } => self.force_start((at, by), *node),
            Command::NodePause { node, drain } => self.node_pause(at, *node, *drain),
            Command::NodeDrained { node } => self.node_drained(at, *node),
            Command::NodeResume { node } => self.node_resume(at, *node),
            Command::NodeClearQuarantine { node } => self.node_clear_quarantine(at, *node),
            Command::NodeAddr { node, addr } => self.node_addr(at, *node, *addr),
            Command::NodeVersion { node, feature_level, version } => {
                self.node_version(at, *node, *feature_level, version)
            }
            Command::NodeCertificate { node, cert_sha256 } => self.node_certificate(at, *node, cert_sha256),
            Command::NodeVote { node, vote } => self.node_vote(at, *node, *vote),
            Command::QuorumSet { config } => self.quorum_set(at, config),
            Command::Setting { key, value } => self.setting(at, key, value),
            Command::RaiseFeatureLevel { level } => self.raise_feature_level(at, *level),
            Command::Migrate => crate::migrate::replay_migration(self, at),
            Command::MigrateTo { level } => crate::migrate::apply(self, at, *level),
            Command::VolumeAdd { name, id, fs, preferred, label_epoch } => {
                self.volume_add(at, name, (*id, fs, *label_epoch), preferred)
            }
            Command::VolumeRemove { name } => self.volume_remove(at, name),
            Command::VolumeOffline { name, reason } => self.volume_offline(at, name, reason),
            Command::VolumeBringOnline { name } => self.volume_bring_online(at, name),
            Command::VolumePreferred { name, preferred } => self.volume_preferred(at, name, preferred),
            Command::VolumeDirectory { name, change } => self.volume_directory(at, name, change),
            Command::VolumeAssign { name, from_epoch, to, reason } => {
                self.volume_assign(at, name, *from_epoch, *to, reason)
            }
            Command::VolumeOnline { name, epoch, node, fenced } => {
                self.volume_online(at, name, *epoch, *node, fenced)
            }
            Command::VolumeStartFailed { name, epoch, node, why } => {
                self.volume_start_failed(at, name, *epoch, *node, why)
            }
            Command::VolumeRelease { name, epoch, to, reason } => {
                self.volume_release(at, name, *epoch, *to, reason)
            }
            Command::VolumeReleased { name, epoch, node } => self.volume_released(at, name, *epoch, *node),
            Command::VolumeClosed { name, epoch, node, why, broken } => {
                self.volume_closed(at, name, *epoch, *node, why, *broken)
            }
            Command::VolumeReleaseCancelled { name, epoch, node, reason } => {
                self.volume_release_cancelled(at, name, *epoch, *node, reason)
            }
            Command::VolumeUnowned { name, from_epoch, reason } => {
                self.volume_unowned(at, name, *from_epoch, reason)
            }
            Command::VolumeFail { name, from_epoch, reason } => {
                self.volume_fail(at, name, *from_epoch, reason)
            }
            Command::VolumeFence { name, epoch, node, generation, reason } => {
                self.volume_fence(at, name, *epoch, (*node, *generation), reason)
            }
            Command::VolumeFenced { name, epoch, fenced } => self.volume_fenced(at, name, *epoch, fenced),
            Command::VolumeAdmit { name, node, incarnation, from_generation } => {
                self.volume_admit(at, name, *node, *incarnation, *from_generation)
            }
            Command::VolumeWithdraw { name, node, incarnation, generation } => {
                self.volume_withdraw(at, name, *node, *incarnation, *generation)
            }
            Command::Property { key, value } => self.property(key, value.as_deref()),
            Command::CheckpointPut { name, value, owner } => self.checkpoint_put(name, value, owner.as_ref()),
            Command::CheckpointDelete { name } => self.checkpoint_delete(name),
            Command::TokenAdd { sha256, expires_unix_ms, uses } => {
                self.token_add(at, sha256, *expires_unix_ms, *uses)
            }
            Command::TokenRevoke { sha256 } => self.token_revoke(at, sha256),
            Command::SecretsSet { secrets } => self.secrets_set(at, secrets),
            Command::EventAdd { events } => self.event_add(events),
            Command::GroupAdd { name, policy } => self.group_add(at, name, policy),
            Command::GroupPolicy { name, policy } => self.group_policy(at, name, policy),
            Command::GroupRemove { name } => self.group_remove(at, name),
            Command::GroupOnline { name } => self.group_online(at, name),
            Command::GroupOffline { name, reason } => self.group_offline(at, name, reason),
            Command::GroupMaintenance { name, on } => self.group_maintenance(at, name, *on),
            Command::GroupAssign { name, from_generation, to, reason } => {
                self.group_assign(at, name, *from_generation, *to, reason)
            }
            Command::GroupStatus { name, generation, node, state, resources } => {
                self.group_status(at, (name, *generation, *node), state.as_ref(), resources)
            }
            Command::GroupRelease { name, generation, to, how, reason, cause } => {
                self.group_release(at, (name, *generation), *to, (*how, *cause), reason)
            }
            Command::GroupReleased { name, generation, node } => {
                self.group_released(at, name, *generation, *node)
            }
            Command::GroupMigrated { name, generation, node } => {
                self.group_migrated(at, name, *generation, *node)
            }
            Command::GroupReleaseCancelled { name, generation, node, reason } => {
                self.group_release_cancelled(at, (name, *generation, *node), reason)
            }
            Command::GroupResume { name, generation, incarnation } => {
                self.group_resume(at, name, *generation, *incarnation)
            }
            Command::GroupUnplaced { name, from_generation, reason } => {
                self.group_unplaced(at, name, *from_generation, reason)
            }
            Command::GroupGiveUp { name, generation, reason } => {
                self.group_give_up(at, name, *generation, reason)
            }
            Command::ResourceAdd { resource } => self.resource_add(at, resource),
            Command::ResourceSet { name, change } => self.resource_set(at, name, change),
            Command::ResourceRemove { name } => self.resource_remove(at, name),
            Command::ResourceOnline { name } => self.resource_want(at, name, true),
            Command::ResourceOffline { name } => self.resource_want(at, name, false),
            Command::TypePut { resource_type } => self.type_put(at, resource_type),
            Command::TypeRemove { name } => self.type_remove(at, name),
            Command::VmIdentify { name, id } => self.vm_identify(name, *id),
            Command::VmRename { from, to } => self.vm_rename(at, from, to),
            Command::Operation(change) => self.operation(at, change),
            Command::Batch(batch) => self.batch((at, by), batch),
        }
    }

    /// Writes an event into the log.
    fn emit(&mut self, at: At, kind: EventKind, node: Option<NodeId>, subject: &str, message: String) {
        let event = NewEvent {
            id: kind.id(),
            at_unix_ms: at,
            node,
            subject: subject.into(),
            level: kind.level(),
            message,
        };
        self.events.push(event, self.rules().drops_floods);
    }

    fn need_node(&self, id: NodeId) -> Result<&Node, Refused> {
        self.nodes
            .get(&id)
            .ok_or_else(|| Refused::NotFound { what: "node number".into(), name: id.0.to_string() })
    }

    fn need_volume(&self, name: &str) -> Result<&Volume, Refused> {
        self.volumes.get(name).ok_or_else(|| Refused::NotFound { what: "volume".into(), name: name.into() })
    }

    /// The volume, if it still is at that epoch.
    fn need_epoch(&self, name: &str, epoch: Epoch) -> Result<&Volume, Refused> {
        let volume = self.need_volume(name)?;
        if volume.epoch == epoch {
            Ok(volume)
        } else {
            Err(Refused::StaleEpoch { volume: name.into(), got: epoch.0, current: volume.epoch.0 })
        }
    }

    /// The volume, if it still is at that epoch and that node owns it.
    fn need_owner(&self, name: &str, epoch: Epoch, node: NodeId) -> Result<&Volume, Refused> {
        let volume = self.need_epoch(name, epoch)?;
        if volume.owner == Some(node) {
            return Ok(volume);
        }
        let owner = volume.owner.map_or_else(|| "no node".into(), |owner| self.node_name(owner));
        Err(Refused::NotOwner { volume: name.into(), node: self.node_name(node), owner })
    }

    fn volume_state(volume: &Volume, why: &str) -> Refused {
        Refused::VolumeState { volume: volume.name.clone(), state: volume.state.to_string(), why: why.into() }
    }

    fn node_state(node: &Node, at: At, why: &str) -> Refused {
        let state = node.display_state(at).to_string();
        Refused::NodeState { node: node.name.clone(), state, why: why.into() }
    }
}

/// Names of nodes, volumes, groups, resources become directories, certificate names and arguments.
fn check_name(what: &str, name: &str) -> Result<(), Refused> {
    check_long_name(what, name, NAME_BYTES_MAX)
}

fn check_long_name(what: &str, name: &str, bytes_max: usize) -> Result<(), Refused> {
    input::check_name(name, bytes_max).map_err(|why| Refused::BadName {
        what: what.into(),
        name: name.into(),
        why,
    })
}

/// SHA-256 as lower-case hex.
fn is_sha256(text: &str) -> bool {
    text.len() == 64 && text.bytes().all(|byte| byte.is_ascii_digit() || (b'a'..=b'f').contains(&byte))
}

fn done() -> Answer {
    Ok(Applied::Done)
}

fn unchanged() -> Answer {
    Ok(Applied::Unchanged)
}
