//! What csvd tells csv-web and csv-pam: one line of JSON on standard input, where no other user sees the secrets in it.

use crate::model::{Certificate, Mail, Notice, Oidc};
use serde::{Deserialize, Serialize};
use std::path::PathBuf;

/// The header in which csv-web tells csvd the address of its client.
pub const CLIENT_HEADER: &str = "x-forwarded-for";

/// What a csv-web is started for.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub enum Job {
    /// It serves until its standard input ends.
    Serve(Box<Serve>),
    Mail {
        mail: Mail,
        notice: Notice,
    },
    Webhook {
        url: String,
        notice: Notice,
    },
    /// It prints a [`Refreshed`], or fails if the provider gives no verdict.
    Refresh {
        provider: Oidc,
        refresh_token: String,
    },
}

/// What a provider of OpenID Connect reports about a sign-in now.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub enum Refreshed {
    Valid {
        /// Replaces the one that was used.
        refresh_token: Option<String>,
        /// `None` if the provider has sent no ID token.
        groups: Option<Vec<String>>,
    },
    Refused,
}

#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct Serve {
    pub port: u16,
    /// Where csvd answers this process.
    pub socket: PathBuf,
    pub certificate: Certificate,
    pub oidc: Option<Oidc>,
}

/// What csv-pam is asked.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct PasswordCheck {
    pub user: String,
    /// Without it, only the account is checked, for a session that has begun.
    pub password: Option<String>,
    /// The client's address, for PAM's rules and its log.
    pub from: String,
    /// The groups that have a role. The password of a user who is in none of them is not looked at.
    pub groups: Vec<String>,
}

/// The account as which csv-web runs: its own, or `nobody` where no package has made that.
///
/// # Errors
/// The node has neither account, and csv-web must not stay root.
pub fn account() -> anyhow::Result<nix::unistd::User> {
    let found = ["csv-web", "nobody"].into_iter().find_map(|name| nix::unistd::User::from_name(name).ok()?);
    found.ok_or_else(|| {
        anyhow::anyhow!("user csv-web does not exist; create it with `useradd --system csv-web`")
    })
}
