//! `csvctl resource add` and `set`. Properties are checked against the type by csvd, everything else by the database.

use super::policy::PolicyArgs;
use crate::api::{Api, path};
use crate::args::{Names, key_value, names as name_list, unique};
use anyhow::{Context, ensure};
use csv_api_client::model::{Group, Resource, ResourceSpec};
use serde_json::json;

/// Arguments of `csvctl resource add`.
#[derive(Debug, clap::Args)]
pub(crate) struct AddArgs {
    /// Name of the resource, unique in the cluster.
    #[arg(value_name = "RESOURCE")]
    name: String,
    /// Group to add the resource to.
    #[arg(long, value_name = "GROUP")]
    group: String,
    /// Resource type; `csvctl resource types` lists the types.
    #[arg(long = "type", value_name = "TYPE")]
    kind: String,
    /// Set a property; may be repeated. `csvctl resource types TYPE` lists the properties. For a password or
    /// secret, `-` reads the value from standard input.
    #[arg(long = "set", value_name = "KEY=VALUE", value_parser = key_value)]
    properties: Vec<(String, String)>,
    /// Keep the resource offline until it is explicitly brought online.
    #[arg(long)]
    offline: bool,
    #[command(flatten)]
    common: CommonArgs,
}

/// Arguments of `csvctl resource set`.
#[derive(Debug, clap::Args)]
pub(crate) struct SetArgs {
    /// Name of the resource.
    #[arg(value_name = "RESOURCE")]
    name: String,
    /// Set a property; may be repeated. For a password or secret, `-` reads the value from standard input.
    #[arg(long = "set", value_name = "KEY=VALUE", value_parser = key_value)]
    properties: Vec<(String, String)>,
    /// Reset a property to its default; may be repeated.
    #[arg(long, value_name = "KEY")]
    unset: Vec<String>,
    /// Move the resource to this group; the resource must be offline.
    #[arg(long, value_name = "GROUP")]
    group: Option<String>,
    #[command(flatten)]
    common: CommonArgs,
}

#[derive(Debug, Clone, Default, clap::Args)]
struct CommonArgs {
    // Not a doc comment: brackets would be links.
    #[arg(
        long,
        value_name = "EXPR",
        help = "Resources of the same group that must be online first, such as \"[Disk] and ([Address1] or \
         [Address2])\". '' for none"
    )]
    depends: Option<String>,
    /// Possible owners of the resource, and therefore of its group. '' for all nodes.
    #[arg(long, value_name = "NODE,...", value_parser = name_list)]
    possible: Option<Names>,
    /// Replicate a file outside the volumes (absolute path) or a kernel setting (such as
    /// sysctl:net.core.somaxconn) to the resource's next node; may be repeated. '' for none.
    #[arg(long = "checkpoint", value_name = "PATH|sysctl:NAME")]
    checkpoints: Vec<String>,
    #[command(flatten)]
    policy: PolicyArgs,
}

impl CommonArgs {
    fn into_spec(
        self,
        properties: Vec<(String, String)>,
        group: Option<String>,
    ) -> anyhow::Result<ResourceSpec> {
        let checkpoints = self.checkpoints.iter().filter(|path| !path.is_empty()).cloned().collect();
        Ok(ResourceSpec {
            group,
            properties: unique(properties)?.into_iter().map(|(key, value)| (key, Some(value))).collect(),
            depends: self.depends,
            possible: self.possible.map(|names| names.0),
            checkpoints: (!self.checkpoints.is_empty()).then_some(checkpoints),
            policy: self.policy.into_spec(),
            ..ResourceSpec::default()
        })
    }
}

pub(super) fn add(api: &Api, args: AddArgs) -> anyhow::Result<()> {
    let AddArgs { name, group, kind, properties, offline, common } = args;
    let spec = ResourceSpec {
        kind: Some(kind),
        online: offline.then_some(false),
        ..common.into_spec(properties, Some(group.clone()))?
    };
    api.order("PUT", &path("resources", &name, "?exists=false"), &spec)?;
    let next = match api.get(&path("groups", &group, "")) {
        _ if offline => format!("`csvctl resource online {name}` brings it online"),
        Ok(Group { online: true, .. }) => format!("it is coming online, see `csvctl resource show {name}`"),
        _ => format!("`csvctl group online {group}` brings it online with its group"),
    };
    api.show(&json!({ "name": name, "group": group }), || {
        format!("resource {name} added to group {group}; {next}")
    })
}

pub(super) fn set(
    api: &Api,
    SetArgs { name, properties, unset, group, common }: SetArgs,
) -> anyhow::Result<()> {
    let mut spec = common.into_spec(properties, group)?;
    for key in unset {
        // For the API, removing a property that is not set is a success. For csvctl it is an error.
        let old: Resource = api.get(&path("resources", &name, ""))?;
        let key = csv_types::input::find(old.properties.keys().chain(old.secrets.keys()), &key)
            .with_context(|| {
                format!("{key} is not set; `csvctl resource show {name}` lists the properties")
            })?;
        let other = spec.properties.insert(key.to_owned(), None);
        ensure!(other.is_none(), "{key} is passed to both --set and --unset; use only one of them");
    }
    ensure!(
        spec != ResourceSpec::default(),
        "nothing to change: specify at least one option (see `csvctl resource set --help`)"
    );
    api.order("PUT", &path("resources", &name, "?exists=true"), &spec).map(drop)
}
