//! Callers who have not shown yet who they are.
//!
//! Whoever reaches a port can connect to it and say nothing. So the listeners between nodes have places for such connections
//! ([`Places`]): a few for each address, and a number for all that are not nodes. Nodes call from ports that only root can bind
//! ([`connect`]): an ordinary user of a node's machine, who has the same address, takes none of its places. Of those who are
//! turned away a bounded number is told ([`Refusals`]).

use std::collections::BTreeMap;
use std::io::{Error, ErrorKind, Result};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::ops::RangeInclusive;
use std::sync::atomic::{AtomicU16, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};
use tokio::net::{TcpSocket, TcpStream};

/// Ports that nodes call from: those that NFS clients take too, for the same reason. Below them are most services.
const NODE_PORTS: RangeInclusive<u16> = 665..=1023;

/// Connections at once from one address.
const PER_ADDR_MAX: usize = 16;
/// Connections at once of all that are not nodes.
const STRANGERS_MAX: usize = 64;

/// A caller is told of again after this time.
const TOLD_EVERY: Duration = Duration::from_secs(60);
/// So many callers are told of within that time.
const TOLD_MAX: usize = 16;

/// Opens a connection as a node does. Whoever is not root gets one from any port.
///
/// # Errors
/// Those of connect(2), when the peer cannot be reached.
pub async fn connect(addr: SocketAddr) -> Result<TcpStream> {
    /// Where the next call begins to look: a port that was used a moment ago may still be taken for the same peer.
    static NEXT: AtomicU16 = AtomicU16::new(0);
    let (first, count) = (*NODE_PORTS.start(), u16::try_from(NODE_PORTS.len()).unwrap_or(1));
    for _ in 0..count {
        let port = first + NEXT.fetch_add(1, Ordering::Relaxed) % count;
        let (socket, any): (_, IpAddr) = match addr {
            SocketAddr::V4(_) => (TcpSocket::new_v4()?, Ipv4Addr::UNSPECIFIED.into()),
            SocketAddr::V6(_) => (TcpSocket::new_v6()?, Ipv6Addr::UNSPECIFIED.into()),
        };
        // A service that is started later, and does the same, can still have the port.
        socket.set_reuseaddr(true)?;
        let connected = match socket.bind(SocketAddr::new(any, port)) {
            Ok(()) => socket.connect(addr).await,
            Err(error) if error.kind() == ErrorKind::PermissionDenied => break,
            Err(error) => Err(error),
        };
        let is_taken =
            |error: &Error| matches!(error.kind(), ErrorKind::AddrInUse | ErrorKind::AddrNotAvailable);
        if !connected.as_ref().is_err_and(is_taken) {
            return connected;
        }
    }
    TcpStream::connect(addr).await
}

/// Places for connections that have shown no certificate yet.
#[derive(Debug, Default)]
pub struct Places(Mutex<BTreeMap<Caller, usize>>);

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct Caller {
    addr: IpAddr,
    is_node: bool,
}

/// Somebody's place, until it is dropped.
#[derive(Debug)]
pub struct Place {
    places: Arc<Places>,
    caller: Caller,
}

impl Places {
    /// A place for a connection, if there is one. `is_node`: do nodes have that address?
    pub fn enter(self: &Arc<Self>, from: SocketAddr, is_node: impl Fn(IpAddr) -> bool) -> Option<Place> {
        let addr = from.ip().to_canonical();
        let is_node = from.port() <= *NODE_PORTS.end() && is_node(addr);
        let caller = Caller { addr: if is_node { addr } else { network(addr) }, is_node };
        let mut taken = self.taken();
        let strangers: usize = taken.iter().filter(|(other, _)| !other.is_node).map(|(_, count)| count).sum();
        let own = taken.get(&caller).copied().unwrap_or(0);
        if own >= PER_ADDR_MAX || (!is_node && strangers >= STRANGERS_MAX) {
            return None;
        }
        taken.insert(caller, own + 1);
        Some(Place { places: Arc::clone(self), caller })
    }

    fn taken(&self) -> MutexGuard<'_, BTreeMap<Caller, usize>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Drop for Place {
    fn drop(&mut self) {
        let mut taken = self.places.taken();
        match taken.get_mut(&self.caller) {
            Some(count) if *count > 1 => *count -= 1,
            Some(_) | None => drop(taken.remove(&self.caller)),
        }
    }
}

/// One machine has a whole /64 of IPv6 addresses to call from.
fn network(addr: IpAddr) -> IpAddr {
    match addr {
        IpAddr::V4(_) => addr,
        IpAddr::V6(addr) => Ipv6Addr::from_bits(addr.to_bits() & (u128::MAX << 64)).into(),
    }
}

/// Which refusals are told.
#[derive(Debug, Default)]
pub struct Refusals(Mutex<BTreeMap<String, Told>>);

#[derive(Debug)]
struct Told {
    at: Instant,
    untold: u64,
}

impl Refusals {
    /// What is to be told of a refusal of `who` (an address, or the name in a certificate), if anything.
    pub fn tell(&self, who: &str, why: &str, now: Instant) -> Option<String> {
        let is_new = |told: &Told| now.saturating_duration_since(told.at) < TOLD_EVERY;
        let mut all = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some(told) = all.get_mut(who).filter(|told| is_new(told)) {
            told.untold += 1;
            return None;
        }
        let untold = all.remove(who).map_or(0, |told| told.untold);
        if all.len() >= TOLD_MAX {
            all.retain(|_, told| is_new(told));
        }
        if all.len() >= TOLD_MAX {
            return None;
        }
        all.insert(who.to_owned(), Told { at: now, untold: 0 });
        Some(if untold == 0 {
            why.to_owned()
        } else {
            format!("{why}; {untold} earlier refusals were not logged")
        })
    }

    /// As [`Refusals::tell`], for whoever calls from an address.
    pub fn tell_of(&self, from: IpAddr, why: &str, now: Instant) -> Option<String> {
        self.tell(&network(from.to_canonical()).to_string(), why, now)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(addr: &str) -> SocketAddr {
        addr.parse().unwrap()
    }

    #[test]
    fn idle_callers_take_no_place_of_a_node() {
        let places = Arc::new(Places::default());
        let node: IpAddr = "10.0.0.1".parse().unwrap();
        let enter = |from: SocketAddr| places.enter(from, |addr| addr == node);
        // A user on the node's own machine, then machines elsewhere, whatever port they call from.
        let mut taken: Vec<Place> = std::iter::from_fn(|| enter(at("10.0.0.1:40000"))).collect();
        assert_eq!(taken.len(), PER_ADDR_MAX);
        for number in 2..200 {
            taken.extend(enter(SocketAddr::new(Ipv4Addr::new(10, 0, 1, number).into(), 700)));
        }
        assert_eq!(taken.len(), STRANGERS_MAX);
        let own = enter(at("10.0.0.1:700"));
        assert!(own.is_some() && enter(at("[::ffff:10.0.0.1]:701")).is_some());
        drop(taken.pop());
        assert!(enter(at("10.9.9.9:40000")).is_some(), "a place that was left is free");
        drop((taken, own));
        assert!(places.taken().is_empty());
    }

    #[test]
    fn one_machine_has_many_addresses() {
        let places = Arc::new(Places::default());
        let taken: Vec<Place> = (1..100)
            .filter_map(|last| places.enter(at(&format!("[2001:db8::{last}]:40000")), |_| false))
            .collect();
        assert_eq!(taken.len(), PER_ADDR_MAX);
    }

    #[test]
    fn a_refusal_is_told_once_a_minute() {
        let (refusals, start) = (Refusals::default(), Instant::now());
        assert_eq!(refusals.tell("a", "no", start).as_deref(), Some("no"));
        for _ in 0..400 {
            assert_eq!(refusals.tell("a", "no", start + TOLD_EVERY / 2), None);
        }
        let again = refusals.tell("a", "no", start + TOLD_EVERY).unwrap();
        assert!(again.contains("400"), "{again}");
        let told =
            (0..1000).filter_map(|who| refusals.tell(&who.to_string(), "no", start + TOLD_EVERY)).count();
        assert_eq!(told, TOLD_MAX - 1);
        assert!(
            refusals.tell("b", "no", start + TOLD_EVERY * 2).is_some(),
            "those of the last minute are forgotten"
        );
    }

    #[tokio::test]
    async fn nodes_call_from_ports_of_root() {
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let addr = listener.local_addr().unwrap();
        csv_test_support::unless_privileged();
        let mut open = Vec::new();
        for _ in 0..3 {
            open.push(connect(addr).await.unwrap());
            let (_, from) = listener.accept().await.unwrap();
            assert!(NODE_PORTS.contains(&from.port()), "{from}");
        }
    }
}
