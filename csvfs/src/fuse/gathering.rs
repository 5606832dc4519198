//! The requests about files with a write delegation (decision 083).
//!
//! Appends and changes of attributes are answered here. A request that must see them is held until they have been sent, and then
//! returns to the request loop, in its order.

use super::abi::{self, AttrOut, InHeader, IoIn, SetAttrIn, SetXattrIn};
use super::device::Device;
use super::hot::caller;
use crate::client::VolumeClient;
use crate::client::cache::delegations::{Offer, Reason, allows_gathering};
use crate::client::channel::Caller;
use crate::client::channel::unanswered::SENT_AGAIN;
use crate::client::inode::Inode;
use csv_lun::AlignedBuf;
use csv_proto::{Attr, SetAttr, mode_of_acl};
use rustix::io::Errno;
use std::collections::HashMap;
use std::sync::Arc;
use std::sync::mpsc::{Receiver, Sender, channel};
use std::time::{Duration, Instant};

/// How often held requests are checked for a timeout or a killed process.
pub(super) const HELD_CHECK: Duration = Duration::from_millis(100);

/// A request as it was received.
#[derive(Debug)]
pub(super) struct Held {
    pub(super) header: InHeader,
    pub(super) head: [u8; abi::WRITE_HEAD_BYTES],
    pub(super) payload: AlignedBuf,
    pub(super) size: usize,
    pub(super) since: Instant,
}

/// What the request loop must do with a request.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Verdict {
    Answered,
    /// Give it to [`Gathering::hold`].
    Hold,
    /// Handle it as any other.
    Pass,
}

#[derive(Debug)]
pub(super) struct Gathering {
    device: Arc<Device>,
    client: Arc<VolumeClient>,
    held: HashMap<u64, Vec<Held>>,
    report: Sender<(u64, Result<(), Errno>)>,
    sent: Receiver<(u64, Result<(), Errno>)>,
    checked_at: Instant,
}

impl Gathering {
    pub(super) fn new(device: Arc<Device>, client: Arc<VolumeClient>) -> Gathering {
        let (report, sent) = channel();
        Gathering { device, client, held: HashMap::new(), report, sent, checked_at: Instant::now() }
    }

    pub(super) fn is_holding(&self) -> bool {
        !self.held.is_empty()
    }

    pub(super) fn holds(&self, nodeid: u64) -> bool {
        self.held.contains_key(&nodeid)
    }

    /// `body` follows the header. Of a write it has only the fixed part, and `data` has the rest.
    pub(super) fn examine(&self, header: &InHeader, inode: &Inode, body: &[u8], data: &[u8]) -> Verdict {
        if is_unaffected(header.opcode, body) {
            return Verdict::Pass;
        }
        if self.holds(header.nodeid) {
            return Verdict::Hold;
        }
        let reason = match (self.answer(header, inode, body, data), header.opcode) {
            (Offer::Taken(reply), _) => {
                self.device.reply(header.unique, &reply);
                return Verdict::Answered;
            }
            (Offer::Later, _) => Reason::Full,
            (Offer::Refused, abi::FLUSH | abi::FSYNC) => Reason::Sync,
            (Offer::Refused, _) => Reason::End,
        };
        let (client, report, nodeid) = (self.client.clone(), self.report.clone(), header.nodeid);
        let done = move |outcome| {
            let _loop_has_ended = report.send((nodeid, outcome));
            client.turns.after_requests(Box::new(|| ()));
        };
        match (self.client.gatherer.try_send(inode.file, reason, Box::new(done)), reason) {
            (Ok(()), _) => Verdict::Hold,
            // The buffer has been sent in the meantime.
            (Err(_), Reason::Full) => self.examine(header, inode, body, data),
            (Err(_), Reason::Sync | Reason::End) => Verdict::Pass,
        }
    }

    pub(super) fn hold(&mut self, request: Held) {
        self.held.entry(request.header.nodeid).or_default().push(request);
    }

    /// The held requests that can be handled now. A write whose predecessors are lost fails with their error.
    pub(super) fn released(&mut self) -> Vec<Held> {
        let mut released = Vec::new();
        for (nodeid, outcome) in self.sent.try_iter() {
            for request in self.held.remove(&nodeid).unwrap_or_default() {
                match outcome {
                    Err(errno) if request.header.opcode == abi::WRITE => {
                        self.device.error(request.header.unique, errno)
                    }
                    _ => released.push(request),
                }
            }
        }
        if self.checked_at.elapsed() >= HELD_CHECK {
            self.checked_at = Instant::now();
            self.end_hopeless();
        }
        released
    }

    /// A release waits however long it takes, because it ends the delegation.
    fn end_hopeless(&mut self) {
        for requests in self.held.values_mut() {
            requests.retain(|Held { header, since, .. }| {
                let errno = match header.opcode {
                    abi::RELEASE => return true,
                    _ if since.elapsed() >= self.client.op_timeout => Errno::IO,
                    abi::FLUSH => return true,
                    _ if self.client.chan.is_killed(caller(header)) => Errno::INTR,
                    _ => return true,
                };
                self.device.error(header.unique, errno);
                false
            });
        }
    }

    fn answer(&self, header: &InHeader, inode: &Inode, body: &[u8], data: &[u8]) -> Offer<Vec<u8>> {
        let (delegations, file) = (&self.client.delegations, inode.file);
        let shown = |attr: Attr| {
            inode.pages.lock().size_shown(attr.size);
            abi::attr_out(&AttrOut { ino: file.ino, generation: file.generation, attr }, Duration::ZERO)
        };
        let offer = match header.opcode {
            _ if header.unique & SENT_AGAIN != 0 => None,
            abi::WRITE => IoIn::parse(body).map(|io| self.append(header, inode, io, data)),
            abi::GETATTR => delegations.attr(file).map(|attr| Offer::Taken(shown(attr))),
            abi::SETATTR => {
                SetAttrIn::parse(body).map(|set| delegations.set_attr(file, set.change).map(shown))
            }
            abi::SETXATTR => SetXattrIn::parse(body)
                .filter(|set| set.flags == 0)
                .and_then(|set| mode_of_acl(set.name, set.value))
                .map(|mode| {
                    let sticky = delegations.attr(file).map_or(0, |attr| attr.mode & libc::S_ISVTX);
                    delegations
                        .set_attr(file, SetAttr { mode: Some(mode | sticky), ..SetAttr::default() })
                        .map(|_| Vec::new())
                }),
            _ => None,
        };
        offer.unwrap_or(Offer::Refused)
    }

    fn append(&self, header: &InHeader, inode: &Inode, io: IoIn, data: &[u8]) -> Offer<Vec<u8>> {
        let who = Caller { handle: io.handle, ..caller(header) };
        let is_plain = allows_gathering(io.open_flags) && io.io_flags & abi::WRITE_CACHE == 0;
        if !is_plain
            || inode.pages.lock().ends.zeros_before(u64::MAX).is_some()
            || self.client.guests.writes_for_guest(who)
            || self.client.files.lost.bars_write(who, inode.file)
        {
            return Offer::Refused;
        }
        let offset = (io.open_flags.cast_signed() & libc::O_APPEND == 0).then_some(io.offset);
        self.client.delegations.append(inode.file, (io.handle, header.unique), offset, data).map(|()| {
            inode.pages.lock().size.written(io.offset + u64::from(io.size));
            abi::write_out(io.size).to_vec()
        })
    }
}

/// True for a request that neither sees nor changes what is gathered.
fn is_unaffected(opcode: u32, body: &[u8]) -> bool {
    match opcode {
        abi::GETXATTR
        | abi::LISTXATTR
        | abi::GETLK
        | abi::SETLK
        | abi::SETLKW
        | abi::STATFS
        | abi::FORGET => true,
        abi::IOCTL => {
            !matches!(abi::ioctl_command(body), Some(csv_lun::disk::OPCODE | csv_lun::ranges::OPCODE))
        }
        _ => false,
    }
}
