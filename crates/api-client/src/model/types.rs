//! Resource types, and the manifests that describe their pages in the console.

use super::{Role, typed};
use serde::{Deserialize, Serialize};
use serde_json::Value;
use std::collections::BTreeMap;
use utoipa::ToSchema;

#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct ResourceType {
    pub name: String,
    pub help: String,
    pub properties: Vec<Property>,
    pub verbs: Vec<Verb>,
    /// The default interval of basic health checks.
    pub looks_alive_ms: u64,
    /// The default interval of thorough health checks.
    pub is_alive_ms: u64,
    /// A resource can be online on several nodes, which live migration of its group needs.
    pub shared: bool,
    /// The shared library that implements it.
    pub library: Option<String>,
    pub manifest: Option<Manifest>,
}

#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct Property {
    pub name: String,
    /// It may be repeated with a number, as in `disk`, `disk1`.
    pub numbered: bool,
    pub required: bool,
    pub default: Option<String>,
    pub form: Form,
    pub help: String,
    /// A change takes effect while the resource is online.
    pub live: bool,
    /// Its value is never returned.
    pub secret: bool,
}

impl Property {
    /// Whether `name` is this property, with or without a number.
    pub fn names(&self, name: &str) -> bool {
        name.strip_prefix(&self.name).is_some_and(|rest| {
            rest.is_empty() || self.numbered && rest.bytes().all(|byte| byte.is_ascii_digit())
        })
    }
}

/// The values that a property takes.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "kebab-case")]
pub enum Form {
    Text,
    Words(Vec<String>),
    Bool,
    Number { min: u64, max: u64 },
    Path,
    Address,
    AddressWithPrefix,
}

#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct Verb {
    pub name: String,
    pub help: String,
}

#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct TypeSpec {
    /// The absolute path of its shared library, the same on every node. Omit it to change only the manifest of any type.
    pub library: Option<String>,
    /// With `library`: all its properties, each with whether it is required.
    #[serde(default, deserialize_with = "typed::switch")]
    pub properties: BTreeMap<String, bool>,
    /// Replaces the manifest. One that has only a version removes it.
    pub manifest: Option<Manifest>,
}

/// How the console presents the resources of a type. It holds no code.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct Manifest {
    /// The format of the manifest: 1.
    pub version: u32,
    pub label: Option<String>,
    /// The sections of its form. Properties that are in none follow them.
    #[serde(default)]
    pub sections: Vec<ManifestSection>,
    /// Fields of the reply to the verb `status`. Every user can read them.
    #[serde(default)]
    pub status: Vec<ManifestField>,
    #[serde(default)]
    pub actions: Vec<ManifestAction>,
    #[serde(default)]
    pub links: Vec<ManifestLink>,
}

#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct ManifestSection {
    pub label: String,
    pub fields: Vec<ManifestField>,
}

#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct ManifestField {
    /// The name of a property, or of a field of the status.
    pub name: String,
    pub label: String,
    pub help: Option<String>,
}

/// A button that runs a verb.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct ManifestAction {
    pub label: String,
    pub verb: String,
    #[serde(default)]
    pub arguments: BTreeMap<String, Value>,
    /// operate or administer (the default).
    #[serde(default, deserialize_with = "typed::keyword")]
    pub role: Option<Role>,
    /// A question that the user must confirm first.
    pub confirm: Option<String>,
}

#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct ManifestLink {
    pub label: String,
    /// An http or https URL.
    pub url: String,
}
