//! Both ends of a data connection: messages with their data, over TLS on a non-blocking socket.

use crate::client::io::PIECE_BYTES_MAX;
use prost::Message;
use rustix::event::{EventfdFlags, PollFd, PollFlags, eventfd, poll};
use rustix::net::sockopt;
use std::io::{self, ErrorKind, IoSlice, Read, Write};
use std::net::TcpStream;
use std::ops::Range;
use std::os::fd::OwnedFd;
use std::sync::Arc;
use std::time::Duration;
use tokio_rustls::rustls::Connection;

/// The padded size of a `DataRequest` and of a `DataReply`.
pub(crate) const REQUEST_BYTES: usize = 112;
pub(crate) const REPLY_BYTES: usize = 32;

/// A node keeps at most this much in flight on its connection, and the coordinator reads no further requests beyond it.
pub(crate) const WINDOW_REQUESTS: usize = 256;
pub(crate) const WINDOW_BYTES: usize = 16 * PIECE_BYTES_MAX;

/// One system call moves at most this much.
const BATCH_BYTES: usize = 512 << 10;
/// The legacy "maximize throughput" class, which Linux queues behind ordinary traffic.
const BULK_TOS: u8 = 0x08;
/// The same for IPv6, where the traffic class sets no priority: `TC_PRIO_BULK`.
const BULK_PRIORITY: i32 = 2;

/// A message and its data, on their way in or out.
#[derive(Debug)]
pub(crate) struct Frame<const HEAD: usize> {
    head: [u8; HEAD],
    /// Bytes of the head and then of the data that have been moved.
    moved: usize,
}

impl<const HEAD: usize> Frame<HEAD> {
    pub(crate) const EMPTY: Frame<HEAD> = Frame { head: [0; HEAD], moved: 0 };

    pub(crate) fn of(message: &impl Message) -> io::Result<Frame<HEAD>> {
        let mut frame = Frame::EMPTY;
        message.encode_length_delimited(&mut &mut frame.head[..]).map_err(io::Error::other)?;
        Ok(frame)
    }
}

#[derive(Debug)]
pub(crate) struct FrameStream {
    tls: Connection,
    socket: Arc<TcpStream>,
    /// rustls would read the socket 4 KiB at a time.
    received: Box<[u8]>,
    unread: Range<usize>,
    /// False from the moment that the socket was found empty until [`FrameStream::expect_input`].
    may_have_input: bool,
}

impl FrameStream {
    /// `tls` has completed its handshake on `socket`.
    pub(crate) fn new(socket: TcpStream, mut tls: Connection) -> io::Result<FrameStream> {
        socket.set_nonblocking(true)?;
        socket.set_nodelay(true)?;
        if socket.local_addr()?.is_ipv4() {
            sockopt::set_ip_tos(&socket, BULK_TOS)?;
        }
        nix::sys::socket::setsockopt(&socket, nix::sys::socket::sockopt::Priority, &BULK_PRIORITY)?;
        tls.set_buffer_limit(Some(BATCH_BYTES));
        let received = vec![0; BATCH_BYTES].into();
        Ok(FrameStream { tls, socket: Arc::new(socket), received, unread: 0..0, may_have_input: true })
    }

    pub(crate) fn socket(&self) -> &Arc<TcpStream> {
        &self.socket
    }

    /// Call this when the socket may have become readable.
    pub(crate) fn expect_input(&mut self) {
        self.may_have_input = true;
    }

    /// Continues to receive the message of `frame`, and returns it when it is complete.
    pub(crate) fn receive_head<const HEAD: usize, M: Message + Default>(
        &mut self,
        frame: &mut Frame<HEAD>,
    ) -> io::Result<Option<M>> {
        frame.moved += self.read(&mut frame.head[frame.moved..])?;
        let decode = || M::decode_length_delimited(&frame.head[..]).map_err(io::Error::other);
        (frame.moved == HEAD).then(decode).transpose()
    }

    /// Continues to receive the data that follows the message. When that is complete, it empties `frame` and returns true.
    pub(crate) fn receive_data<const HEAD: usize>(
        &mut self,
        frame: &mut Frame<HEAD>,
        data: &mut [u8],
    ) -> io::Result<bool> {
        frame.moved += self.read(&mut data[frame.moved - HEAD..])?;
        let is_complete = frame.moved == HEAD + data.len();
        if is_complete {
            frame.moved = 0;
        }
        Ok(is_complete)
    }

    /// Fills as much of `out` as has arrived.
    fn read(&mut self, out: &mut [u8]) -> io::Result<usize> {
        let mut filled = 0;
        while filled < out.len() {
            match self.tls.reader().read(&mut out[filled..]) {
                Ok(0) => return Err(ErrorKind::UnexpectedEof.into()),
                Ok(len) => filled += len,
                Err(error) if error.kind() != ErrorKind::WouldBlock => return Err(error),
                Err(_) if self.decrypt_more()? => {}
                Err(_) => break,
            }
        }
        Ok(filled)
    }

    /// Returns false if nothing more has arrived.
    fn decrypt_more(&mut self) -> io::Result<bool> {
        if self.unread.is_empty() {
            if !self.may_have_input {
                return Ok(false);
            }
            self.unread = match (&*self.socket).read(&mut self.received) {
                Ok(0) => return Err(ErrorKind::UnexpectedEof.into()),
                Ok(len) => 0..len,
                Err(error) if error.kind() == ErrorKind::WouldBlock => 0..0,
                Err(error) => return Err(error),
            };
            self.may_have_input = self.unread.len() == self.received.len();
            if self.unread.is_empty() {
                return Ok(false);
            }
        }
        self.unread.start += self.tls.read_tls(&mut &self.received[self.unread.clone()])?;
        self.tls.process_new_packets().map_err(io::Error::other)?;
        Ok(true)
    }

    /// Continues to encrypt a frame. Returns true when all of it is taken, and false if the socket is full. The end of it waits for
    /// [`FrameStream::flush`], so that small frames share a packet.
    pub(crate) fn send<const HEAD: usize>(
        &mut self,
        frame: &mut Frame<HEAD>,
        data: &[u8],
    ) -> io::Result<bool> {
        loop {
            let rest = [&frame.head[frame.moved.min(HEAD)..], &data[frame.moved.saturating_sub(HEAD)..]];
            frame.moved += self.tls.writer().write_vectored(&rest.map(IoSlice::new))?;
            if frame.moved == HEAD + data.len() {
                return Ok(true);
            }
            if !self.flush()? {
                return Ok(false);
            }
        }
    }

    /// Returns false if the socket is full.
    pub(crate) fn flush(&mut self) -> io::Result<bool> {
        while self.tls.wants_write() {
            match self.tls.write_tls(&mut &*self.socket) {
                Err(error) if error.kind() == ErrorKind::WouldBlock => return Ok(false),
                other => other?,
            };
        }
        Ok(true)
    }
}

/// Interrupts the wait of a connection's thread.
#[derive(Debug)]
pub(crate) struct Waker(OwnedFd);

impl Waker {
    pub(crate) fn new() -> io::Result<Waker> {
        Ok(Waker(eventfd(0, EventfdFlags::CLOEXEC | EventfdFlags::NONBLOCK)?))
    }

    pub(crate) fn wake(&self) {
        let _is_full_and_so_readable = rustix::io::write(&self.0, &1_u64.to_ne_bytes());
    }

    /// Waits for a wake-up, for one of `others` or for `limit`. Returns the events of the first of `others`.
    pub(crate) fn wait<'a>(
        &'a self,
        others: impl IntoIterator<Item = PollFd<'a>>,
        limit: Duration,
    ) -> PollFlags {
        let mut fds: Vec<PollFd<'_>> =
            std::iter::once(PollFd::new(&self.0, PollFlags::IN)).chain(others).collect();
        let _the_caller_checks_everything = poll(&mut fds, limit.try_into().ok().as_ref());
        if !fds[0].revents().is_empty() {
            let _is_empty = rustix::io::read(&self.0, &mut [0; 8]);
        }
        fds.get(1).map_or(PollFlags::empty(), PollFd::revents)
    }
}
