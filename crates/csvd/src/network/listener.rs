//! The server for other nodes' connections.

use crate::node::LocalNode;
use anyhow::Result;
use csv_net::{ServerHandle, ServerOptions};
use std::collections::BTreeSet;
use std::net::{IpAddr, SocketAddr};

#[derive(Debug, Default)]
pub(crate) struct Listener(tokio::sync::Mutex<Option<ServerHandle>>);

impl Listener {
    pub(crate) async fn start(&self, options: ServerOptions) -> Result<()> {
        *self.0.lock().await = Some(csv_net::serve(options).await?);
        Ok(())
    }

    pub(super) async fn listen_at(&self, addrs: &BTreeSet<SocketAddr>) {
        let Some(server) = &*self.0.lock().await else { return };
        for error in server.listen_at(addrs).await {
            tracing::debug!(%error, "an address does not exist yet");
        }
    }

    pub(crate) async fn stop(&self) {
        if let Some(server) = self.0.lock().await.take() {
            server.stop().await;
        }
    }
}

pub(crate) fn first_addr(node: &LocalNode) -> Result<SocketAddr> {
    let known = node.own_addresses(&node.db.read());
    let here = csv_node_tools::address::networks()?;
    let is_here = |addr: &IpAddr| addr.is_loopback() || here.iter().any(|net| net.addr() == *addr);
    let addr = match known.first().copied().filter(is_here) {
        Some(addr) => addr,
        // The host may have a new address, or have lost one of its networks.
        None => match csv_node_tools::address::of_node(&node.config) {
            Ok(new) if is_here(&new) => new,
            new => known.into_iter().find(is_here).map_or(new, Ok)?,
        },
    };
    Ok(SocketAddr::new(addr, node.config.cluster_port))
}
