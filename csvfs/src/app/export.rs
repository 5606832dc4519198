//! What the coordinator opens for the other nodes: the control service and the SMB share; and the other end of the
//! share, the pool of SMB workers.

use super::App;
use crate::events::Events;
use crate::redirected::connection;
use anyhow::{Context, Result};
use csv_coordinator::grpc;
use csv_smb::pool::{PoolConfig, SmbPool};
use csv_smb::smbd::{Smbd, SmbdConfig};
use csv_types::NODES_MAX;
use csv_types::config::{Config, NodeConfig, VolumeConfig};
use std::net::{IpAddr, SocketAddr, TcpListener, UdpSocket};
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

/// The only user of the private smbd.
const SMB_USER: &str = "csvnode";
/// A connection uses one to read and one to write; those of the one before may wait for a moment longer.
const CONTROL_WORKERS: usize = 4;
/// Connections to smbd beyond those of nodes: more than there are between two looks at them ([`csv_smb::smbd`]).
const STRANGERS_MAX: usize = 256;
/// A read of the control protocol waits for a second by itself.
const CONTROL_TIMEOUT: Duration = Duration::from_secs(4);

fn password_file(config: &Config) -> PathBuf {
    config.local.secrets_dir.join("smb.password")
}

/// Workers that reach the coordinator's share.
///
/// # Errors
/// When the worker program is missing.
pub(crate) fn pool(config: &Config, node: &NodeConfig, volume: &VolumeConfig) -> Result<Arc<SmbPool>> {
    Ok(Arc::new(SmbPool::new(pool_config(config, node, volume)?)?))
}

/// Workers of their own for the control protocol, which waits in them.
///
/// # Errors
/// When this program's own path is not known.
pub(crate) fn control_pool(config: &Config, node: &NodeConfig, volume: &VolumeConfig) -> Result<PoolConfig> {
    Ok(PoolConfig {
        workers: CONTROL_WORKERS,
        state_dir: config.local.run_dir.join(format!("{}.smbw", volume.name)),
        op_timeout: CONTROL_TIMEOUT,
        ..pool_config(config, node, volume)?
    })
}

fn pool_config(config: &Config, node: &NodeConfig, volume: &VolumeConfig) -> Result<PoolConfig> {
    let program = std::env::current_exe().context("cannot find own executable")?.with_file_name("csv-smbc");
    Ok(PoolConfig {
        workers: config.cluster.smb_workers,
        server: config.smb_addr(node, volume).ip(),
        port: config.smb_addr(node, volume).port(),
        share: csv_smb::names::share_of(&volume.name),
        user: SMB_USER.to_owned(),
        password_file: password_file(config),
        encrypt: config.cluster.smb_encrypt,
        program,
        state_dir: config.local.run_dir.join(format!("{}.smbc", volume.name)),
        op_timeout: Duration::from_millis(config.cluster.op_timeout_ms.min(10_000)),
    })
}

/// Starts the private smbd of a volume.
///
/// # Errors
/// When smbd is not installed, its port is taken, or it ends at once.
pub(crate) fn smbd(
    config: &Config,
    volume: &VolumeConfig,
    (mut addrs, path): (Vec<IpAddr>, PathBuf),
    events: &Arc<Events>,
) -> Result<Smbd> {
    let events = events.clone();
    // The node may have lost one since csvfs was started. The error of the last one tells most.
    while addrs.len() > 1 && !is_here(&addrs[0]) {
        addrs.remove(0);
    }
    let smbd = Smbd::start(
        SmbdConfig {
            share: csv_smb::names::share_of(&volume.name),
            path,
            addr: addrs.first().copied().unwrap_or(config.me().addr),
            more_addrs: addrs.into_iter().skip(1).collect(),
            port: config.smb_addr(config.me(), volume).port(),
            base_dir: config.local.state_dir.join("smb").join(&volume.name),
            run_dir: config.local.run_dir.join(format!("{}.smbd", volume.name)),
            encrypt: config.cluster.smb_encrypt,
            connections_max: NODES_MAX * (config.cluster.smb_workers + CONTROL_WORKERS) + STRANGERS_MAX,
            user: SMB_USER.to_owned(),
            password_file: password_file(config),
        },
        Box::new(move |message| events.report("smbd", message)),
    )?;
    Ok(smbd)
}

/// Opens the control service at the node's own address, or at another one of its networks while that is gone, and returns which.
///
/// # Errors
/// When the port is taken or a certificate is missing.
pub(crate) fn control(
    app: &App,
    smb: tokio::sync::mpsc::Receiver<tokio::io::DuplexStream>,
) -> Result<IpAddr> {
    let App { config, volume, .. } = app;
    let own = config.control_addr(config.me(), volume);
    let addr =
        std::iter::once(own.ip()).chain(config.listen.iter().copied()).find(is_here).unwrap_or(own.ip());
    listen(app, SocketAddr::new(addr, own.port()), smb).map(|()| addr)
}

fn is_here(addr: &IpAddr) -> bool {
    UdpSocket::bind((*addr, 0)).is_ok()
}

/// Opens it at a further address as well.
///
/// # Errors
/// As [`control`].
pub(crate) fn control_at(app: &App, addr: IpAddr) -> Result<()> {
    let port = app.config.control_addr(app.config.me(), &app.volume).port();
    // What comes by SMB the first one takes.
    let (_, nothing) = tokio::sync::mpsc::channel(1);
    listen(app, SocketAddr::new(addr, port), nothing)
}

fn listen(
    app: &App,
    addr: SocketAddr,
    smb: tokio::sync::mpsc::Receiver<tokio::io::DuplexStream>,
) -> Result<()> {
    let listener = TcpListener::bind(addr).with_context(|| {
        format!("cannot listen on {addr} (control_port in csv.toml): check whether the port is in use")
    })?;
    let (secrets_dir, place) = (app.config.local.secrets_dir.clone(), app.place.clone());
    let server = app.hidden.server.clone();
    let data = Arc::new(move |socket, tls| connection::serve(&server, socket, tls));
    let (_keep, shutdown) = tokio::sync::watch::channel(false);
    app.runtime.spawn(async move {
        let _keep = _keep;
        let doors = grpc::Doors { port: listener, smb, data };
        if let Err(error) = grpc::serve(place, doors, &secrets_dir, shutdown).await {
            tracing::error!(%error, "the control service stopped");
        }
    });
    Ok(())
}
