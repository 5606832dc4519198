//! What one client may take, so that something is left for the others.

use csv_api_client::model::Problem;
use csv_api_client::model::ProblemKind;
use parking_lot::Mutex;
use std::net::{IpAddr, Ipv6Addr};
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

/// With one to csvd for each, they fit into the usual 1,024 descriptors.
const CONNECTIONS_MAX: usize = 400;
const CONNECTIONS_EACH_MAX: usize = 64;
/// So many sign-ins may fail within [`GUESS_KEPT`], of all clients and of each. csvd has threads for twice as many.
const GUESSES_MAX: usize = 128;
const GUESSES_EACH_MAX: usize = 10;
const GUESS_KEPT: Duration = Duration::from_secs(60);

/// Do two addresses count as one client? With IPv6 a host chooses the last 64 bits as it likes (RFC 8981).
fn is_same_client(one: IpAddr, other: IpAddr) -> bool {
    let network = |addr: Ipv6Addr| addr.to_bits() >> 64;
    match (one.to_canonical(), other.to_canonical()) {
        (IpAddr::V6(one), IpAddr::V6(other)) => network(one) == network(other),
        (one, other) => one == other,
    }
}

#[derive(Debug, Default)]
pub(crate) struct Connections(Vec<Weak<IpAddr>>);

impl Connections {
    /// A connection counts for as long as it holds what this returns.
    pub(crate) fn admit(&mut self, from: IpAddr) -> Option<Arc<IpAddr>> {
        self.0.retain(|seat| seat.strong_count() > 0);
        let own = self.0.iter().filter_map(Weak::upgrade).filter(|seat| is_same_client(**seat, from)).count();
        let seat = (self.0.len() < CONNECTIONS_MAX && own < CONNECTIONS_EACH_MAX).then(|| Arc::new(from))?;
        self.0.push(Arc::downgrade(&seat));
        Some(seat)
    }
}

/// Sign-ins that have failed or are under way.
#[derive(Debug, Default)]
pub(crate) struct Guesses(Mutex<Vec<(IpAddr, Instant)>>);

impl Guesses {
    /// It counts before its outcome is known, so that many at one time gain nothing.
    pub(crate) fn begin(&self, from: IpAddr, now: Instant) -> Result<(), Problem> {
        let mut guesses = self.0.lock();
        guesses.retain(|(_, at)| now < *at + GUESS_KEPT);
        if guesses.len() >= GUESSES_MAX
            || guesses.iter().filter(|(of, _)| is_same_client(*of, from)).count() >= GUESSES_EACH_MAX
        {
            return Err(Problem::new(
                ProblemKind::Busy,
                "too many sign-ins have failed",
                "Wait for a minute.",
            ));
        }
        guesses.push((from, now));
        Ok(())
    }

    /// Only this one is forgiven: an account of one's own buys no guesses at others.
    pub(crate) fn was_right(&self, from: IpAddr, begun: Instant) {
        self.0.lock().retain(|guess| *guess != (from, begun));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn client(number: u8) -> IpAddr {
        [192, 0, 2, number].into()
    }

    #[test]
    fn one_client_cannot_take_all_connections() {
        let mut connections = Connections::default();
        let mut held: Vec<_> = std::iter::from_fn(|| connections.admit(client(1))).collect();
        assert_eq!(held.len(), CONNECTIONS_EACH_MAX);
        assert!(connections.admit(client(2)).is_some());
        held.pop();
        assert!(connections.admit(client(1)).is_some());
    }

    #[test]
    fn the_addresses_of_one_ipv6_network_are_one_client() {
        let same = |one: &str, other: &str| is_same_client(one.parse().unwrap(), other.parse().unwrap());
        assert!(same("2001:db8::1", "2001:db8::ffff:2") && !same("2001:db8::1", "2001:db8:0:1::1"));
        assert!(!same("::ffff:192.0.2.1", "::ffff:192.0.2.2"));
    }

    #[test]
    fn a_right_password_forgives_no_wrong_one_and_a_minute_forgives_all() {
        let (guesses, start) = (Guesses::default(), Instant::now());
        let at = |seconds| start + Duration::from_secs(seconds);
        (0..10).for_each(|second| guesses.begin(client(1), at(second)).unwrap());
        guesses.was_right(client(1), at(9));
        guesses.begin(client(1), at(10)).unwrap();
        assert_eq!(guesses.begin(client(1), at(11)).unwrap_err().status(), 429);
        guesses.begin(client(2), at(11)).unwrap();
        guesses.begin(client(1), at(60)).unwrap();
    }
}
