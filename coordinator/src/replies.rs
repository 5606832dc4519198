//! Sending replies, and keeping those of one session that may be asked for again: after a lost connection the
//! node sends its calls once more, and a call that changed something must be answered, not done again.
//! Bounded; the oldest go first. Calls that only read are not kept here, they are simply done again.

use crate::coordinator::Coordinator;
use crate::state::{CallRef, Core};
use csv_proto::{Reply, ServerMessage, server_message};
use rustix::io::Errno;
use std::collections::{HashMap, VecDeque};

#[derive(Debug)]
pub(crate) struct ReplyCache {
    max: usize,
    order: VecDeque<u64>,
    replies: HashMap<u64, Reply>,
}

impl ReplyCache {
    pub(crate) fn new(max: usize) -> ReplyCache {
        ReplyCache { max: max.max(1), order: VecDeque::new(), replies: HashMap::new() }
    }

    pub(crate) fn get(&self, id: u64) -> Option<&Reply> {
        self.replies.get(&id)
    }

    pub(crate) fn put(&mut self, mut reply: Reply) {
        // What may be cached under a lease is only certain at the time of the first reply.
        reply.lease = false;
        let id = reply.id;
        if self.replies.insert(id, reply).is_none() {
            self.order.push_back(id);
        }
        while self.order.len() > self.max {
            if let Some(oldest) = self.order.pop_front() {
                self.replies.remove(&oldest);
            }
        }
    }
}

impl Coordinator {
    /// Answers a call, unless its session is over.
    pub(crate) fn reply(&self, core: &mut Core, at: CallRef, mut reply: Reply) {
        self.fs.damage().note(reply.errno);
        if core.moving {
            self.quiet.notify_all();
            if reply.errno == Errno::INTR.raw_os_error() {
                reply = moved(at.id);
            }
        }
        let Some(session) = core.session(at.node, at.session) else { return };
        session.ended(at.id);
        core.send(at.node, server_message::Body::Reply(reply));
    }

    /// Says that a call is done which was done as it came, and for which no program waits.
    pub(crate) fn reply_soon(&self, core: &mut Core, at: CallRef) {
        let (epoch, reply) = (core.epoch.0, Reply { id: at.id, ..Reply::default() });
        let Some(session) = core.session(at.node, at.session) else { return };
        session.ended(at.id);
        if let Some(outbox) = &session.outbox {
            outbox.send_soon(ServerMessage { epoch, body: Some(server_message::Body::Reply(reply)) });
        }
    }
}

/// The call was not carried out: the volume moves.
pub(crate) fn moved(id: u64) -> Reply {
    Reply { id, errno: csv_proto::MOVED, ..Reply::default() }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_oldest_goes_first_and_a_repeat_carries_no_lease() {
        let mut cache = ReplyCache::new(2);
        for id in 1..=3 {
            cache.put(Reply { id, lease: true, ..Reply::default() });
        }
        assert!(cache.get(1).is_none());
        assert_eq!(cache.get(3).map(|reply| reply.lease), Some(false));
    }
}
