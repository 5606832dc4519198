//! `csvctl resource`: what can be online or offline, and is where its group is.

pub(crate) mod change;
pub(crate) mod policy;
pub(crate) mod show;
mod state;
pub(crate) mod types;

use crate::admin::{self, Target};
use clap::Subcommand;
use csv_admin::request;
use csv_cluster::db::Command;
use csv_types::config::LocalConfig;
use serde_json::Value;

pub(crate) use state::{offline, online};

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
    /// Register or update a resource type that a shared library implements.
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

/// Carries the command out.
pub(crate) fn run(command: ResourceCommand, target: &Target, json: bool) -> anyhow::Result<()> {
    let config = target.enter()?;
    match command {
        ResourceCommand::List { group } => show::list(&config, group.as_deref(), json),
        ResourceCommand::Show { name } => show::show(&config, &name, json),
        ResourceCommand::Add(args) => change::add(&config, args, json),
        ResourceCommand::Set(args) => change::set(&config, args, json),
        ResourceCommand::Remove { name } => admin::command(&config, &Command::ResourceRemove { name }),
        ResourceCommand::Online { name, no_wait } => online(&config, &name, no_wait, json),
        ResourceCommand::Offline { name, no_wait } => offline(&config, &name, no_wait, json),
        ResourceCommand::Control { name, verb } => control(&config, &name, verb),
        ResourceCommand::Types { kind } => types::print(&config, kind.as_deref(), json),
        ResourceCommand::TypeAdd(args) => types::add(&config, args),
        ResourceCommand::TypeRemove { name } => admin::command(&config, &Command::TypeRemove { name }),
    }
}

/// Has a resource do something and prints its answer.
pub(crate) fn control(config: &LocalConfig, name: &str, verb: VerbArgs) -> anyhow::Result<()> {
    let bar = crate::cluster::waiting("waiting for the resource");
    let answer = ask(config, name, &verb.verb, verb.arguments);
    bar.finish_and_clear();
    println!("{}", serde_json::to_string_pretty(&answer?)?);
    Ok(())
}

/// Has a resource do something.
pub(crate) fn ask(config: &LocalConfig, name: &str, verb: &str, arguments: Value) -> anyhow::Result<Value> {
    let (resource, verb) = (name.to_owned(), verb.to_owned());
    admin::ask_cluster(config, request::Control { resource, verb, arguments })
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
