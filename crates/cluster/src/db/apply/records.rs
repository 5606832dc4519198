//! Records that the engine only keeps: properties, checkpoints, tokens, secrets, events.

use super::super::PROPERTIES_MAX;
use super::super::command::{Answer, Command, EVENTS_PER_COMMAND_MAX, Ownership};
use super::super::events::{EventKind, NewEvent};
use super::super::refused::Refused;
use super::super::{
    CHECKPOINT_BYTES_MAX, ClusterDb, Group, GroupPolicy, PROPERTY_BYTES_MAX, RECORDS_BYTES_MAX, RECORDS_MAX,
    SNAPSHOT_BYTES_MAX, Secrets, TOKENS_MAX, Token,
};
use super::resources::resource_bytes;
use super::{At, NAME_BYTES_MAX, PROPERTY_NAME_BYTES_MAX, check_long_name, done, is_sha256, unchanged};
use std::collections::BTreeMap;

/// Properties that the engine itself sets are shorter, and are never refused.
const OWN_PROPERTY_BYTES_MAX: usize = 1024;

impl ClusterDb {
    /// The properties whose keys begin with `prefix`.
    pub fn properties_with<'a>(&'a self, prefix: &'a str) -> impl Iterator<Item = (&'a String, &'a String)> {
        self.properties.range(prefix.to_owned()..).take_while(move |(key, _)| key.starts_with(prefix))
    }

    /// False if no further property can be added.
    #[must_use]
    pub fn has_room_for_property(&self) -> bool {
        self.properties.len() < if self.rules().has_large_records { PROPERTIES_MAX } else { RECORDS_MAX }
    }

    pub(super) fn property(&mut self, key: &str, value: Option<&str>) -> Answer {
        check_long_name("property", key, PROPERTY_NAME_BYTES_MAX)?;
        let Some(value) = value else {
            return if self.properties.remove(key).is_some() { done() } else { unchanged() };
        };
        check_bytes("a property", value.len(), PROPERTY_BYTES_MAX)?;
        if !self.has_room_for_property() && !self.properties.contains_key(key) {
            return Err(Refused::TooMany { what: "properties".into(), max: self.properties.len() as u64 });
        }
        self.room_for(self.properties.get(key).map_or(0, String::len), value.len(), key)?;
        self.properties.insert(key.into(), value.into());
        done()
    }

    pub(super) fn checkpoint_delete(&mut self, name: &str) -> Answer {
        if self.checkpoints.remove(name).is_some() { done() } else { unchanged() }
    }

    pub(super) fn secrets_set(&mut self, at: At, secrets: &Secrets) -> Answer {
        if self.secrets == *secrets {
            return unchanged();
        }
        self.secrets = secrets.clone();
        self.secrets_are_out = false;
        let name = self.name.clone();
        self.emit(at, EventKind::SecretsChanged, None, &name, "the cluster's secrets were replaced".into());
        done()
    }

    pub(super) fn event_add(&mut self, events: &[NewEvent]) -> Answer {
        if events.len() > EVENTS_PER_COMMAND_MAX {
            let (what, max) = ("events at a time".into(), EVENTS_PER_COMMAND_MAX as u64);
            return Err(Refused::TooMany { what, max });
        }
        let drops_floods = self.rules().drops_floods;
        events.iter().for_each(|event| self.events.push(event.clone(), drops_floods));
        done()
    }

    pub(super) fn checkpoint_put(&mut self, name: &str, value: &[u8], owner: Option<&Ownership>) -> Answer {
        if let Some(of) = owner {
            self.need_group_owner(&of.group, of.generation, of.node)?;
        }
        // It has the name of a resource or group in it.
        let bytes_max = if self.rules().has_large_records { PROPERTY_NAME_BYTES_MAX } else { NAME_BYTES_MAX };
        check_long_name("checkpoint", name, bytes_max)?;
        check_bytes("a checkpoint", value.len(), CHECKPOINT_BYTES_MAX)?;
        room(&self.checkpoints, name, "checkpoints")?;
        self.room_for(self.checkpoints.get(name).map_or(0, |old| old.len() * 2), value.len() * 2, name)?;
        self.checkpoints.insert(name.into(), value.into());
        done()
    }

    pub(super) fn token_add(&mut self, at: At, sha256: &str, expires_unix_ms: u64, uses: u32) -> Answer {
        if !is_sha256(sha256) {
            return Err(Refused::Invalid("a token's SHA-256 must be 64 lower-case hex digits".into()));
        }
        if uses == 0 || expires_unix_ms <= at {
            return Err(Refused::Invalid(
                "a token must be valid for at least one node and a nonzero time".into(),
            ));
        }
        let good = |token: &Token| token.uses_left > 0 && token.expires_unix_ms > at;
        let others = self.tokens.iter().filter(|(key, token)| *key != sha256 && good(token)).count();
        if others >= TOKENS_MAX {
            return Err(Refused::TooMany { what: "join tokens".into(), max: TOKENS_MAX as u64 });
        }
        // Useless ones stay until then, so that their user is told why they are.
        self.tokens.retain(|_, token| good(token));
        self.tokens.insert(sha256.into(), Token { expires_unix_ms, uses_left: uses });
        let name = self.name.clone();
        self.emit(
            at,
            EventKind::TokenAdded,
            None,
            &name,
            format!("a join token for {uses} nodes was created"),
        );
        done()
    }

    pub(super) fn token_revoke(&mut self, at: At, sha256: &str) -> Answer {
        if self.tokens.remove(sha256).is_none() {
            return unchanged();
        }
        let name = self.name.clone();
        self.emit(at, EventKind::TokenRevoked, None, &name, "a join token was revoked".into());
        done()
    }
}

impl ClusterDb {
    /// May there be a group of that name with that policy?
    pub(super) fn room_for_group(&self, name: &str, policy: &GroupPolicy) -> Result<(), Refused> {
        room(&self.groups, name, "groups")?;
        self.room_for(self.groups.get(name).map_or(0, group_bytes), name.len() + policy_bytes(policy), name)
    }

    /// Bytes of all groups, resources, properties and checkpoints.
    fn records_bytes(&self) -> usize {
        let hex = |value: &Vec<u8>| value.len() * 2;
        self.groups.values().map(group_bytes).sum::<usize>()
            + self.resources.values().map(resource_bytes).sum::<usize>()
            + map_bytes(&self.properties)
            + self.operations.bytes()
            + self.checkpoints.iter().map(|(name, value)| name.len() + hex(value)).sum::<usize>()
    }

    /// Would the database with this command be larger than a disk witness has room for? To be asked before the command is
    /// proposed: the size of a snapshot depends on the software, so it must not decide what is applied.
    ///
    /// # Errors
    /// `TooMany`, for a command that keeps something that only users need.
    pub fn check_snapshot_room(&self, command: &Command) -> Result<(), Refused> {
        if let Command::Batch(batch) = command {
            return batch.commands.iter().try_for_each(|part| self.check_snapshot_room(part));
        }
        let keeps = matches!(
            command,
            Command::CheckpointPut { .. }
                | Command::GroupAdd { .. }
                | Command::GroupPolicy { .. }
                | Command::ResourceAdd { .. }
                | Command::ResourceSet { .. }
        );
        let keeps = keeps
            || matches!(command, Command::Property { value: Some(value), .. } if value.len() > OWN_PROPERTY_BYTES_MAX);
        // Of text a byte takes up to six in JSON.
        if !keeps || self.records_bytes() * 6 <= SNAPSHOT_BYTES_MAX / 2 {
            return Ok(());
        }
        let bytes = self.encode_snapshot().len() + serde_json::to_vec(command).map_or(0, |bytes| bytes.len());
        if bytes <= SNAPSHOT_BYTES_MAX {
            return Ok(());
        }
        let what = "bytes of groups, resources, properties, checkpoints and events together".into();
        Err(Refused::TooMany { what, max: SNAPSHOT_BYTES_MAX as u64 })
    }

    /// May a record of that name have so many bytes, where it had `old`?
    pub(super) fn room_for(&self, old: usize, new: usize, name: &str) -> Result<(), Refused> {
        let records = self.records_bytes();
        // One that shrinks is always taken.
        if new <= old || records - old + new + name.len() <= RECORDS_BYTES_MAX {
            return Ok(());
        }
        let what = "bytes of groups, resources, properties and checkpoints together".into();
        Err(Refused::TooMany { what, max: RECORDS_BYTES_MAX as u64 })
    }
}

fn group_bytes(group: &Group) -> usize {
    group.name.len() + policy_bytes(&group.policy)
}

fn policy_bytes(policy: &GroupPolicy) -> usize {
    let after: usize = policy.start_after.iter().map(String::len).sum();
    let classes: usize = policy.anti_affinity.iter().map(|class| class.class.len()).sum();
    policy.preferred.len() * 4 + after + classes
}

pub(super) fn map_bytes(map: &BTreeMap<String, String>) -> usize {
    map.iter().map(|(key, value)| key.len() + value.len()).sum()
}

pub(super) fn check_bytes(what: &str, bytes: usize, max: usize) -> Result<(), Refused> {
    if bytes <= max {
        return Ok(());
    }
    Err(Refused::Invalid(format!("{what} is limited to {max} bytes, but this one has {bytes}")))
}

/// Is there room for one more, or is it there already?
pub(super) fn room<T>(map: &BTreeMap<String, T>, key: &str, what: &str) -> Result<(), Refused> {
    if map.len() < RECORDS_MAX || map.contains_key(key) {
        return Ok(());
    }
    Err(Refused::TooMany { what: what.into(), max: RECORDS_MAX as u64 })
}
