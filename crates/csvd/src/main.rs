//! Node daemon: the cluster service. Runs the cluster engine, supervises one csvfs per volume, keeps the node's event log,
//! serves csvctl.
//!
//! csvd holds no data and no right to any: it may die and be started again at any time. So no signal is
//! caught: SIGTERM ends csvd alone and leaves every csvfs running for the next csvd, which replaces the stale socket. When
//! csvd stays away, the others give this node up. `csvctl node stop` moves the volumes away and ends the csvfs processes too.

mod admin;
mod api;
mod consensus;
mod console_address;
mod daemon;
mod engine;
mod groups;
mod membership;
mod network;
mod node;
mod node_requests;
mod requests;
mod san;
mod server;
mod supervisor;
mod volumes;
mod watchdog;
mod witness;

use anyhow::Context;
use clap::Parser;
use csv_types::config::{LocalConfig, NodeFile};
use daemon::Daemon;
use nix::sys::signal::SigSet;
use node::events::Events;
use rustix::fs::{FlockOperation, flock};
use server::Server;
use std::fs::{self, DirBuilder, File};
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::mpsc::sync_channel;
use std::time::Duration;
use watchdog::Watchdog;

/// How often csvfs's events are fetched when nobody asks.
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
    let filter = tracing_subscriber::EnvFilter::try_from_env("CSV_LOG")
        .unwrap_or_else(|_| tracing_subscriber::EnvFilter::new("info,openraft=off,h2=warn"));
    tracing_subscriber::fmt().with_env_filter(filter).with_writer(std::io::stderr).with_ansi(false).init();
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
    let listener = server::listen(&config.run_dir.join("csvd.sock"))?;
    let daemon = Daemon::start(config, events, args.witness)?;
    let watchdog = Watchdog::start(&daemon)?;
    let collector = Arc::clone(&daemon);
    std::thread::spawn(move || collect(&collector));
    let ((running, end), keeper) = (sync_channel(0), Arc::clone(&daemon));
    let address = std::thread::spawn(move || console_address::keep(&keeper, &end));
    let (stopped, stop) = sync_channel(1);
    let (ordered, obeyed) = (Arc::clone(&daemon), stopped.clone());
    std::thread::spawn(move || {
        while !ordered.stop_if_ordered() {
            std::thread::sleep(COLLECT_EVERY);
        }
        obeyed.try_send(())
    });
    let server = Arc::new(Server::new(Arc::clone(&daemon)));
    api::start(&daemon, &server, &args.config, api_sockets);
    let serving = Arc::clone(&server);
    std::thread::spawn(move || serving.serve(&listener, &stopped));
    stop.recv().context("the admin server stopped")?;
    server.finish();
    drop(running);
    let _expires_anyway = address.join();
    watchdog.put_out();
    let _ = fs::remove_file(daemon.config.run_dir.join("csvd.sock"));
    daemon.event("csvd-ended", "csvd stopped".into());
    daemon.events.flush();
    Ok(())
}

/// Fetches csvfs's events, and gives those of common interest to the cluster.
fn collect(daemon: &Daemon) {
    loop {
        std::thread::sleep(COLLECT_EVERY);
        let Ok(engine) = daemon.engine() else { continue };
        for local in engine.volumes.all() {
            local.csvfs.collect_news(&daemon.events);
        }
        daemon.block_on(engine.forwarder.forward());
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
