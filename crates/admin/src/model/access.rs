//! Who may do what, and how csv-web lets people in.

use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use utoipa::ToSchema;

/// Who operates may also start, stop, move and drain, and use the screens of guests. Who administers is as good as root on all nodes.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "kebab-case")]
pub enum Role {
    Read,
    Operate,
    Administer,
}

/// The API tells a client whom it takes him for, so that he knows what he may do.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct Session {
    pub user: String,
    pub role: Role,
    pub expires_unix_ms: Option<u64>,
}

/// How somebody proves who he is.
#[derive(Clone, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "kebab-case", deny_unknown_fields)]
pub enum SignIn {
    /// An account of the node, checked by PAM.
    Password { user: String, password: String },
    /// csv-web has it from the provider of OpenID Connect, and takes it from nobody else.
    Provider { user: String, groups: Vec<String> },
}

impl std::fmt::Debug for SignIn {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("SignIn(..)")
    }
}

/// What is sent as `Authorization: Bearer`. It is told this once.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct Credential {
    pub token: String,
}

/// A token for a program.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct Token {
    pub name: String,
    pub role: Role,
    pub expires_unix_ms: u64,
}

#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct NewToken {
    #[schema(pattern = "^[A-Za-z0-9_-]{1,40}$")]
    pub name: String,
    pub role: Role,
    #[schema(minimum = 1)]
    pub valid_days: u16,
}

/// How every node serves API and console to the network.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct Web {
    pub enabled: bool,
    pub port: u16,
    /// The role of the members of each group, of the node; or, with `oidc:` in front of its name, of the provider.
    pub roles: BTreeMap<String, Role>,
    /// A session ends so long after its sign-in.
    pub session_s: u32,
    /// The chain that is served.
    pub certificate_pem: String,
    pub certificate_sha256: String,
    pub certificate_ends_unix_ms: u64,
    pub oidc_issuer: Option<String>,
}

#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct WebSpec {
    pub enabled: Option<bool>,
    #[schema(minimum = 1)]
    pub port: Option<u16>,
    /// An address with its prefix length, which the group `console` keeps on a node that works.
    pub address: Option<String>,
    pub roles: Option<BTreeMap<String, Role>>,
    #[schema(minimum = 1, maximum = 604800)]
    pub session_s: Option<u32>,
    /// Has the cluster use a certificate of its own, for these names besides those of its nodes. It is made anew when they
    /// change, and in its last 30 days.
    pub names: Option<Vec<String>>,
    pub certificate: Option<Certificate>,
    /// An empty issuer turns it off.
    pub oidc: Option<Oidc>,
}

#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct Certificate {
    pub chain_pem: String,
    pub key_pem: String,
}

/// A provider of OpenID Connect, which has to know `https://HOST:PORT/auth/callback` of this client.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct Oidc {
    pub issuer: String,
    pub client_id: String,
    pub client_secret: String,
    /// `openid profile groups` when absent.
    pub scope: Option<String>,
    /// The claim of the ID token that lists the user's groups; `groups` when absent.
    pub groups_claim: Option<String>,
    /// The authority of the provider's certificate, where the node does not trust it.
    pub ca_pem: Option<String>,
}
