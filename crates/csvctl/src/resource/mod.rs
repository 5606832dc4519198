//! `csvctl resource`: what can be online or offline, and is where its group is.

pub(crate) mod change;
pub(crate) mod policy;
pub(crate) mod show;

pub(crate) mod types;

use crate::api::{Api, action, path};
use crate::output::{self, during, place};
use clap::Subcommand;
use csv_api_client::model::{Control, Output, Resource};
use serde_json::Value;

/// See the module's text.
#[derive(Debug, Subcommand)]
pub(crate) enum ResourceCommand {
    /// List the resources with their state, node and reason.
    List {
        /// List only the resources of this group.
        #[arg(long, value_name = "GROUP")]
        group: Option<String>,
    },
    /// Show the details of a resource, including its properties and their defaults.
    Show {
        /// Name of the resource.
        #[arg(value_name = "RESOURCE")]
        name: String,
    },
    /// Create a resource in a group. It comes online with the group.
    Add(change::AddArgs),
    /// Change a resource. Omitted options keep their values.
    Set(change::SetArgs),
    /// Remove a resource that is offline and has no dependents.
    #[command(visible_alias = "delete")]
    Remove {
        /// Name of the resource.
        #[arg(value_name = "RESOURCE")]
        name: String,
    },
    /// Bring a resource online in its group and clear its failure history.
    Online {
        /// Name of the resource.
        #[arg(value_name = "RESOURCE")]
        name: String,
        /// Do not wait until it is online.
        #[arg(long)]
        no_wait: bool,
    },
    /// Take a resource and its dependents offline, and keep it offline.
    Offline {
        /// Name of the resource.
        #[arg(value_name = "RESOURCE")]
        name: String,
        /// Do not wait until it is offline.
        #[arg(long)]
        no_wait: bool,
    },
    /// Run an action on a resource; `csvctl resource types TYPE` lists the verbs.
    Control {
        /// Name of the resource.
        #[arg(value_name = "RESOURCE")]
        name: String,
        #[command(flatten)]
        verb: VerbArgs,
    },
    /// List the resource types, or show the properties and verbs of one type.
    Types {
        /// Name of the type.
        #[arg(value_name = "TYPE")]
        kind: Option<String>,
    },
    /// Register or update a resource type that a shared library implements, or the console manifest of any type.
    TypeAdd(types::TypeAdd),
    /// Unregister a shared-library resource type that no resource uses.
    TypeRemove {
        /// Name of the type.
        #[arg(value_name = "NAME")]
        name: String,
    },
}

/// What `control` is to do.
#[derive(Debug, clap::Args)]
pub(crate) struct VerbArgs {
    /// Action to run.
    #[arg(value_name = "VERB")]
    verb: String,
    /// Arguments as a JSON object, such as '{"path": "/tmp/screen.ppm"}'.
    #[arg(value_name = "JSON", value_parser = object, default_value = "{}")]
    arguments: Value,
}

fn object(text: &str) -> Result<Value, String> {
    let value: Value = serde_json::from_str(csv_types::input::trim(text))
        .map_err(|error| format!("invalid JSON: {error}"))?;
    if value.is_object() {
        Ok(value)
    } else {
        Err("expected a JSON object, such as {\"key\": \"value\"}".to_owned())
    }
}

pub(crate) fn run(command: ResourceCommand, api: &Api) -> anyhow::Result<()> {
    match command {
        ResourceCommand::List { group } => show::list(api, group.as_deref()),
        ResourceCommand::Show { name } => show::show(api, &name),
        ResourceCommand::Add(args) => change::add(api, args),
        ResourceCommand::Set(args) => change::set(api, args),
        ResourceCommand::Remove { name } => api.remove("resources", &name),
        ResourceCommand::Online { name, no_wait } => switch(api, &name, "start", no_wait),
        ResourceCommand::Offline { name, no_wait } => switch(api, &name, "stop", no_wait),
        ResourceCommand::Control { name, verb } => control(api, &name, verb),
        ResourceCommand::Types { kind } => types::print(api, kind.as_deref()),
        ResourceCommand::TypeAdd(args) => types::add(api, args),
        ResourceCommand::TypeRemove { name } => api.remove("types", &name),
    }
}

fn switch(api: &Api, name: &str, verb: &str, no_wait: bool) -> anyhow::Result<()> {
    let change = api.order("POST", &action("resources", name, verb, no_wait), &())?;
    if no_wait {
        return Ok(());
    }
    // There is nothing to wait for only if its group is set to be offline.
    let of: Resource = api.get(&path("resources", name, ""))?;
    anyhow::ensure!(
        change.task.is_some(),
        "{name} is not online; `csvctl group online {}` brings both online",
        of.group
    );
    report(api, &of)
}

pub(crate) fn report(api: &Api, of: &Resource) -> anyhow::Result<()> {
    let node = of.node.as_ref().filter(|_| of.state != "offline");
    api.show(&show::row(of), || format!("resource {} is {}", of.name, place(&of.state, node)))
}

/// Runs a verb and prints the reply.
pub(crate) fn control(api: &Api, name: &str, VerbArgs { verb, arguments }: VerbArgs) -> anyhow::Result<()> {
    let control = Control { verb, arguments: serde_json::from_value(arguments)? };
    let reply: Output = during("waiting for the resource", || {
        api.call("POST", &path("resources", name, "/control"), &control)
    })?;
    output::json(&reply.output)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn verbs_take_objects() {
        assert!(object("{}").unwrap().is_object());
        assert!(object("[1]").unwrap_err().contains("object"));
        assert!(object("{").unwrap_err().contains("invalid JSON"));
    }
}
