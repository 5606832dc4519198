//! Sends a snapshot as a stream, and builds its files from one. [`csv_ondisk::stream`] has the format.

mod digest;
mod link;
mod pending;
#[cfg(test)]
mod random_streams;
mod receive;
mod send;
mod source;
#[cfg(test)]
mod tests;

pub use digest::{Digests, digests};
pub use link::{Comparison, Link, LinkJob, Status};
pub(crate) use receive::DIRECTORY as INBOX_DIR;
pub use receive::{Inbox, Receiver, Staged};
pub use send::Outgoing;
pub use source::{Transfer, id_of, newest_base};

use csv_ondisk::stream::Position;
use std::fmt;
use std::str::FromStr;
use uuid::Uuid;

/// The JSON in the first frame of a stream.
#[derive(Debug, serde::Serialize, serde::Deserialize)]
struct Description {
    #[serde(flatten)]
    origin: csv_api_client::model::SnapshotOrigin,
    /// See [`Outgoing::fingerprint`]. Earlier releases send none.
    #[serde(default)]
    fingerprint: String,
    #[serde(default, skip_serializing_if = "Sources::is_empty")]
    sources: Sources,
}

/// For files that the base of a stream lacks, the paths of those files there that they are built from.
pub type Sources = std::collections::BTreeMap<String, String>;

/// Where an interrupted transfer can continue.
#[derive(Debug, Clone, Copy, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
#[serde(into = "String", try_from = "String")]
pub struct Token {
    pub snapshot: Uuid,
    pub base: Option<Uuid>,
    pub position: Position,
}

impl fmt::Display for Token {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Position { entry, offset } = self.position;
        write!(f, "{}.{}.{entry}.{offset}", self.snapshot.simple(), self.base.unwrap_or_default().simple())
    }
}

impl From<Token> for String {
    fn from(token: Token) -> String {
        token.to_string()
    }
}

impl TryFrom<String> for Token {
    type Error = String;

    fn try_from(text: String) -> Result<Token, String> {
        text.parse()
    }
}

impl FromStr for Token {
    type Err = String;

    fn from_str(text: &str) -> Result<Token, String> {
        let parse = || {
            let [snapshot, base, entry, offset] =
                csv_types::input::trim(text).split('.').collect::<Vec<_>>()[..]
            else {
                return None;
            };
            let position = Position { entry: entry.parse().ok()?, offset: offset.parse().ok()? };
            Some(Token {
                snapshot: snapshot.parse().ok()?,
                base: Some(base.parse().ok()?).filter(|id: &Uuid| !id.is_nil()),
                position,
            })
        };
        parse().ok_or_else(|| {
            "this is not a resume token; `csvctl snapshot receive --status` lists them".to_owned()
        })
    }
}

/// A volume of this cluster, or of one that SSH reaches.
#[derive(Debug, Clone, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
pub struct Destination {
    /// As `ssh` takes it: a host, with an optional user.
    pub host: Option<String>,
    pub volume: String,
}

impl FromStr for Destination {
    type Err = String;

    fn from_str(text: &str) -> Result<Destination, String> {
        let (host, volume) =
            text.rsplit_once(':').map_or((None, text), |(host, volume)| (Some(host), volume));
        let host = host.map(|host| host.replace(['[', ']'], ""));
        let is_host = |host: &String| {
            host.starts_with(|c: char| c.is_ascii_alphanumeric())
                && host.chars().all(|c| c.is_ascii_alphanumeric() || "-_.@:".contains(c))
        };
        if !host.iter().all(is_host)
            || csv_types::input::check_name(volume, csv_types::input::NAME_BYTES_MAX).is_err()
        {
            return Err(format!(
                "{text:?} is not a destination; write VOLUME, HOST:VOLUME or USER@HOST:VOLUME"
            ));
        }
        Ok(Destination { host, volume: volume.to_owned() })
    }
}
