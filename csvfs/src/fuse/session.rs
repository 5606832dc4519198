//! A fuser session that executes one request at a time. It reads from a socket pair as if that were /dev/fuse.

use super::abi;
use super::device::IO_BYTES_MAX;
use fuser::{Filesystem, SessionACL};
use rustix::buffer::spare_capacity;
use rustix::io::retry_on_intr;
use rustix::net::{AddressFamily, RecvFlags, SendFlags, SocketFlags, SocketType, recv, send, socketpair};
use std::io;
use std::os::fd::OwnedFd;

/// `FUSE_ACCESS`, which changes nothing and never waits, and the size of `fuse_access_in`.
const PROBE: u32 = 34;
const PROBE_BYTES: usize = 8;

/// Dropping it ends fuser's threads.
#[derive(Debug)]
pub(super) struct Session {
    socket: OwnedFd,
    reply: Vec<u8>,
    is_running: bool,
}

impl Drop for Session {
    fn drop(&mut self) {
        // Closing the socket ends them too, but fuser logs that as an error.
        if self.is_running {
            let _already_exited = self.call(&abi::in_header(abi::DESTROY, 0));
        }
    }
}

impl Session {
    /// Returns fuser's reply to the kernel's `FUSE_INIT` request. Starts no thread.
    pub(super) fn negotiate(fs: impl Filesystem, init: &[u8]) -> io::Result<Vec<u8>> {
        Ok(Session::initialize(fs, init)?.0.reply.clone())
    }

    /// Starts a session for the connection that began with `init`.
    pub(super) fn start(fs: impl Filesystem, init: &[u8]) -> io::Result<Session> {
        let (mut session, fuser) = Session::initialize(fs, init)?;
        std::thread::Builder::new().name("fuse-session".into()).spawn(move || fuser.run())?;
        session.is_running = true;
        // fuser starts a further thread. If that fails, it must not cost a real request.
        session.call(&[&abi::in_header(PROBE, PROBE_BYTES)[..], &[0; PROBE_BYTES]].concat())?;
        Ok(session)
    }

    fn initialize<F: Filesystem>(fs: F, init: &[u8]) -> io::Result<(Session, fuser::Session<F>)> {
        let (socket, theirs) =
            socketpair(AddressFamily::UNIX, SocketType::SEQPACKET, SocketFlags::CLOEXEC, None)?;
        let mut session = Session {
            socket,
            reply: Vec::with_capacity(abi::OUT_HEADER_BYTES + IO_BYTES_MAX),
            is_running: false,
        };
        session.send(init)?;
        let fuser = fuser::Session::from_fd(fs, theirs, SessionACL::All, fuser::Config::default())?;
        session.receive()?;
        Ok((session, fuser))
    }

    /// Executes a request, which must be of a kind that has a reply, and returns that reply.
    pub(super) fn call(&mut self, request: &[u8]) -> io::Result<&[u8]> {
        self.send(request)?;
        self.receive()
    }

    fn send(&self, request: &[u8]) -> io::Result<()> {
        retry_on_intr(|| send(&self.socket, request, SendFlags::NOSIGNAL))?;
        Ok(())
    }

    fn receive(&mut self) -> io::Result<&[u8]> {
        self.reply.clear();
        retry_on_intr(|| recv(&self.socket, spare_capacity(&mut self.reply), RecvFlags::empty()))?;
        if self.reply.is_empty() {
            return Err(io::Error::new(io::ErrorKind::UnexpectedEof, "the fuser session has exited"));
        }
        Ok(&self.reply)
    }
}

#[cfg(test)]
pub(super) mod tests {
    use super::*;
    use fuser::{INodeNo, ReplyData, Request};
    use std::sync::mpsc::{Sender, channel};

    const READLINK: u32 = 5;
    const TMPFILE: u32 = 51;
    const STATX: u32 = 52;

    /// `FUSE_INIT` of a kernel with protocol 7.45 that offers every feature.
    pub(in crate::fuse) fn init_request() -> Vec<u8> {
        let mut words = [0_u32; 16];
        words[..5].copy_from_slice(&[7, 45, 128 << 10, u32::MAX, u32::MAX]);
        request(abi::INIT, &words.map(u32::to_ne_bytes).concat())
    }

    fn request(opcode: u32, body: &[u8]) -> Vec<u8> {
        [&abi::in_header(opcode, body.len())[..], body].concat()
    }

    struct Links {
        _alive: Sender<()>,
    }

    impl Filesystem for Links {
        fn readlink(&self, _: &Request, _: INodeNo, reply: ReplyData) {
            reply.data(b"target");
        }
    }

    #[test]
    fn a_session_replies_to_each_request_and_ends_when_dropped() {
        let (alive, ended) = channel();
        let mut session = Session::start(Links { _alive: alive }, &init_request()).unwrap();
        for unsupported in [TMPFILE, STATX, 999] {
            let reply = session.call(&request(unsupported, &[0; 32])).unwrap();
            assert_eq!(reply[4..8], (-libc::ENOSYS).to_ne_bytes(), "opcode {unsupported}");
            assert_eq!(&session.call(&request(READLINK, &[])).unwrap()[abi::OUT_HEADER_BYTES..], b"target");
        }
        drop(session);
        assert!(ended.recv().is_err());
    }

    #[test]
    fn a_session_that_has_exited_is_an_error() {
        let mut session = Session::start(Links { _alive: channel().0 }, &init_request()).unwrap();
        assert!(session.call(b"truncated").is_err());
    }
}
