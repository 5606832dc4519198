//! Who may do what, and how csv-web lets people in.

use super::typed::{self, Quantity};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use utoipa::ToSchema;

/// Operators can also start, stop, move and drain, and use guest screens. Administrators are equivalent to root on all nodes.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "kebab-case")]
pub enum Role {
    Read,
    Operate,
    Administer,
}

/// The authenticated user and the role that determines the user's permissions.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct Session {
    pub user: String,
    pub role: Role,
    pub expires_unix_ms: Option<u64>,
}

/// Credentials for signing in.
#[derive(Clone, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "kebab-case", deny_unknown_fields)]
pub enum SignIn {
    /// An account on the node, checked by PAM.
    Password { user: String, password: String },
    /// An identity that csv-web received from the OpenID Connect provider. Not accepted from any other source.
    Provider {
        user: String,
        groups: Vec<String>,
        /// With it, the provider is queried again during the session.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        refresh_token: Option<String>,
        /// When the ID token expires, and with it a session that has no refresh token.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        expires_unix_ms: Option<u64>,
    },
}

impl std::fmt::Debug for SignIn {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("SignIn(..)")
    }
}

/// The secret to send as `Authorization: Bearer`. Returned only once.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct Credential {
    #[serde(deserialize_with = "typed::trimmed")]
    pub token: String,
}

/// An API token for an application.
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
    #[serde(deserialize_with = "typed::keyword")]
    pub role: Role,
    /// At least one day.
    #[serde(deserialize_with = "typed::days")]
    #[schema(value_type = Quantity)]
    pub valid_days: u16,
}

/// How every node serves the API and the console on the network.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct Web {
    pub enabled: bool,
    pub port: u16,
    /// The role for the members of each group: a group on the node, or a group at the provider if prefixed with `oidc:`.
    pub roles: BTreeMap<String, Role>,
    /// Session lifetime, counted from sign-in.
    pub session_s: u32,
    /// The certificate chain that is served.
    pub certificate_pem: String,
    pub certificate_sha256: String,
    pub certificate_ends_unix_ms: u64,
    pub oidc_issuer: Option<String>,
    /// The names that were requested for the cluster's own certificate. Null if another one is served.
    #[serde(default)]
    pub names: Option<Vec<String>>,
    /// For `If-Match`.
    #[serde(default)]
    pub revision: u64,
}

#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct WebSpec {
    #[serde(default, deserialize_with = "typed::switch")]
    pub enabled: Option<bool>,
    #[schema(minimum = 1)]
    pub port: Option<u16>,
    /// A floating address with its prefix length, which the group `console` keeps on a healthy node.
    pub address: Option<String>,
    /// Replaces all assignments.
    #[serde(default, deserialize_with = "typed::keyword")]
    pub roles: Option<BTreeMap<String, Role>>,
    /// Changes the assignments of these groups only. Null removes one.
    #[serde(default, deserialize_with = "typed::keyword", skip_serializing_if = "BTreeMap::is_empty")]
    #[schema(value_type = BTreeMap<String, RoleEdit>)]
    pub role_edits: BTreeMap<String, Option<Role>>,
    /// Session lifetime, from 1 second to 7 days.
    #[serde(default, deserialize_with = "typed::seconds")]
    #[schema(value_type = Option<Quantity>)]
    pub session_s: Option<u32>,
    /// Use a cluster-generated certificate for these names in addition to those of the nodes. It is regenerated when they
    /// change, and in its last 30 days.
    pub names: Option<Vec<String>>,
    /// Replace the certificate with a cluster-generated one that has a new key.
    #[serde(default, deserialize_with = "typed::switch", skip_serializing_if = "std::ops::Not::not")]
    pub new_key: bool,
    pub certificate: Option<Certificate>,
    /// An empty issuer disables OpenID Connect.
    pub oidc: Option<Oidc>,
}

/// A role, or null to remove it.
#[derive(Debug, Serialize, ToSchema)]
pub struct RoleEdit(pub Option<Role>);

#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct Certificate {
    #[serde(deserialize_with = "typed::pem")]
    pub chain_pem: String,
    #[serde(deserialize_with = "typed::pem")]
    pub key_pem: String,
}

/// An OpenID Connect provider. Register `https://HOST:PORT/auth/callback` there as this client's redirect URI.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct Oidc {
    #[serde(deserialize_with = "typed::trimmed")]
    pub issuer: String,
    #[serde(deserialize_with = "typed::trimmed")]
    pub client_id: String,
    #[serde(deserialize_with = "typed::trimmed")]
    pub client_secret: String,
    /// Defaults to `openid profile`, plus `groups` where the provider supports it.
    pub scope: Option<String>,
    /// The ID token claim that lists the user's groups. Defaults to `groups`.
    pub groups_claim: Option<String>,
    /// The CA of the provider's certificate, if the node does not already trust it.
    #[serde(default, deserialize_with = "typed::pem")]
    pub ca_pem: Option<String>,
}
