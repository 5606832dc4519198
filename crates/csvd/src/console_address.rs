//! Keeps the console's address on its node from the stop of its group until csvd exits, so that a browser can follow a shutdown of
//! the cluster to its end (decision 078). No group starts during a shutdown, so no other node takes the address.

use crate::admin::Current;
use crate::node::LocalNode;
use csv_cluster::db::{CONSOLE_ADDRESS, ClusterDb, ResourceState};
use csv_resource_host::types::ip::Lease;
use csv_types::NodeId;
use std::collections::BTreeMap;
use std::sync::mpsc::{Receiver, RecvTimeoutError};
use std::time::{Duration, Instant};

const CHECK_EVERY: Duration = Duration::from_millis(100);
const RENEW_EVERY: Duration = Duration::from_secs(1);

#[derive(Debug, Clone, PartialEq, Eq)]
enum Hold {
    None,
    /// The resource, with these properties, has the address on this node.
    ByResource(BTreeMap<String, String>),
    /// A shutdown has taken it offline since.
    ByLease(BTreeMap<String, String>),
}

impl Hold {
    fn next(self, db: &ClusterDb, me: NodeId, has_quorum: bool) -> Hold {
        let Some((resource, node)) = db.resources.get(CONSOLE_ADDRESS).zip(db.nodes.get(&me)) else {
            return Hold::None;
        };
        let Some(group) = db.groups.get(&resource.group) else { return Hold::None };
        let is_here = group.owner == Some(me) && db.group_owner_stands(group);
        // Without quorum, a node that has not finished cannot tell whether the others have started again.
        let is_ending = node.stops_with_all && group.want_online && (has_quorum || !node.stands());
        match self {
            _ if is_here && resource.status.state == ResourceState::Online => {
                Hold::ByResource(resource.properties.clone())
            }
            Hold::ByResource(_) if is_here && is_ending && resource.status.state != ResourceState::Failed => {
                self
            }
            Hold::ByResource(properties) | Hold::ByLease(properties)
                if is_ending && group.owner.is_none() =>
            {
                Hold::ByLease(properties)
            }
            Hold::None | Hold::ByResource(_) | Hold::ByLease(_) => Hold::None,
        }
    }
}

/// Returns, and removes the address, when the sender of `end` is dropped.
pub(crate) fn keep(node: &Current<LocalNode>, end: &Receiver<()>) {
    let (mut hold, mut lease, mut renewed) = (Hold::None, None::<Lease>, Instant::now());
    while end.recv_timeout(CHECK_EVERY) == Err(RecvTimeoutError::Timeout) {
        hold = node().map_or(Hold::None, |node| {
            let has_quorum = node.quorum.cut_off().is_none();
            hold.next(&node.db.read(), node.me(), has_quorum)
        });
        let Hold::ByLease(properties) = &hold else {
            lease = None;
            continue;
        };
        let outcome = match &lease {
            None => Lease::take(properties).map(|taken| lease = Some(taken)),
            Some(_) if renewed.elapsed() < RENEW_EVERY => continue,
            Some(lease) => lease.renew(),
        };
        renewed = Instant::now();
        if let Err(why) = outcome {
            tracing::warn!("the console's address is not kept for the rest of the shutdown: {why}");
            hold = Hold::None;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use csv_cluster::db::Command;
    use csv_requests::testbed::{Bed, n};

    #[test]
    fn only_the_last_holder_keeps_the_address_and_only_in_a_shutdown() {
        let mut bed = Bed::nodes(2);
        bed.machine(CONSOLE_ADDRESS, 1);
        bed.db.resources.get_mut(CONSOLE_ADDRESS).unwrap().status.state = ResourceState::Online;
        let held = Hold::None.next(&bed.db, n(1), true);
        assert!(matches!(held, Hold::ByResource(_)));
        assert_eq!(Hold::None.next(&bed.db, n(2), true), Hold::None);

        bed.db.resources.get_mut(CONSOLE_ADDRESS).unwrap().status.state = ResourceState::Offline;
        bed.db.groups.get_mut(CONSOLE_ADDRESS).unwrap().owner = None;
        assert_eq!(held.clone().next(&bed.db, n(1), true), Hold::None, "its group was only stopped");
        bed.ok(Command::ClusterShutdown { reason: String::new() });
        assert_eq!(Hold::None.next(&bed.db, n(2), true), Hold::None);
        let leased = held.next(&bed.db, n(1), true);
        assert!(matches!(leased, Hold::ByLease(_)));
        assert_eq!(leased.clone().next(&bed.db, n(1), false), Hold::None, "the node is partitioned");

        let (node, incarnation) = (n(1), bed.db.nodes[&n(1)].incarnation);
        bed.ok(Command::NodeDown { node, incarnation, reason: String::new(), planned: true });
        assert_eq!(leased.clone().next(&bed.db, n(1), false), leased);
        bed.db.groups.get_mut(CONSOLE_ADDRESS).unwrap().owner = Some(n(2));
        assert_eq!(leased.next(&bed.db, n(1), true), Hold::None, "the cluster has started again");
    }
}
