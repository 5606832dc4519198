//! Typed access to the properties that hold JSON. Their names and their encodings are stored formats.
//!
//! [`Key::get`] takes a damaged record for an absent one, which suits lists and alerts. No action may be decided that way, so requests,
//! tasks and schedules first run a [`RecordCheck`], and other code uses [`Key::read`].

use super::{ClusterDb, Command};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use std::borrow::Cow;
use std::collections::BTreeMap;
use std::fmt::Display;
use std::marker::PhantomData;
use std::str::FromStr;

/// The text is not included, because it may hold secrets.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("the record {key} in the cluster database cannot be decoded")]
pub struct Damaged {
    pub key: String,
}

/// The name of one record of type `T`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(transparent, bound = "")]
pub struct Key<T> {
    name: Cow<'static, str>,
    #[serde(skip)]
    value: PhantomData<fn() -> T>,
}

impl<T: Serialize + DeserializeOwned> Key<T> {
    #[must_use]
    pub const fn new(name: &'static str) -> Key<T> {
        Key { name: Cow::Borrowed(name), value: PhantomData }
    }

    #[must_use]
    pub fn name(&self) -> &str {
        &self.name
    }

    #[must_use]
    pub fn kind(&self) -> Kind {
        Kind { pattern: self.name.to_string(), decodes: |text| serde_json::from_str::<T>(text).is_ok() }
    }

    /// # Errors
    /// The record exists, and is not a `T`.
    pub fn read(&self, db: &ClusterDb) -> Result<Option<T>, Damaged> {
        let decoded = db.properties.get(self.name()).map(|text| serde_json::from_str(text));
        decoded.transpose().map_err(|_| Damaged { key: self.name.to_string() })
    }

    #[must_use]
    pub fn get(&self, db: &ClusterDb) -> Option<T> {
        self.read(db).ok()?
    }

    #[must_use]
    pub fn exists(&self, db: &ClusterDb) -> bool {
        db.properties.contains_key(self.name())
    }

    #[must_use]
    pub fn set(&self, value: &T) -> Command {
        Command::Property { key: self.name.to_string(), value: serde_json::to_string(value).ok() }
    }

    #[must_use]
    pub fn remove(&self) -> Command {
        removal(self.name())
    }

    /// The command that sets or removes the record, unless `db` has it so already.
    #[must_use]
    pub fn update(&self, db: &ClusterDb, value: Option<&T>) -> Option<Command> {
        let value = value.and_then(|value| serde_json::to_string(value).ok());
        (db.properties.get(self.name()) != value.as_ref())
            .then(|| Command::Property { key: self.name.to_string(), value })
    }
}

/// The command that removes a record of any type.
#[must_use]
pub fn removal(key: &str) -> Command {
    Command::Property { key: key.to_owned(), value: None }
}

/// Records of type `T`, each named by a common prefix and an ID.
#[derive(Debug)]
pub struct Table<T> {
    prefix: &'static str,
    value: PhantomData<fn() -> T>,
}

impl<T: Serialize + DeserializeOwned> Table<T> {
    #[must_use]
    pub const fn new(prefix: &'static str) -> Table<T> {
        Table { prefix, value: PhantomData }
    }

    #[must_use]
    pub fn key(&self, id: impl Display) -> Key<T> {
        Key { name: format!("{}{id}", self.prefix).into(), value: PhantomData }
    }

    #[must_use]
    pub fn kind(&self) -> Kind {
        self.key('*').kind()
    }

    pub fn ids<'a>(&self, db: &'a ClusterDb) -> impl Iterator<Item = &'a str> + use<'a, T> {
        let prefix = self.prefix;
        db.properties_with(prefix).map(move |(key, _)| &key[prefix.len()..])
    }

    /// The records with their IDs, as [`Key::get`] returns them.
    #[must_use]
    pub fn all<'a>(&self, db: &'a ClusterDb) -> Vec<(&'a str, T)> {
        self.ids(db).filter_map(|id| Some((id, self.key(id).get(db)?))).collect()
    }
}

/// An entry in the list of all records.
#[derive(Debug, Clone)]
pub struct Kind {
    /// Their name, in which one `*` stands for any text.
    pub pattern: String,
    decodes: fn(&str) -> bool,
}

impl Kind {
    /// Records that hold a value as `Display` writes it.
    #[must_use]
    pub fn parsed<T: FromStr>(pattern: impl Into<String>) -> Kind {
        Kind { pattern: pattern.into(), decodes: |text| text.parse::<T>().is_ok() }
    }

    /// Records that hold such values with commas between them.
    #[must_use]
    pub fn list<T: FromStr>(pattern: impl Into<String>) -> Kind {
        let decodes = |text: &str| text.is_empty() || text.split(',').all(|item| item.parse::<T>().is_ok());
        Kind { pattern: pattern.into(), decodes }
    }

    fn has(&self, key: &str) -> bool {
        match self.pattern.split_once('*') {
            Some((start, end)) => key.strip_prefix(start).is_some_and(|rest| rest.ends_with(end)),
            None => key == self.pattern,
        }
    }
}

/// Finds damaged records. One of an unknown kind is left alone, since it may be from a later release.
#[derive(Debug, Default)]
pub struct RecordCheck {
    kinds: Vec<Kind>,
    /// The records that decoded last time. Only changed ones are decoded again.
    intact: BTreeMap<String, String>,
}

impl RecordCheck {
    #[must_use]
    pub fn new(kinds: Vec<Kind>) -> RecordCheck {
        RecordCheck { kinds, intact: BTreeMap::new() }
    }

    pub fn damaged(&mut self, db: &ClusterDb) -> Vec<Damaged> {
        let mut damaged = Vec::new();
        if self.intact == db.properties {
            return damaged;
        }
        self.intact.retain(|key, text| db.properties.get(key) == Some(text));
        for (key, text) in &db.properties {
            if self.intact.contains_key(key) {
                continue;
            }
            if self.kinds.iter().all(|kind| !kind.has(key) || (kind.decodes)(text)) {
                self.intact.insert(key.clone(), text.clone());
            } else {
                damaged.push(Damaged { key: key.clone() });
            }
        }
        damaged
    }
}
