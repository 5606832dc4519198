//! Makes a TCP client notice that its server has lost the connection.
//!
//! A reset counts only with the right sequence number, which a new server does not know. A *tickle* is an ACK with a wrong one. The
//! client replies with an ACK that carries the right numbers (RFC 9293, 3.10.7.4), and this host's kernel answers that with a valid
//! reset. A connection that is alive is not affected.

use rustix::net::{AddressFamily, SendFlags, SocketFlags, SocketType, bind, ipproto, sendto, socket_with};
use std::io;
use std::net::{IpAddr, SocketAddr};

const HEADER_BYTES: u8 = 20;
const FLAG_ACK: u8 = 0x10;
const PROTOCOL_TCP: u8 = 6;
const CHECKSUM_AT: usize = 16;

/// Tickles the clients of `addr`, which this host must have. Each connection is the server's and the client's address.
///
/// # Errors
/// The raw socket cannot be opened. An unreachable client is no error.
pub(crate) fn send(addr: IpAddr, connections: &[(SocketAddr, SocketAddr)]) -> io::Result<()> {
    if connections.is_empty() {
        return Ok(());
    }
    let family = if addr.is_ipv4() { AddressFamily::INET } else { AddressFamily::INET6 };
    let socket = socket_with(family, SocketType::RAW, SocketFlags::CLOEXEC, Some(ipproto::TCP))?;
    bind(&socket, &SocketAddr::new(addr, 0))?;
    for (server, client) in connections {
        _ = sendto(
            &socket,
            &segment(*server, *client),
            SendFlags::DONTWAIT,
            &SocketAddr::new(client.ip(), 0),
        );
    }
    Ok(())
}

fn segment(server: SocketAddr, client: SocketAddr) -> Vec<u8> {
    let mut segment = [server.port(), client.port()].map(u16::to_be_bytes).concat();
    // Sequence and acknowledgement number, header length in words, flags, window, checksum and urgent pointer.
    segment.extend([0; 8]);
    segment.extend([(HEADER_BYTES / 4) << 4, FLAG_ACK, 0xff, 0xff, 0, 0, 0, 0]);
    let octets = |addr: SocketAddr| match addr.ip() {
        IpAddr::V4(addr) => addr.octets().to_vec(),
        IpAddr::V6(addr) => addr.octets().to_vec(),
    };
    // The pseudo headers of IPv4 and IPv6 differ only in the order of their words and in zeros, which the sum ignores.
    let summed =
        [&octets(server)[..], &octets(client), &[0, PROTOCOL_TCP, 0, HEADER_BYTES], &segment].concat();
    segment[CHECKSUM_AT..][..2].copy_from_slice(&csv_resource_host::types::internet_checksum(&summed));
    segment
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::io::{Read, Write};
    use std::net::{TcpListener, TcpStream};
    use std::os::fd::AsFd;
    use std::time::Duration;

    #[test]
    fn a_waiting_client_is_reset_only_if_its_server_has_lost_the_connection() {
        csv_test_support::unless_privileged();
        for host in ["127.0.0.1:0", "[::1]:0"] {
            let listener = TcpListener::bind(host).unwrap();
            let mut client = TcpStream::connect(listener.local_addr().unwrap()).unwrap();
            let (mut server, _) = listener.accept().unwrap();
            let connection = (server.local_addr().unwrap(), server.peer_addr().unwrap());
            assert!(crate::san::sock_diag::established().unwrap().contains(&connection));
            send(connection.0.ip(), &[connection]).unwrap();
            server.write_all(b"a").unwrap();
            client.read_exact(&mut [0]).unwrap();
            // In repair mode a socket closes without telling its peer, as if its host had crashed.
            nix::sys::socket::setsockopt(&server.as_fd(), nix::sys::socket::sockopt::TcpRepair, &1).unwrap();
            drop(server);
            client.set_read_timeout(Some(Duration::from_millis(100))).unwrap();
            // Linux replies to at most two invalid segments per second.
            let is_reset = (0..600).any(|_| {
                send(connection.0.ip(), &[connection]).unwrap();
                client.read(&mut [0]).unwrap_err().kind() == io::ErrorKind::ConnectionReset
            });
            assert!(is_reset, "{host}");
        }
    }
}
