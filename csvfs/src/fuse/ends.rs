//! How an I/O of the hot path ends: with an answer, or with another try by the blocking way. Needs nothing of
//! the request loop, so that an I/O which the request loop could not wait for ends like any other.

use super::hidden::Hidden;
use super::hot::{Holds, Hot};
use super::slow::{Slow, WriteWhat};
use crate::client::state::count;
use csv_lun::{AlignedBuf, LunError};
use csv_sys::pool::Pool;
use std::sync::Arc;

/// See the module.
#[derive(Debug)]
pub(super) struct Ends {
    pub(super) slow: Slow,
    pub(super) hidden: Arc<Hidden>,
    /// What smbd does for other nodes must never wait behind this node's own requests, which may wait for them.
    pub(super) hidden_pool: Pool,
}

impl Ends {
    /// Answers the kernel, or has the I/O repeated. True when it succeeded.
    pub(super) fn finish(&self, hot: Hot, result: Result<(), LunError>) -> bool {
        if let Err(error) = result {
            tracing::debug!(%error, "the blocking way repeats it and finds out what is wrong");
            self.redo(hot);
            return false;
        }
        let (client, device) = (&self.slow.client, &self.slow.device);
        // The kernel knows nothing of a write for another node.
        if let Holds::Layout { inode, .. } = &hot.holds
            && hot.write
            && hot.for_other.is_some()
        {
            client.cached_pages.lease_broken(inode);
        }
        match hot.holds {
            // Writes for other nodes never extend the file, so they cannot be void.
            Holds::Layout { inode, token } if hot.write && hot.for_other.is_none() => {
                if !client.layouts.end_io(&inode, token, true) {
                    self.slow.write(hot.caller, inode, hot.buf, WriteWhat::plain(hot.offset, hot.len));
                    return false;
                }
            }
            holds @ (Holds::Layout { .. } | Holds::Blocks(_)) => holds.end(client, hot.write),
        }
        if hot.write {
            device.wrote(hot.unique, hot.len);
        } else {
            device.reply(hot.unique, &hot.buf[hot.skip..hot.skip + hot.len]);
        }
        client.blocks.bufs.put(hot.buf);
        // What is done for another node counts there.
        if hot.for_other.is_none() {
            let counts = &client.counts;
            let (number, bytes) = match hot.write {
                true => (&counts.direct_writes, &counts.direct_write_bytes),
                false => (&counts.direct_reads, &counts.direct_read_bytes),
            };
            count(number, 1);
            count(bytes, hot.len as u64);
        }
        true
    }

    /// Gives a hot I/O to the blocking way, which finds out what there is to do.
    pub(super) fn redo(&self, hot: Hot) {
        let client = &self.slow.client;
        if let Some(nodeid) = hot.for_other {
            hot.holds.end(client, false);
            if hot.write {
                return self.hidden_write(hot.unique, nodeid, hot.offset, hot.len, hot.buf);
            }
            client.blocks.bufs.put(hot.buf);
            return self.hidden_read(hot.unique, nodeid, hot.offset, hot.len);
        }
        let Holds::Layout { inode, token } = hot.holds else { return };
        client.layouts.end_io(&inode, token, false);
        if hot.write {
            self.slow.write(hot.caller, inode, hot.buf, WriteWhat::plain(hot.offset, hot.len));
        } else {
            self.slow.read(hot.caller, inode, hot.offset, hot.len);
            client.blocks.bufs.put(hot.buf);
        }
    }

    pub(super) fn hidden_read(&self, unique: u64, nodeid: u64, offset: u64, len: usize) {
        let (hidden, device) = (self.hidden.clone(), self.slow.device.clone());
        self.hidden_pool.run(move || match hidden.read(nodeid, offset, len) {
            Ok(data) => device.reply(unique, &data),
            Err(errno) => device.error(unique, errno),
        });
    }

    pub(super) fn hidden_write(&self, unique: u64, nodeid: u64, offset: u64, len: usize, buf: AlignedBuf) {
        let (hidden, device, client) =
            (self.hidden.clone(), self.slow.device.clone(), self.slow.client.clone());
        self.hidden_pool.run(move || {
            let outcome = hidden.write(nodeid, offset, &buf[..len]);
            client.blocks.bufs.put(buf);
            match outcome {
                Ok(()) => device.wrote(unique, len),
                Err(errno) => device.error(unique, errno),
            }
        });
    }
}
