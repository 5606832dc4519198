//! The administrator's command: volumes, groups, virtual machines, the cluster, events, the lab.
//!
//! It parses, calls and prints. Cluster operations go to the REST API, on this node or at `--url`; what concerns only this host
//! is done by `csv-node-tools`. `tests/routes.txt` says which is which.

#[macro_use]
mod terminal;

mod alert;
mod api;
mod args;
mod backup;
mod balance;
mod balancer;
mod bench;
mod cluster;
mod diagnose;
mod disk;
mod domain;
mod events;
mod group;
mod history;
mod host;
mod man;
mod membership;
mod network;
mod node;
mod output;
mod quorum;
#[cfg(test)]
mod reference;
mod resource;
mod site;
mod snapshot;
mod subvolume;
mod target;
mod validate;
mod vm;
mod volume;
mod web;

use clap::{CommandFactory, FromArgMatches, Parser, Subcommand};
use serde_json::json;
use std::path::PathBuf;
use std::process::ExitCode;
use target::Target;

/// Administer a csvfs cluster.
#[derive(Debug, Parser)]
#[command(version, propagate_version = true)]
struct Cli {
    #[command(flatten)]
    target: Target,
    /// Print JSON.
    #[arg(long, global = true)]
    json: bool,

    #[command(subcommand)]
    command: Command,
}

#[derive(Debug, Subcommand)]
enum Command {
    /// Create, inspect and maintain volumes.
    #[command(subcommand)]
    Volume(volume::VolumeCommand),
    /// Create, join, inspect and configure a cluster.
    #[command(subcommand)]
    Cluster(cluster::ClusterCommand),
    /// List, pause, drain, resume or stop nodes.
    #[command(subcommand)]
    Node(node::NodeCommand),
    /// List the cluster networks and choose which traffic they carry.
    #[command(subcommand)]
    Network(network::NetworkCommand),
    /// Show or configure quorum votes and the witness.
    #[command(subcommand)]
    Quorum(quorum::QuorumCommand),
    /// Inspect the replicated cluster database.
    #[command(subcommand)]
    Db(cluster::DbCommand),
    /// Manage groups: resources that run on the same node and fail over together.
    #[command(subcommand)]
    Group(group::GroupCommand),
    /// Manage resources and resource types.
    #[command(subcommand)]
    Resource(resource::ResourceCommand),
    /// Join a network name to an Active Directory domain.
    #[command(subcommand)]
    Domain(domain::DomainCommand),
    /// Divide a volume into parts with their own paths and size limits.
    #[command(subcommand)]
    Subvolume(subvolume::SubvolumeCommand),
    /// Inspect load balancers.
    #[command(subcommand)]
    Balancer(balancer::BalancerCommand),
    /// Manage highly available virtual machines.
    #[command(subcommand)]
    Vm(vm::VmCommand),
    /// Create disk images for virtual machines and attach them as block devices.
    #[command(subcommand)]
    Disk(disk::DiskCommand),
    /// Take, restore, send and schedule snapshots of files and directories.
    #[command(subcommand)]
    Snapshot(snapshot::SnapshotCommand),
    /// List, verify and prune the backups that `csvctl vm backup` makes.
    #[command(subcommand)]
    Backup(backup::BackupCommand),
    /// Take virtual machines over from another site, and return them.
    #[command(subcommand)]
    Site(site::SiteCommand),
    /// Clone a file or directory instantly. The clone takes space only where either of them changes.
    Clone(snapshot::CloneArgs),
    /// Configure other software on this host, such as iSCSI and libvirt.
    #[command(subcommand)]
    Host(host::HostCommand),
    /// Show the cluster event log or this node's local log.
    Events(events::EventsArgs),
    /// List alerts and configure notifications.
    #[command(subcommand)]
    Alert(alert::AlertCommand),
    /// Configure network access to the API and the web console.
    #[command(subcommand)]
    Web(web::WebCommand),
    /// Manage API tokens.
    #[command(subcommand)]
    Token(web::TokenCommand),
    /// List, follow or cancel long-running tasks.
    #[command(subcommand)]
    Task(api::TaskCommand),
    /// Send a request to the API and print the response.
    Api(api::ApiArgs),
    /// Collect this node's diagnostic data into a support archive, without secrets.
    Diagnose(diagnose::DiagnoseArgs),
    /// Run a cluster on this single host for evaluation and testing.
    #[command(subcommand)]
    Lab(csv_lab::LabCommand),
    /// Measure each I/O mode against the raw LUN, in a lab.
    Bench(bench::BenchArgs),
    /// For the API's `vm import`.
    #[command(hide = true)]
    DescribeDomain {
        domain: String,
        #[arg(long)]
        save: bool,
    },
    /// For the API's file routes.
    #[command(hide = true)]
    FileHelper,
    /// Print a completion script for a shell.
    Completions {
        /// Shell to generate the script for.
        shell: clap_complete::Shell,
    },
    /// Write the manual pages for csvctl and all its commands.
    Man {
        /// Output directory; created if it does not exist.
        dir: PathBuf,
    },
}

fn main() -> ExitCode {
    output::end_with_the_reader();
    let matches = args::ignoring_case(Cli::command()).try_get_matches().unwrap_or_else(|error| {
        if !error.use_stderr() {
            error.exit();
        }
        // The message quotes the argument, and clap would print its control characters.
        eprintln!("{}", error.to_string().trim_end());
        std::process::exit(error.exit_code())
    });
    match run(Cli::from_arg_matches(&matches).unwrap_or_else(|error| error.exit())) {
        Ok(code) => code,
        Err(error) => {
            eprintln!("csvctl: {error:#}");
            ExitCode::FAILURE
        }
    }
}

fn run(cli: Cli) -> anyhow::Result<ExitCode> {
    let target = cli.target;
    let api = || target.api(cli.json);
    match cli.command {
        Command::Volume(command) => volume::run(command, &target, cli.json)?,
        Command::Cluster(cluster::ClusterCommand::Validate(args)) => {
            return validate::run(&args, &target, cli.json);
        }
        Command::Cluster(command) => cluster::run(command, &target, cli.json)?,
        Command::Node(command) => node::run(command, &target, cli.json)?,
        Command::Network(command) => network::run(command, &api()?)?,
        Command::Quorum(command) => quorum::run(command, &api()?)?,
        Command::Db(command) => cluster::run_db(&command, &api()?)?,
        Command::Group(command) => group::run(command, &api()?)?,
        Command::Resource(command) => resource::run(command, &api()?)?,
        Command::Domain(command) => domain::run(&command, &api()?)?,
        Command::Subvolume(command) => subvolume::run(command, &api()?)?,
        Command::Balancer(command) => balancer::run(command, &api()?)?,
        Command::Vm(command) => vm::run(command, &api()?)?,
        Command::Disk(command) => disk::run(command, &target, cli.json)?,
        Command::Snapshot(command) => snapshot::run(command, &target, cli.json)?,
        Command::Backup(command) => backup::run(command, &api()?)?,
        Command::Site(command) => site::run(command, &api()?)?,
        Command::Clone(args) => snapshot::clone(&args, &api()?)?,
        Command::Host(command) => host::run(&command, &target, cli.json)?,
        Command::Events(args) => events::run(&args, &target, cli.json)?,
        Command::Alert(command) => alert::run(command, &api()?)?,
        Command::Web(command) => web::run(command, &api()?)?,
        Command::Token(command) => web::run_token(command, &api()?)?,
        Command::Task(command) => api::run_task(&command, &api()?)?,
        Command::Api(args) => api::run(args, &api()?)?,
        Command::Diagnose(args) => diagnose::run(args, &target, cli.json)?,
        Command::Lab(command) => return csv_lab::run(command, target.lab()?, cli.json),
        Command::Bench(args) => match bench::run(args, target.lab()?, cli.json)? {},
        Command::DescribeDomain { domain, save } => {
            output::json(&csv_file_helper::libvirt::describe(&domain, &target.enter()?.mount_dir, save)?)?
        }
        Command::FileHelper => csv_file_helper::files::serve()?,
        Command::Completions { shell } => {
            let mut script = Vec::new();
            clap_complete::generate(shell, &mut Cli::command(), "csvctl", &mut script);
            let script = String::from_utf8(script)?;
            output::result(cli.json, &json!({ "script": script }), script.trim_end());
        }
        Command::Man { dir } => {
            let count = man::write(Cli::command(), &dir)?;
            output::result(
                cli.json,
                &json!({ "pages": count }),
                &format!(
                    "wrote {count} manual pages to {0}; start with `man -l {0}/csvctl.1`",
                    dir.display()
                ),
            );
        }
    }
    Ok(ExitCode::SUCCESS)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse(line: &str) -> Result<Command, clap::Error> {
        Cli::from_arg_matches(&args::ignoring_case(Cli::command()).try_get_matches_from(line.split(' '))?)
            .map(|cli| cli.command)
    }

    #[test]
    fn command_line_is_consistent() {
        Cli::command().debug_assert();
        let cli = Cli::try_parse_from(["csvctl", "lab", "exec", "n1", "--", "ls", "-l"]).unwrap();
        assert!(matches!(cli.command, Command::Lab(csv_lab::LabCommand::Exec(_))));
        let cli = Cli::try_parse_from(["csvctl", "--lab", "x", "volume", "state", "--json"]).unwrap();
        assert!(cli.json && cli.target.lab().unwrap() == Some("x"));
    }

    #[test]
    fn every_command_has_its_manual_page_and_its_completion() {
        let dir = tempfile::tempdir().unwrap();
        let count = man::write(Cli::command(), &dir.path().join("man")).unwrap();
        let pages = std::fs::read_dir(dir.path().join("man")).unwrap().count();
        assert_eq!(count, pages, "each page is a file of its own");
        let read = |page: &str| std::fs::read_to_string(dir.path().join("man").join(page)).unwrap();
        assert!(read("csvctl-vm-add.1").contains("OPTION"), "{}", read("csvctl-vm-add.1"));
        assert!(read("csvctl-group-set.1").contains("anti\\-affinity"));
        assert!(read("csvctl.1").contains("csvctl\\-group(1)"));
        let mut script = Vec::new();
        clap_complete::generate(clap_complete::Shell::Bash, &mut Cli::command(), "csvctl", &mut script);
        let script = String::from_utf8(script).unwrap();
        for word in
            ["--anti-affinity", "maintenance", "type-add", "--separate-monitor", "live quick shutdown"]
        {
            assert!(script.contains(word), "{word}");
        }
    }

    #[test]
    fn typed_forms_parse_like_the_plain_ones() {
        args::ignoring_case(Cli::command()).debug_assert();
        for (command, typed, plain) in [
            ("vm add v --memory", "4G", "4096"),
            ("disk create x", "1.5T", "1536G"),
            ("group set g --priority", "High", "3000"),
            ("group set g --failover-period", "1.5h", "90m"),
            ("group set g --failback", "Never", "never"),
            ("group set g --move-kind", "Quick", "quick"),
            ("group set g --anti-affinity", "DC:Hard", "DC:hard"),
            ("group maintenance g", "True", "on"),
            ("quorum set --dynamic", "No", "off"),
            ("resource set r --retry-after", "NEVER", "never"),
            ("volume create --lun x --name v --fs", "XFS", "xfs"),
            ("volume control", "SMB", "smb"),
            ("volume wait --timeout-s", "2min", "120"),
            ("cluster token --minutes", "2h", "120"),
            ("token create t --role", "Read", "read"),
        ] {
            let parsed = |value| format!("{:?}", parse(&format!("csvctl {command} {value}")).unwrap());
            assert_eq!(parsed(typed), parsed(plain));
        }
    }
}
