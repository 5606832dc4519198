//! The node daemon. `docs/internals/architecture.md` lists its folders.
//!
//! csvd holds no data, and may be killed and restarted at any time. So it catches no signal: SIGTERM leaves every csvfs running for the
//! next csvd. If none comes, the other nodes declare this one down. `csvctl node stop` moves the volumes away and also stops csvfs.

mod admin;
mod api;
mod consensus;
mod console_address;
mod daemon;
mod groups;
mod host_role;
mod membership;
mod network;
mod node;
mod node_requests;
mod parts;
mod requests;
mod san;
mod supervisor;
mod volumes;
mod watchdog;
mod witness;

use admin::socket::Server;
use admin::{Current, Dispatch};
use anyhow::Context;
use clap::Parser;
use csv_types::config::{LocalConfig, NodeFile};
use daemon::Daemon;
use membership::self_fencing::in_control;
use nix::sys::signal::SigSet;
use node::{EventForwarder, Events, LocalNode};
use rustix::fs::{FlockOperation, flock};
use std::fs::{self, DirBuilder, File};
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::mpsc::sync_channel;
use std::time::Duration;
use volumes::Volumes;
use watchdog::Watchdog;

const COLLECT_EVERY: Duration = Duration::from_millis(500);

/// Node daemon of csvfs: the cluster service of this node.
#[derive(Debug, Parser)]
#[command(version)]
struct Args {
    /// Configuration file of the node.
    #[arg(long, default_value = "/etc/csv/csv.toml")]
    config: PathBuf,
    /// Run as the witness node of a cluster: a voter on a third host that is not a cluster node.
    #[arg(long)]
    witness: bool,
}

fn main() -> anyhow::Result<()> {
    let args = Args::parse();
    csv_sys::log::init("CSV_LOG", "info,openraft=off,h2=warn");
    run(&args)
}

fn run(args: &Args) -> anyhow::Result<()> {
    let text = fs::read(&args.config).with_context(|| {
        format!("cannot read {}; specify the correct file with --config", args.config.display())
    })?;
    let config = NodeFile::parse(&text).with_context(|| format!("in {}", args.config.display()))?.local;
    make_dirs(&config)?;
    let _lock = lock_run_dir(&config.run_dir)?;

    // Children inherit the mask, and csvfs must get its SIGTERM however csvd itself was started.
    SigSet::empty().thread_set_mask().context("cannot unblock signals")?;
    supervisor::launcher::Launcher::get().context("cannot create the thread that starts csvfs")?;

    let events = Events::open(&config.state_dir);
    events.add("", "csvd-started", format!("csvd started on {}", config.node));
    let api_sockets = csv_api_server::Sockets::bind(&config.run_dir);
    let listener = admin::socket::listen(&config.run_dir.join("csvd.sock"))?;
    let daemon = Daemon::start(config.clone(), events.clone(), args.witness)?;
    let role = &daemon.role;
    let check = role.part(|parts| in_control(&parts.node, &parts.volumes, &parts.groups));
    let watched = role.clone();
    let check = Box::new(move || if watched.has_node() { check().unwrap_or(Ok(())) } else { Ok(()) });
    let watchdog = Watchdog::start(config.watchdog.as_deref(), events.clone(), check)?;
    let collected = role.part(|parts| (parts.node.clone(), parts.volumes.clone(), parts.forwarder.clone()));
    std::thread::spawn(move || collect(&collected));
    let ((running, end), node) = (sync_channel(0), role.part(|parts| parts.node.clone()));
    let address = std::thread::spawn(move || console_address::keep(&node, &end));
    let (stopped, stop) = sync_channel(1);
    let (ordered, obeyed) = (Arc::clone(&daemon), stopped.clone());
    std::thread::spawn(move || {
        while !ordered.stop_if_ordered() {
            std::thread::sleep(COLLECT_EVERY);
        }
        obeyed.try_send(())
    });
    let (asked, stopping) = (daemon.clone(), daemon.clone());
    let dispatch: Dispatch = Arc::new(move |request| requests::answer(&asked, request));
    let volumes = role.part(|parts| parts.volume_requests.clone());
    let server =
        Arc::new(Server::new(events.clone(), volumes, dispatch.clone(), Arc::new(move || stopping.stop())));
    let node = api::Node {
        config: config.clone(),
        config_path: args.config.clone(),
        events: events.clone(),
        view: role.part(|parts| parts.view.clone()),
        dispatch,
        server: server.clone(),
        snapshot: Default::default(),
    };
    api::start(node, api_sockets);
    let serving = Arc::clone(&server);
    std::thread::spawn(move || serving.serve(&listener, &stopped));
    stop.recv().context("the admin server stopped")?;
    server.finish();
    drop(running);
    let _expires_anyway = address.join();
    watchdog.disarm();
    let _ = fs::remove_file(config.run_dir.join("csvd.sock"));
    events.add("", "csvd-ended", "csvd stopped".into());
    events.flush();
    Ok(())
}

/// Fetches csvfs's events, and forwards those of general interest to the cluster.
fn collect(current: &Current<(LocalNode, Arc<Volumes>, Arc<EventForwarder>)>) {
    loop {
        std::thread::sleep(COLLECT_EVERY);
        let Ok((node, volumes, forwarder)) = current() else { continue };
        volumes.all().iter().for_each(|local| local.csvfs.collect_if_due(&node.events));
        node.runtime.block_on(forwarder.forward());
    }
}

fn make_dirs(config: &LocalConfig) -> anyhow::Result<()> {
    let make = |path: &Path, mode: u32| {
        DirBuilder::new()
            .recursive(true)
            .mode(mode)
            .create(path)
            .with_context(|| format!("cannot create {}; run csvd as root", path.display()))
    };
    make(&config.run_dir, 0o755)?;
    make(&config.state_dir, 0o700)?;
    make(&config.mount_dir, 0o755)
}

/// One csvd per run directory.
fn lock_run_dir(run_dir: &Path) -> anyhow::Result<File> {
    let path = run_dir.join("csvd.lock");
    let file = File::create(&path).with_context(|| format!("cannot create {}", path.display()))?;
    flock(&file, FlockOperation::NonBlockingLockExclusive).with_context(|| {
        format!("csvd is already running in {}; stop it first, or use another run_dir", run_dir.display())
    })?;
    Ok(file)
}
