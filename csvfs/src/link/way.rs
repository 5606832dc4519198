//! Which way the control protocol takes to the coordinator on another node.
//!
//! ```text
//!          the port cannot be reached, and SMB can
//!   Port ───────────────────────────────────────────► Smb
//!        ◄─────────────────────────────────────────── (looked every PORT_LOOK)
//!                    the port can be reached
//! ```
//!
//! An administrator may say which way it is to be (`csvctl volume control`). Whenever the way changes, the
//! connection is made anew, and the session resumes: calls under way are sent again under their numbers,
//! nothing is lost. The port counts as reached when TLS has got through, and SMB is not left before that.

use crate::client::io::data_link::Dial;
use crate::client::io::frames::FrameStream;
use crate::client::state::control::Control;
use crate::wire;
use anyhow::{Context, Result, bail};
use csv_coordinator::grpc::Carrier;
use csv_net::{Peer, Secrets};
use csv_proto::callers;
use csv_smb::pool::{PoolConfig, SmbPool};
use csv_types::NodeId;
use csv_types::admin::{ControlChoice, ControlWay};
use rustix::net::sockopt;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;
use tokio::net::TcpStream;
use tokio::sync::watch;
use tokio_rustls::rustls::ClientConfig;
use tonic::transport::{Channel, Endpoint};

/// How long a server has for taking a connection. Calls wait meanwhile, where the port is blocked; the kernel
/// of a node that shares a LUN with this one answers within a millisecond.
const DIAL_MAX: Duration = Duration::from_millis(400);
/// The same, where there is no other way.
const DIAL_ONLY_MAX: Duration = Duration::from_secs(3);
/// While the control protocol goes by SMB, the port is tried again and again after this time.
const PORT_LOOK: Duration = Duration::from_secs(5);
/// The answers to reports come more often than that; where they do not, the coordinator has to answer something else.
const KEEPALIVE: Duration = Duration::from_secs(10);
const KEEPALIVE_TIMEOUT: Duration = Duration::from_secs(20);
/// Time for the handshakes, on a busy machine.
const HANDSHAKE_MAX: Duration = Duration::from_secs(10);
/// Shorter, because I/O that holds layouts waits for it, and SMB can take over.
const DATA_HANDSHAKE_MAX: Duration = Duration::from_secs(3);
/// What is sent must be acknowledged by the coordinator's kernel within this time, or its machine has vanished.
const UNACKED_MAX_MS: u32 = 5_000;

/// A connection by which no session has begun yet.
#[derive(Debug)]
pub(crate) struct Reached {
    pub(crate) channel: Channel,
    pub(crate) way: ControlWay,
    /// Why it is not the port.
    pub(crate) why: String,
}

/// The coordinator, and how it is told from others.
#[derive(Debug)]
struct Server {
    node: NodeId,
    port: SocketAddr,
    endpoint: Endpoint,
    tls: Arc<ClientConfig>,
    secrets_dir: PathBuf,
}

/// The ways to one coordinator.
#[derive(Debug)]
pub(crate) struct Ways {
    server: Arc<Server>,
    smb: PoolConfig,
    /// Made when it is needed first.
    pool: Option<Arc<SmbPool>>,
    choice: watch::Receiver<ControlChoice>,
    /// The port can be reached again, by this connection.
    found: Option<Channel>,
}

impl Ways {
    /// `secrets_dir`: see [`csv_net::write_secrets`].
    ///
    /// # Errors
    /// This node's certificate cannot be used.
    pub(crate) fn new(
        control: &Control,
        (node, port): (NodeId, SocketAddr),
        smb: PoolConfig,
        secrets_dir: &Path,
    ) -> Result<Ways> {
        let server = Arc::new(Server::new((node, port), secrets_dir)?);
        Ok(Ways { server, smb, pool: None, choice: control.choice.subscribe(), found: None })
    }

    /// Connects the way that was chosen, or the better of those that work.
    ///
    /// # Errors
    /// The coordinator cannot be reached now.
    pub(crate) async fn reach(&mut self) -> Result<Reached> {
        let choice = *self.choice.borrow_and_update();
        if let Some(channel) = self.found.take() {
            self.end_workers();
            return Ok(by_port(channel));
        }
        let limit = match choice {
            ControlChoice::Smb => return self.by_smb("on request".to_owned()).await,
            ControlChoice::Auto => DIAL_MAX,
            ControlChoice::Port => DIAL_ONLY_MAX,
        };
        match self.server.connect(limit).await {
            Ok(channel) => {
                self.end_workers();
                Ok(by_port(channel))
            }
            Err(error) if choice == ControlChoice::Port => Err(error),
            Err(error) => match self.by_smb(format!("{error:#}")).await {
                Ok(reached) => Ok(reached),
                Err(smb) => bail!("{error:#}; over SMB: {smb:#}"),
            },
        }
    }

    async fn by_smb(&mut self, why: String) -> Result<Reached> {
        // Without a server there a worker would be started for nothing at each try.
        drop(dial(SocketAddr::new(self.smb.server, self.smb.port), DIAL_MAX).await?);
        let pool = match &self.pool {
            Some(pool) => pool.clone(),
            None => self.pool.insert(Arc::new(SmbPool::new(self.smb.clone())?)).clone(),
        };
        let carrier = Carrier::Smb(wire::open(pool).await?);
        let channel = self.server.shake_hands(carrier).await?;
        Ok(Reached { channel, way: ControlWay::Smb, why })
    }

    /// Opens data connections to the port, from threads outside the runtime in which this is called.
    pub(crate) fn data_dial(&self) -> Dial {
        let (server, runtime) = (self.server.clone(), tokio::runtime::Handle::current());
        Arc::new(move || runtime.block_on(server.connect_data()))
    }

    /// SMB is not needed any more. The end of a worker is waited for.
    fn end_workers(&mut self) {
        if let Some(pool) = self.pool.take() {
            tokio::task::spawn_blocking(move || drop(pool));
        }
    }

    /// Waits until another way is better than this one.
    pub(crate) async fn better_than(&mut self, way: ControlWay) {
        loop {
            let choice = *self.choice.borrow_and_update();
            let right = match choice {
                ControlChoice::Auto => true,
                ControlChoice::Port => way == ControlWay::Port,
                ControlChoice::Smb => way == ControlWay::Smb,
            };
            if !right {
                return;
            }
            let looks = choice == ControlChoice::Auto && way == ControlWay::Smb;
            tokio::select! {
                changed = self.choice.changed() => if changed.is_err() {
                    return std::future::pending().await;
                },
                channel = self.server.port_again(), if looks => {
                    self.found = Some(channel);
                    return;
                }
            }
        }
    }
}

fn by_port(channel: Channel) -> Reached {
    Reached { channel, way: ControlWay::Port, why: String::new() }
}

async fn dial(addr: SocketAddr, limit: Duration) -> Result<TcpStream> {
    match tokio::time::timeout(limit, callers::connect(addr)).await {
        Ok(connected) => connected.with_context(|| format!("{addr} cannot be reached")),
        Err(_) => bail!("{addr} is not responding"),
    }
}

/// Shakes hands with the control service of a node, and leaves again.
///
/// # Errors
/// A certificate cannot be used, or is refused. A port that cannot be reached is no error, since there are other ways.
pub(crate) async fn try_port(of: (NodeId, SocketAddr), secrets_dir: &Path) -> Result<()> {
    let server = Server::new(of, secrets_dir)?;
    match dial(server.port, DIAL_ONLY_MAX).await {
        Ok(stream) => {
            let shaken = server.shake_hands(Carrier::Tcp(stream)).await;
            shaken.map(drop).with_context(|| format!("cannot connect to {}", server.port))
        }
        Err(error) => {
            tracing::debug!("{error:#}");
            Ok(())
        }
    }
}

impl Server {
    fn new((node, port): (NodeId, SocketAddr), secrets_dir: &Path) -> Result<Server> {
        let endpoint = Endpoint::from_shared(format!("http://{port}"))?
            .initial_stream_window_size(8 << 20)
            .initial_connection_window_size(16 << 20)
            .http2_keep_alive_interval(KEEPALIVE)
            .keep_alive_timeout(KEEPALIVE_TIMEOUT)
            .keep_alive_while_idle(true);
        let (tls, secrets_dir) = (Secrets::load(secrets_dir)?.client(), secrets_dir.to_owned());
        Ok(Server { node, port, endpoint, tls, secrets_dir })
    }

    async fn connect(&self, limit: Duration) -> Result<Channel> {
        let stream = dial(self.port, limit).await?;
        stream.set_nodelay(true)?;
        sockopt::set_tcp_user_timeout(&stream, UNACKED_MAX_MS)?;
        let shaken = self.shake_hands(Carrier::Tcp(stream)).await;
        shaken.with_context(|| format!("{} accepts connections, but none works", self.port))
    }

    async fn connect_data(&self) -> Result<FrameStream> {
        let mut config = ClientConfig::clone(&self.tls);
        config.alpn_protocols = vec![csv_proto::DATA_PROTOCOL.to_vec()];
        let stream = dial(self.port, DIAL_MAX).await?;
        stream.set_nodelay(true)?;
        let shaken = tokio::time::timeout(DATA_HANDSHAKE_MAX, csv_net::shake_hands(Arc::new(config), stream));
        let (stream, peer) = shaken.await.context("no response to the handshake")??;
        self.check_peer(&peer).map_err(anyhow::Error::msg)?;
        let (socket, tls) = stream.into_inner();
        Ok(FrameStream::new(socket.into_std()?, tls.into())?)
    }

    fn check_peer(&self, peer: &Peer) -> Result<(), String> {
        match csv_net::node_of(&self.secrets_dir, peer)? {
            node if node == self.node => Ok(()),
            node => Err(format!("reached node {node} instead of {}", self.node)),
        }
    }

    async fn shake_hands(&self, carrier: Carrier) -> Result<Channel> {
        let connected = carrier.connect(&self.endpoint, self.tls.clone(), |peer| self.check_peer(peer));
        Ok(tokio::time::timeout(HANDSHAKE_MAX, connected).await.context("no response to the handshake")??)
    }

    async fn port_again(&self) -> Channel {
        loop {
            tokio::time::sleep(PORT_LOOK).await;
            if let Ok(channel) = self.connect(DIAL_MAX).await {
                return channel;
            }
        }
    }
}
