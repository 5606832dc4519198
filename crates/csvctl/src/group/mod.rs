//! `csvctl group`: resources that are on one node together and move together.

pub(crate) mod moves;
pub(crate) mod policy;
pub(crate) mod show;
mod tree;

use crate::api::{Api, action, path};
use crate::args::Switch;
use crate::output::place;
use clap::Subcommand;
use csv_api_client::model::{Candidate, Group, GroupSpec};
use moves::MoveOptions;
use policy::PolicyArgs;
use serde_json::json;

/// See the module's text.
#[derive(Debug, Subcommand)]
pub(crate) enum GroupCommand {
    /// List the groups with their state, owner and reason.
    List,
    /// Show a group's resources, dependencies, failures, policy and candidate nodes.
    Show {
        /// Name of the group.
        #[arg(value_name = "GROUP")]
        name: String,
    },
    /// Create an empty group, initially offline.
    Add {
        /// Name of the group.
        #[arg(value_name = "GROUP")]
        name: String,
        #[command(flatten)]
        policy: PolicyArgs,
    },
    /// Change the policy of a group. Omitted options keep their values.
    Set {
        /// Name of the group.
        #[arg(value_name = "GROUP")]
        name: String,
        #[command(flatten)]
        policy: PolicyArgs,
    },
    /// Remove a group that is offline and has no resources.
    #[command(visible_alias = "delete")]
    Remove {
        /// Name of the group.
        #[arg(value_name = "GROUP")]
        name: String,
    },
    /// Bring a group online and clear its failure history.
    Online {
        /// Name of the group.
        #[arg(value_name = "GROUP")]
        name: String,
        /// Do not wait until it is online.
        #[arg(long)]
        no_wait: bool,
    },
    /// Take a group offline and keep it offline.
    Offline {
        /// Name of the group.
        #[arg(value_name = "GROUP")]
        name: String,
        /// Do not wait until it is offline.
        #[arg(long)]
        no_wait: bool,
    },
    /// Move a group to another node, by default with live migration of its virtual machines.
    Move {
        /// Name of the group.
        #[arg(value_name = "GROUP")]
        name: String,
        #[command(flatten)]
        options: MoveOptions,
    },
    /// Turn maintenance mode on or off. In maintenance, a group is not monitored, restarted or failed over.
    Maintenance {
        /// Name of the group.
        #[arg(value_name = "GROUP")]
        name: String,
        /// On or off.
        switch: Switch,
    },
    /// List the nodes that can own a group, best first, and the rule that excludes each other node.
    Candidates {
        /// Name of the group.
        #[arg(value_name = "GROUP")]
        name: String,
    },
}

pub(crate) fn run(command: GroupCommand, api: &Api) -> anyhow::Result<()> {
    let set = |name: &str, spec: GroupSpec| {
        anyhow::ensure!(
            spec != GroupSpec::default(),
            "nothing to change: specify at least one option (see `csvctl group set --help`)"
        );
        api.order("PUT", &path("groups", name, "?exists=true"), &spec).map(drop)
    };
    let switch = |name: &str, verb, no_wait| {
        api.order("POST", &action("groups", name, verb, no_wait), &())?;
        if no_wait { Ok(()) } else { report(api, name) }
    };
    match command {
        GroupCommand::List => show::list(api),
        GroupCommand::Show { name } => show::show(api, &name),
        GroupCommand::Add { name, policy } => {
            api.order("PUT", &path("groups", &name, "?exists=false"), &policy.into_spec())?;
            let text = || {
                format!(
                    "group {name} created; add a resource with `csvctl resource add R --group {name} --type T`"
                )
            };
            api.show(&json!({ "name": name }), text)
        }
        GroupCommand::Set { name, policy } => set(&name, policy.into_spec()),
        GroupCommand::Remove { name } => api.remove("groups", &name),
        GroupCommand::Online { name, no_wait } => switch(&name, "start", no_wait),
        GroupCommand::Offline { name, no_wait } => switch(&name, "stop", no_wait),
        GroupCommand::Move { name, options } => moves::run(api, "groups", &name, options, report),
        GroupCommand::Maintenance { name, switch } => {
            set(&name, GroupSpec { maintenance: Some(switch.is_on()), ..GroupSpec::default() })
        }
        GroupCommand::Candidates { name } => {
            let rows: Vec<Candidate> = api.get(&path("groups", &name, "/candidates"))?;
            api.show(&rows, || show::candidates_table(&rows))
        }
    }
}

fn report(api: &Api, name: &str) -> anyhow::Result<()> {
    let group: Group = api.get(&path("groups", name, ""))?;
    api.show(&show::row(&group), || format!("group {name} is {}", place(&group.state, group.node.as_ref())))
}
