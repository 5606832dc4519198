//! What administrators ask a coordinator, and order.

use crate::calls::Done;
use crate::coordinator::Coordinator;
use crate::hidden::id_in;
use crate::options::Order;
use csv_layout::Extent;
use csv_proto::server_message;
use csv_types::{ByteRange, NodeId};
use rustix::io::Errno;

/// Extents and holes in one page of a map. That many always fit into a message.
const MAP_PAGE_EXTENTS: usize = 16_384;

impl Coordinator {
    /// The state that each node reported last, as JSON.
    #[must_use]
    pub fn states(&self) -> Vec<String> {
        let core = self.core.lock();
        core.sessions.values().map(|s| s.state_json.clone()).filter(|state| !state.is_empty()).collect()
    }

    /// An administrator's order: told to the nodes at once; with redirection every layout is taken back too.
    pub fn order(&self, order: Order) {
        let core = &mut *self.core.lock();
        if let Some(on) = order.redirect {
            match order.node {
                None => {
                    core.redirect_all = on;
                    core.redirect_nodes.clear();
                }
                Some(node) if on => {
                    core.redirect_nodes.insert(node);
                }
                Some(node) => {
                    core.redirect_nodes.remove(&node);
                }
            }
            let whom = order.node.map_or_else(|| "all nodes".to_owned(), |node| self.name(node));
            let what = if on { "on" } else { "off" };
            self.event("redirect", format!("file-system redirection {what} for {whom}, on request"));
        }
        if let Some(on) = order.maintenance {
            core.maintenance = on;
            self.maintenance.send_replace(on);
            let what = if on { "on: data operations wait" } else { "off" };
            self.event("maintenance", format!("maintenance {what}, on request"));
        }
        let nodes: Vec<NodeId> = core.sessions.keys().copied().collect();
        for node in nodes {
            core.send(node, server_message::Body::ModeOrder(core.mode_order(node)));
        }
        if order.redirect == Some(true) || order.maintenance == Some(true) {
            self.spawn(|co| async move { co.recall_everything().await });
        }
    }

    /// One page of a file's map from `offset` on, and the offset of the next page, if any. Blocks.
    ///
    /// # Errors
    /// As lookup; EOPNOTSUPP when the file is kept in a way that has no plain place.
    pub fn map_path(&self, path: &[u8], offset: u64) -> Result<(Vec<Extent>, Option<u64>), Errno> {
        let mut file = self.fs.root();
        for name in path.split(|byte| *byte == b'/').filter(|name| !name.is_empty()) {
            let attr = self.fs.lookup(file, name)?;
            file = id_in(attr.file)?;
        }
        let size = self.fs.attr(file)?.size;
        let page = self.fs.map_first(file, ByteRange::new(offset, size), MAP_PAGE_EXTENTS);
        let extents = page.map_err(|error| match error {
            crate::hidden::MapError::NotLendable(_) => Errno::OPNOTSUPP,
            crate::hidden::MapError::Errno(errno) => errno,
        })?;
        let next = extents.last().map(Extent::end).filter(|end| *end < size);
        Ok((extents, next))
    }

    /// The state that nodes reported, for a call.
    pub(crate) fn order_from(&self, node: NodeId, order: csv_proto::AdminOrder) -> Done {
        tracing::info!(%node, ?order, "received a command over the control protocol");
        self.order(crate::options::Order {
            redirect: order.redirect,
            maintenance: order.maintenance,
            node: order.node.map(NodeId),
        });
        Done::nothing()
    }
}
