//! What csvd reports about groups and resources besides the database.

use serde::{Deserialize, Serialize};

/// How far a move has come.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct MoveProgress {
    /// Resource that moves now.
    pub resource: String,
    /// What is being done, in words.
    pub text: String,
    /// Of the guest's memory, 0 to 100; `None` while that cannot be said.
    pub percent: Option<u8>,
}

/// What is done with a connection to a guest, on the node that has it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum LineStep {
    Open {
        id: uuid::Uuid,
        machine: String,
        kind: csv_api_client::model::LineKind,
    },
    /// It is answered with what the guest sends within some seconds, in Base64.
    Read {
        id: uuid::Uuid,
    },
    Write {
        id: uuid::Uuid,
        base64: String,
    },
    Close {
        id: uuid::Uuid,
    },
}

impl LineStep {
    /// The answer to `Close` for a line that is not open.
    pub const NOT_OPEN: &str = "not open";
}
