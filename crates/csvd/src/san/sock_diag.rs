//! TCP connections of this host as the kernel knows them, sock_diag(7). Asked directly, since a program that does it, such as ss(8),
//! takes seconds to start on a host that is busy enough.

use netlink_packet_core::{NLM_F_ACK, NLM_F_DUMP, NLM_F_REQUEST, NetlinkDeserializable, NetlinkHeader};
use netlink_packet_core::{NetlinkMessage, NetlinkPayload, NetlinkSerializable};
use netlink_packet_sock_diag::constants::{AF_INET, AF_INET6, IPPROTO_TCP};
use netlink_packet_sock_diag::inet::nlas::Nla;
use netlink_packet_sock_diag::inet::{ExtensionFlags, InetRequest, InetResponse, SocketId, StateFlags};
use netlink_packet_sock_diag::{SockDiagDestroy, SockDiagMessage};
use nix::sys::socket::{AddressFamily, MsgFlags, SockFlag, SockProtocol, SockType, recv, send, socket};
use std::io;
use std::net::SocketAddr;
use std::os::fd::{AsRawFd, OwnedFd};

/// The kernel fills no more in one go, netlink(7).
const ANSWER_BYTES: usize = 32 << 10;

/// An established connection.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Connection {
    id: SocketId,
    /// What was sent last has been sent again so often without an answer, each time after twice the pause.
    pub(super) backoff: u8,
    /// Time since the other end acknowledged anything, in milliseconds.
    pub(super) silent_ms: u32,
}

/// The connections to an address.
///
/// # Errors
/// The kernel does not tell.
pub(super) fn connections_to(there: SocketAddr) -> io::Result<Vec<Connection>> {
    let id = if there.is_ipv4() { SocketId::new_v4() } else { SocketId::new_v6() };
    let request = request(SocketId { destination_port: there.port(), ..id });
    let socket = ask(NLM_F_DUMP, SockDiagMessage::InetRequest(request).into())?;
    let mut found = Vec::new();
    answers::<SockDiagMessage>(&socket, |message| {
        if let SockDiagMessage::InetResponse(response) = message {
            found.extend(connection(*response).filter(|found| found.id.destination_address == there.ip()));
        }
    })?;
    Ok(found)
}

/// The local and the remote address of every established connection.
///
/// # Errors
/// The kernel does not report them.
pub(crate) fn established() -> io::Result<Vec<(SocketAddr, SocketAddr)>> {
    let mut found = Vec::new();
    for id in [SocketId::new_v4(), SocketId::new_v6()] {
        let request = InetRequest { extensions: ExtensionFlags::empty(), ..request(id) };
        let socket = ask(NLM_F_DUMP, SockDiagMessage::InetRequest(request).into())?;
        answers::<SockDiagMessage>(&socket, |message| {
            if let SockDiagMessage::InetResponse(response) = message {
                let id = response.header.socket_id;
                // An IPv6 socket may serve IPv4 clients.
                let local = SocketAddr::new(id.source_address.to_canonical(), id.source_port);
                found.push((
                    local,
                    SocketAddr::new(id.destination_address.to_canonical(), id.destination_port),
                ));
            }
        })?;
    }
    Ok(found)
}

/// Ends a connection from outside; who has it gets `ECONNABORTED`.
///
/// # Errors
/// It is gone, or the kernel cannot do that: it needs `CONFIG_INET_DIAG_DESTROY`.
pub(super) fn end(connection: &Connection) -> io::Result<()> {
    let request = SockDiagMessage::InetRequest(request(connection.id.clone()));
    let socket = ask(NLM_F_ACK, SockDiagDestroy::new(request).into())?;
    answers::<SockDiagDestroy>(&socket, |_| ())
}

fn request(socket_id: SocketId) -> InetRequest {
    InetRequest {
        family: if socket_id.source_address.is_ipv4() { AF_INET } else { AF_INET6 },
        protocol: IPPROTO_TCP,
        extensions: ExtensionFlags::INFO,
        states: StateFlags::ESTABLISHED,
        socket_id,
    }
}

fn connection(response: InetResponse) -> Option<Connection> {
    let id = response.header.socket_id;
    let info = response
        .nlas
        .into_iter()
        .find_map(|fact| if let Nla::TcpInfo(info) = fact { Some(info) } else { None })?;
    Some(Connection { id, backoff: info.backoff, silent_ms: info.last_ack_recv })
}

fn ask<M: NetlinkSerializable>(flags: u16, payload: NetlinkPayload<M>) -> io::Result<OwnedFd> {
    let protocol = SockProtocol::NetlinkSockDiag;
    let socket = socket(AddressFamily::Netlink, SockType::Raw, SockFlag::SOCK_CLOEXEC, protocol)?;
    let mut header = NetlinkHeader::default();
    header.flags = NLM_F_REQUEST | flags;
    let mut message = NetlinkMessage::new(header, payload);
    message.finalize();
    let mut bytes = vec![0; message.buffer_len()];
    message.serialize(&mut bytes);
    send(socket.as_raw_fd(), &bytes, MsgFlags::empty())?;
    Ok(socket)
}

/// Reads until the kernel says that it has told everything, or how it went.
fn answers<M: NetlinkDeserializable>(socket: &OwnedFd, mut take: impl FnMut(M)) -> io::Result<()> {
    let mut bytes = vec![0; ANSWER_BYTES];
    loop {
        let got = recv(socket.as_raw_fd(), &mut bytes, MsgFlags::empty())?;
        let mut rest = &bytes[..got];
        while !rest.is_empty() {
            let message = NetlinkMessage::<M>::deserialize(rest).map_err(io::Error::other)?;
            // Each begins at a multiple of four bytes.
            let len = (message.header.length as usize).next_multiple_of(4).min(rest.len());
            rest = &rest[len..];
            match message.payload {
                NetlinkPayload::InnerMessage(inner) => take(inner),
                NetlinkPayload::Done(_) => return Ok(()),
                NetlinkPayload::Error(error) if error.code.is_none() => return Ok(()),
                NetlinkPayload::Error(error) => return Err(error.to_io()),
                NetlinkPayload::Noop | NetlinkPayload::Overrun(_) | _ => {}
            }
        }
        if got == 0 {
            return Err(io::ErrorKind::UnexpectedEof.into());
        }
    }
}
