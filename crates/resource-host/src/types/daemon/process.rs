//! Who has files open, and whether somebody listens.

use csv_sys::proc::{Identity, Process};
use rustix::io::Errno;
use rustix::net::sockopt::set_socket_reuseaddr;
use rustix::net::{AddressFamily, SocketFlags, SocketType, bind, socket_with};

use std::net::SocketAddr;
use std::path::Path;

/// Processes with files below a directory open.
pub(crate) fn users_of(dir: &Path) -> Vec<Identity> {
    let Ok(dir) = dir.canonicalize() else { return Vec::new() };
    Process::all().filter(|process| process.has_open_below(&dir)).filter_map(Process::identity).collect()
}

/// Does somebody listen there? Found out by binding a socket beside it, which the kernel refuses exactly then: both have
/// `SO_REUSEADDR`, and this one never listens. A connection would say no more, and make smbd start a process each time;
/// `/proc/net/tcp` takes milliseconds to read.
pub(crate) fn is_listening(addr: SocketAddr) -> bool {
    let family = if addr.is_ipv4() { AddressFamily::INET } else { AddressFamily::INET6 };
    let bound = socket_with(family, SocketType::STREAM, SocketFlags::CLOEXEC, None).and_then(|socket| {
        set_socket_reuseaddr(&socket, true)?;
        bind(&socket, &addr)
    });
    bound == Err(Errno::ADDRINUSE)
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::net::{TcpListener, TcpStream};

    #[test]
    fn listening_is_seen_without_connecting() {
        for addr in ["127.0.0.1:0", "[::1]:0"] {
            let Ok(listener) = TcpListener::bind(addr) else { continue };
            let addr = listener.local_addr().unwrap();
            assert!(is_listening(addr), "{addr}");
            // An open connection is not somebody who listens.
            let client = TcpStream::connect(addr).unwrap();
            let accepted = listener.accept().unwrap();
            drop(listener);
            assert!(!is_listening(addr), "{addr}");
            drop((client, accepted));
        }
    }
}
