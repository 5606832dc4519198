//! One data connection to the coordinator, from the dial until it breaks or is idle.
//!
//! Its thread connects, receives the replies and completes their transfers. A thread that submits small requests also sends them,
//! which saves a thread switch. It leaves large ones to the connection's thread, so that the FUSE request loop stays free for
//! metadata.
//!
//! Every transfer completes exactly once. When the connection ends, one that was not begun is `Rejected`, and any other `Unknown`.

use super::frames::{Frame, FrameStream, REPLY_BYTES, REQUEST_BYTES, WINDOW_BYTES, WINDOW_REQUESTS, Waker};
use super::right::Target;
use crate::client::state::{Counts, count};
use csv_proto::{DataReply, DataRequest};
use csv_smb::jobs::{NotDone, Transfer};
use parking_lot::Mutex;
use rustix::event::{PollFd, PollFlags};
use std::collections::{BTreeMap, VecDeque};
use std::io::{self, ErrorKind};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

/// Half of the default `recall_ms`: a request holds its layout, and a node that returns one late is fenced.
const REPLY_LIMIT: Duration = Duration::from_secs(5);
/// An idle connection would cost a thread at each end.
pub(crate) const IDLE_LIMIT: Duration = Duration::from_secs(10);
const CHECK_EVERY: Duration = Duration::from_millis(400);
/// A submitter sends at most this much data itself.
const INLINE_BYTES_MAX: usize = 128 << 10;

/// Connects to the coordinator. It may block.
pub(crate) type Dial = Arc<dyn Fn() -> anyhow::Result<FrameStream> + Send + Sync>;

/// A read into all of the transfer's sink, or a write of all of its source.
pub(crate) struct Job {
    pub(crate) target: Target,
    pub(crate) offset: u64,
    pub(crate) is_write: bool,
    pub(crate) transfer: Box<dyn Transfer>,
}

struct Sent {
    transfer: Box<dyn Transfer>,
    is_write: bool,
    len: usize,
    since: Instant,
}

#[derive(Default)]
struct Queue {
    jobs: VecDeque<Job>,
    /// The data of the writes among them.
    bytes: usize,
    is_closed: bool,
}

/// The established connection.
struct Wire {
    stream: FrameStream,
    /// By ID, and so the oldest first.
    sent: BTreeMap<u64, Sent>,
    sent_bytes: usize,
    last_id: u64,
    /// The request with the last ID, while the socket has not taken all of it.
    outgoing: Option<Frame<REQUEST_BYTES>>,
    incoming: (Frame<REPLY_BYTES>, Option<DataReply>),
    /// Why a submitter could not send.
    error: Option<io::Error>,
}

pub(crate) struct DataLink {
    queue: Mutex<Queue>,
    wire: Mutex<Option<Wire>>,
    waker: Waker,
    is_connected: AtomicBool,
    has_replied: AtomicBool,
    counts: Arc<Counts>,
}

impl std::fmt::Debug for DataLink {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("DataLink").field("is_connected", &self.is_connected).finish_non_exhaustive()
    }
}

impl DataLink {
    /// Jobs can be submitted immediately. `ended` runs before the remaining ones fail. It gets an error if the connection never worked.
    pub(crate) fn start(
        dial: Dial,
        counts: Arc<Counts>,
        ended: impl FnOnce(&Arc<DataLink>, anyhow::Result<()>) + Send + 'static,
    ) -> io::Result<Arc<DataLink>> {
        let link = Arc::new(DataLink {
            queue: Mutex::default(),
            wire: Mutex::default(),
            waker: Waker::new()?,
            is_connected: false.into(),
            has_replied: false.into(),
            counts,
        });
        let own = link.clone();
        std::thread::Builder::new().name("data-link".into()).spawn(move || {
            let outcome = dial().and_then(|stream| Ok(own.run(stream)?));
            if let Err(error) = &outcome {
                tracing::debug!("the data connection has ended: {error:#}");
            }
            ended(&own, if own.has_replied.load(Ordering::Relaxed) { Ok(()) } else { outcome });
            own.fail_jobs();
        })?;
        Ok(link)
    }

    pub(crate) fn is_connected(&self) -> bool {
        self.is_connected.load(Ordering::Relaxed)
    }

    /// Queues a job for the next [`DataLink::flush`], or returns it if the connection has ended. A job is rejected if its target
    /// becomes overdue while it waits.
    pub(crate) fn submit(&self, job: Job) -> Result<(), Job> {
        let mut queue = self.queue.lock();
        if queue.is_closed {
            return Err(job);
        }
        queue.bytes += job.transfer.source().len();
        queue.jobs.push_back(job);
        Ok(())
    }

    /// Sends the queued jobs, or has them sent. Never blocks.
    pub(crate) fn flush(&self) {
        let is_small = self.queue.lock().bytes <= INLINE_BYTES_MAX;
        let send =
            |wire: &mut Wire| wire.send(&self.queue).map_err(|error| wire.error = Some(error)) == Ok(true);
        if !(is_small && self.wire.try_lock().is_some_and(|mut wire| wire.as_mut().is_some_and(send))) {
            self.waker.wake();
        }
    }

    /// Ends the connection without waiting for replies.
    pub(crate) fn close(&self) {
        self.queue.lock().is_closed = true;
        self.waker.wake();
    }

    fn run(&self, stream: FrameStream) -> io::Result<()> {
        let socket = stream.socket().clone();
        *self.wire.lock() = Some(Wire::new(stream));
        self.is_connected.store(true, Ordering::Relaxed);
        let (mut used_at, mut checked_at, mut is_readable) = (Instant::now(), Instant::now(), false);
        loop {
            let mut locked = self.wire.lock();
            let wire = locked.as_mut().ok_or(ErrorKind::NotConnected)?;
            if std::mem::take(&mut is_readable) {
                wire.stream.expect_input();
            }
            let (is_flushed, reply) = (wire.send(&self.queue)?, wire.receive()?);
            let oldest = wire.sent.first_key_value().map(|(_, sent)| sent.since);
            let (now, has_reply) = (Instant::now(), reply.is_some());
            if oldest.is_none() && !has_reply && now > used_at + IDLE_LIMIT {
                // Under the wire's lock, so that no submitter sends in between.
                let mut queue = self.queue.lock();
                queue.is_closed |= queue.jobs.is_empty();
            }
            drop(locked);
            if let Some((sent, reply)) = reply {
                self.complete(sent, reply);
                used_at = now;
            }
            if oldest.is_some_and(|since| now > since + REPLY_LIMIT) {
                return Err(io::Error::new(ErrorKind::TimedOut, "the coordinator did not reply in time"));
            }
            if self.queue.lock().is_closed {
                return Ok(());
            }
            if now > checked_at + CHECK_EVERY {
                checked_at = now;
                let overdue = self.queue.lock().take_overdue(now);
                overdue.into_iter().for_each(|job| job.transfer.done(Err(NotDone::Rejected)));
            }
            if !has_reply {
                let events = if is_flushed { PollFlags::IN } else { PollFlags::IN | PollFlags::OUT };
                let found = self.waker.wait([PollFd::new(&*socket, events)], CHECK_EVERY);
                is_readable = !(found - PollFlags::OUT).is_empty();
            }
        }
    }

    fn complete(&self, sent: Sent, reply: DataReply) {
        self.has_replied.store(true, Ordering::Relaxed);
        if reply.errno != 0 {
            tracing::debug!(reply.errno, "the coordinator has refused a redirected I/O");
            return sent.transfer.done(Err(NotDone::Rejected));
        }
        let moved = if sent.is_write { sent.len } else { reply.len as usize };
        count(&self.counts.port_bytes, moved as u64);
        sent.transfer.done(Ok(moved));
    }

    fn fail_jobs(&self) {
        let queued =
            std::mem::replace(&mut *self.queue.lock(), Queue { is_closed: true, ..Queue::default() });
        let sent = self.wire.lock().take().map(|wire| wire.sent).unwrap_or_default();
        sent.into_values().for_each(|sent| sent.transfer.done(Err(NotDone::Unknown)));
        queued.jobs.into_iter().for_each(|job| job.transfer.done(Err(NotDone::Rejected)));
    }
}

impl Wire {
    fn new(stream: FrameStream) -> Wire {
        let incoming = (Frame::EMPTY, None);
        Wire {
            stream,
            sent: BTreeMap::new(),
            sent_bytes: 0,
            last_id: 0,
            outgoing: None,
            incoming,
            error: None,
        }
    }

    /// Sends queued jobs while the window has room. Returns false if the socket is full.
    fn send(&mut self, queue: &Mutex<Queue>) -> io::Result<bool> {
        if let Some(error) = self.error.take() {
            return Err(error);
        }
        loop {
            if let Some(frame) = &mut self.outgoing {
                let sent = self.sent.get(&self.last_id).ok_or(ErrorKind::InvalidData)?;
                if !self.stream.send(frame, sent.transfer.source())? {
                    return Ok(false);
                }
                self.outgoing = None;
            }
            let has_room = self.sent.len() < WINDOW_REQUESTS && self.sent_bytes < WINDOW_BYTES;
            let Some(job) = has_room.then(|| queue.lock().pop()).flatten() else {
                return self.stream.flush();
            };
            self.begin(job)?;
        }
    }

    fn begin(&mut self, Job { target, offset, is_write, mut transfer }: Job) -> io::Result<()> {
        let len = if is_write { transfer.source().len() } else { transfer.sink().len() };
        (self.last_id, self.sent_bytes) = (self.last_id + 1, self.sent_bytes + len);
        self.sent.insert(self.last_id, Sent { transfer, is_write, len, since: Instant::now() });
        let request = DataRequest {
            id: self.last_id,
            token: target.token.as_ref().into(),
            right: target.right,
            file: target.file.map(Into::into),
            offset,
            len: u32::try_from(len).map_err(io::Error::other)?,
            write: is_write,
        };
        self.outgoing = Some(Frame::of(&request)?);
        Ok(())
    }

    /// Returns the next complete reply, with its request.
    fn receive(&mut self) -> io::Result<Option<(Sent, DataReply)>> {
        let (frame, head) = &mut self.incoming;
        if head.is_none() {
            *head = self.stream.receive_head(frame)?;
        }
        let Some(reply) = *head else { return Ok(None) };
        let sent = self.sent.get_mut(&reply.id);
        let sink = sent.and_then(|sent| sent.transfer.sink().get_mut(..reply.len as usize));
        let sink = sink.ok_or_else(|| io::Error::other("a reply does not match its request"))?;
        if !self.stream.receive_data(frame, sink)? {
            return Ok(None);
        }
        *head = None;
        let sent = self.sent.remove(&reply.id).inspect(|sent| self.sent_bytes -= sent.len);
        Ok(sent.map(|sent| (sent, reply)))
    }
}

impl Queue {
    fn take_overdue(&mut self, now: Instant) -> VecDeque<Job> {
        let overdue: VecDeque<Job>;
        (overdue, self.jobs) = self.jobs.drain(..).partition(|job| job.target.is_overdue(now));
        self.bytes -= overdue.iter().map(|job| job.transfer.source().len()).sum::<usize>();
        overdue
    }

    fn pop(&mut self) -> Option<Job> {
        self.jobs.pop_front().inspect(|job| self.bytes -= job.transfer.source().len())
    }
}
