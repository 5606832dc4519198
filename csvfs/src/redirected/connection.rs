//! The coordinator's end of a data connection. One thread decrypts the requests, puts them into its own io_uring, and encrypts the
//! replies. Only I/O that may block, or that the ring has failed, goes to a thread pool.

use super::{FileRef, Permit, RedirectServer, Target};
use crate::client::io::PIECE_BYTES_MAX;
use crate::client::io::data_link::IDLE_LIMIT;
use crate::client::io::frames::{
    Frame, FrameStream, REPLY_BYTES, REQUEST_BYTES, WINDOW_BYTES, WINDOW_REQUESTS, Waker,
};
use crate::client::prepared::{Prepared, Preparer, Span};
use csv_coordinator::RedirectRight;
use csv_lun::{AlignedBuf, Ring, RingIo};
use csv_proto::{DataReply, DataRequest};
use csv_types::{ByteRange, NODES_MAX};
use rustix::event::{PollFd, PollFlags};
use rustix::io::Errno;
use std::collections::{HashMap, VecDeque};
use std::io::{self, ErrorKind};
use std::net::TcpStream;
use std::ops::Range;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, mpsc};
use std::time::{Duration, Instant};
use tokio_rustls::rustls;

/// A node has one, but those that it has abandoned last until they are found silent.
const CONNECTIONS_MAX: usize = 4 * NODES_MAX;
/// Longer than a node keeps an idle connection, so that no request meets a closed one.
const SILENT_MAX: Duration = IDLE_LIMIT.saturating_mul(2);
/// Files whose layouts one connection keeps.
const FILES_MAX: usize = 1024;
/// The LUN gets its work, and the node its replies, after this much data, so that all three work concurrently.
const ROUND_BYTES: usize = 64 << 10;

static CONNECTIONS: AtomicUsize = AtomicUsize::new(0);

/// Serves a node's connection in a new thread. If that is not possible, the node finds it closed and uses SMB.
pub(crate) fn serve(server: &Arc<RedirectServer>, socket: TcpStream, tls: rustls::Connection) {
    if CONNECTIONS.load(Ordering::Relaxed) >= CONNECTIONS_MAX {
        return tracing::warn!("a data connection was refused, because {CONNECTIONS_MAX} are open");
    }
    let server = server.clone();
    let run = move || {
        CONNECTIONS.fetch_add(1, Ordering::Relaxed);
        let connection = FrameStream::new(socket, tls).and_then(|stream| Connection::new(server, stream));
        if let Err(error) = connection.and_then(Connection::run) {
            tracing::debug!(%error, "a data connection has ended");
        }
        CONNECTIONS.fetch_sub(1, Ordering::Relaxed);
    };
    if let Err(error) = std::thread::Builder::new().name("data-server".into()).spawn(run) {
        tracing::error!(%error, "cannot start a thread for a data connection");
    }
}

#[derive(Debug)]
struct Request {
    id: u64,
    target: Target,
    offset: u64,
    len: usize,
    is_write: bool,
}

/// The data of a reply.
#[derive(Debug)]
enum Data {
    Ring(AlignedBuf, Range<usize>),
    Owned(Vec<u8>),
}

/// The ID and length of a request, and its outcome.
type Finished = (u64, usize, Result<Data, Errno>);

#[derive(Debug)]
struct Connection {
    server: Arc<RedirectServer>,
    stream: FrameStream,
    preparer: Preparer,
    /// Without io_uring, everything goes to the pool.
    ring: Option<Ring>,
    in_ring: HashMap<u64, (Request, Permit, Span)>,
    last_token: u64,
    from_pool: (mpsc::Sender<Finished>, mpsc::Receiver<Finished>),
    waker: Arc<Waker>,
    /// By inode number.
    files: HashMap<u64, Arc<FileRef>>,
    incoming: (Frame<REQUEST_BYTES>, Option<(DataRequest, AlignedBuf)>),
    /// Each with the length of its request.
    replies: VecDeque<(Frame<REPLY_BYTES>, Data, usize)>,
    /// The number and length of the requests whose replies are not sent yet.
    open: (usize, usize),
}

impl Connection {
    fn new(server: Arc<RedirectServer>, stream: FrameStream) -> io::Result<Connection> {
        let entries = u32::try_from(WINDOW_REQUESTS).map_err(io::Error::other)?;
        Ok(Connection {
            preparer: Preparer::new(server.client.clone()),
            ring: server.client.modes.lun().and_then(|lun| Ring::new(lun, entries).ok()),
            server,
            stream,
            in_ring: HashMap::new(),
            last_token: 0,
            from_pool: mpsc::channel(),
            waker: Arc::new(Waker::new()?),
            files: HashMap::new(),
            incoming: (Frame::EMPTY, None),
            replies: VecDeque::new(),
            open: (0, 0),
        })
    }

    fn run(mut self) -> io::Result<()> {
        let outcome = self.exchange();
        let _is_already_closed = self.stream.socket().shutdown(std::net::Shutdown::Both);
        // A permit must last as long as its I/O. The ring waits for that when it is dropped.
        self.ring = None;
        self.in_ring.into_values().for_each(|(request, permit, _)| permit.end(request.is_write));
        outcome
    }

    fn exchange(&mut self) -> io::Result<()> {
        let (mut used_at, mut done) = (Instant::now(), VecDeque::new());
        loop {
            let has_received = self.receive()?;
            if let Some(ring) = &mut self.ring {
                ring.completions(&mut done)?;
            }
            while let Some(io) = done.pop_front() {
                self.complete(io)?;
            }
            while let Ok(finished) = self.from_pool.1.try_recv() {
                self.reply(finished)?;
            }
            let (has_sent, is_flushed) = self.send()?;
            if has_received || has_sent {
                used_at = Instant::now();
                self.stream.expect_input();
            } else if used_at.elapsed() > SILENT_MAX {
                return Err(ErrorKind::TimedOut.into());
            } else {
                self.wait(is_flushed)?;
            }
        }
    }

    fn has_room(&self) -> bool {
        self.open.0 < WINDOW_REQUESTS && self.open.1 < WINDOW_BYTES
    }

    fn wait(&mut self, is_flushed: bool) -> io::Result<()> {
        let mut events = PollFlags::empty();
        events.set(PollFlags::IN, self.has_room());
        events.set(PollFlags::OUT, !is_flushed);
        let ring = self.ring.as_ref().map(|ring| PollFd::new(ring, PollFlags::IN));
        let found =
            self.waker.wait([PollFd::new(self.stream.socket(), events)].into_iter().chain(ring), IDLE_LIMIT);
        if found.intersects(PollFlags::ERR | PollFlags::HUP) {
            return Err(ErrorKind::ConnectionReset.into());
        }
        if found.contains(PollFlags::IN) {
            self.stream.expect_input();
        }
        Ok(())
    }

    /// Starts one round of requests. Returns true if there was any.
    fn receive(&mut self) -> io::Result<bool> {
        let (before, mut bytes) = (self.open.0, 0);
        while bytes < ROUND_BYTES && self.has_room() {
            let (frame, head) = &mut self.incoming;
            if head.is_none() {
                let Some(request): Option<DataRequest> = self.stream.receive_head(frame)? else { break };
                let len = request.len as usize;
                if len > PIECE_BYTES_MAX || request.offset > i64::MAX.cast_unsigned() {
                    return Err(io::Error::other("a request is too large"));
                }
                let buf =
                    if request.write { self.server.client.blocks.bufs.take(len) } else { AlignedBuf::new(0) };
                *head = Some((request, buf));
            }
            let Some((request, mut buf)) = head.take() else { break };
            if !self.stream.receive_data(frame, &mut buf)? {
                *head = Some((request, buf));
                break;
            }
            bytes += buf.len();
            self.start(request, buf)?;
        }
        Ok(self.open.0 > before)
    }

    fn start(&mut self, wire: DataRequest, buf: AlignedBuf) -> io::Result<()> {
        let (id, len) = (wire.id, wire.len as usize);
        self.open = (self.open.0 + 1, self.open.1 + len);
        let file = match wire.file.map(|file| self.file(file)).transpose() {
            Ok(file) => file,
            Err(errno) => return self.reply((id, len, Err(errno))),
        };
        let target = Target { right: RedirectRight { token: wire.token.into(), number: wire.right }, file };
        let request = Request { id, target, offset: wire.offset, len, is_write: wire.write };
        if let Err((request, buf)) = self.push(request, buf) {
            self.run_in_pool(request, buf);
        }
        Ok(())
    }

    fn file(&mut self, file: csv_proto::FileId) -> Result<Arc<FileRef>, Errno> {
        let id = csv_proto::file_id(Some(file)).map_err(|_| Errno::INVAL)?;
        if let Some(known) = self.files.get(&id.ino).filter(|known| known.id == id) {
            return Ok(known.clone());
        }
        // A deleted file may have had this number.
        self.files.remove(&id.ino);
        if self.files.len() >= FILES_MAX {
            self.files.clear();
        }
        self.server.reference(id).inspect(|file| drop(self.files.insert(id.ino, file.clone())))
    }

    /// Puts a request into the ring, or returns it.
    fn push(&mut self, request: Request, buf: AlignedBuf) -> Result<(), (Request, AlignedBuf)> {
        let range = ByteRange::at(request.offset, request.len as u64);
        let prepared = self.ring.as_mut().and_then(|ring| {
            Some((ring, self.server.prepare(&mut self.preparer, &request.target, range, request.is_write)?))
        });
        let Some((ring, Prepared { holds, place, span })) = prepared else { return Err((request, buf)) };
        self.last_token += 1;
        let pushed = match request.is_write {
            true => ring.write(self.last_token, buf, span.block_len, place),
            false => ring.read(
                self.last_token,
                self.server.client.blocks.bufs.take(span.block_len),
                span.block_len,
                place,
            ),
        };
        if let Err(refused) = pushed {
            holds.end(false);
            return Err((request, refused.buf));
        }
        self.in_ring.insert(self.last_token, (request, holds, span));
        Ok(())
    }

    fn complete(&mut self, RingIo { token, buf, result, .. }: RingIo) -> io::Result<()> {
        let Some((request, permit, span)) = self.in_ring.remove(&token) else { return Ok(()) };
        permit.end(request.is_write && result.is_ok());
        if result.is_err() {
            // The blocking path repeats it, and finds out what is wrong.
            self.run_in_pool(request, buf);
            return Ok(());
        }
        let range = if request.is_write { 0..0 } else { span.skip..span.skip + span.len };
        self.reply((request.id, request.len, Ok(Data::Ring(buf, range))))
    }

    fn run_in_pool(&self, Request { id, target, offset, len, is_write }: Request, buf: AlignedBuf) {
        let (server, finished, waker) = (self.server.clone(), self.from_pool.0.clone(), self.waker.clone());
        self.server.pool_for(&target).run(move || {
            let outcome = match is_write {
                true => server.write(&target, offset, &buf).map(|()| Vec::new()),
                false => server.read(&target, offset, len),
            };
            server.client.blocks.bufs.put(buf);
            let _the_connection_has_ended = finished.send((id, len, outcome.map(Data::Owned)));
            waker.wake();
        });
    }

    fn reply(&mut self, (id, request_len, outcome): Finished) -> io::Result<()> {
        let errno = outcome.as_ref().err().map_or(0, |errno| errno.raw_os_error());
        let data = outcome.unwrap_or(Data::Owned(Vec::new()));
        let len = u32::try_from(data.bytes().len()).map_err(io::Error::other)?;
        self.replies.push_back((Frame::of(&DataReply { id, errno, len })?, data, request_len));
        Ok(())
    }

    /// Sends one round of replies. Returns whether there was any, and whether the socket has taken them.
    fn send(&mut self) -> io::Result<(bool, bool)> {
        let (before, mut bytes) = (self.open.0, 0);
        while bytes < ROUND_BYTES
            && let Some((frame, data, request_len)) = self.replies.front_mut()
            && self.stream.send(frame, data.bytes())?
        {
            bytes += data.bytes().len();
            self.open = (self.open.0 - 1, self.open.1 - *request_len);
            if let Some((_, Data::Ring(buf, _), _)) = self.replies.pop_front() {
                self.server.client.blocks.bufs.put(buf);
            }
        }
        Ok((self.open.0 < before, self.stream.flush()? && self.replies.is_empty()))
    }
}

impl Data {
    fn bytes(&self) -> &[u8] {
        match self {
            Data::Ring(buf, range) => &buf[range.clone()],
            Data::Owned(data) => data,
        }
    }
}
