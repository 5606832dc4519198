//! Where the other nodes are, who may connect, and at which addresses this node listens.

pub(crate) mod address_book;
pub(crate) mod clones;
pub(crate) mod listener;
pub(crate) mod own_address;
pub(crate) mod routes;
pub(crate) mod secrets;
pub(crate) mod trust;

use crate::node::{Callback, LocalNode};
use address_book::AddressBook;
use csv_cluster::networks::Networks;
use listener::Listener;
use own_address::AddressWatch;
use routes::Routes;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

/// Between checks while there are several networks, or an address to record.
const CHECK_OFTEN: Duration = Duration::from_millis(500);
const CHECK_RARELY: Duration = Duration::from_secs(5);

/// Starts the thread that follows changes of addresses. `on_change` is called when a route has changed.
pub(crate) fn watch(
    node: &LocalNode,
    book: Arc<AddressBook>,
    mut own: AddressWatch,
    listener: Arc<Listener>,
    routes: Arc<Routes>,
    on_change: Callback,
) {
    node.repeat("networks", move |node| {
        if !node.quorum.is_starting() && node.quorum.cut_off().is_some() {
            node.runtime.block_on(book.ask_around());
        }
        let is_recorded = own.check();
        let networks = Networks::of(&node.db.read());
        let with_port = |addr| SocketAddr::new(addr, node.config.cluster_port);
        let addrs = networks.addresses(node.me()).into_iter().map(with_port).collect();
        node.runtime.block_on(listener.listen_at(&addrs));
        if routes.choose(&networks) {
            on_change();
        }
        if networks.members.len() > 1 || !is_recorded { CHECK_OFTEN } else { CHECK_RARELY }
    });
}
