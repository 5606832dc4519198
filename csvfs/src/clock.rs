//! The clocks of csvfs.

use csv_proto as proto;
use std::time::{SystemTime, UNIX_EPOCH};

/// Milliseconds of CLOCK_BOOTTIME, which goes on while the machine sleeps: a lease does not outlive a suspend.
pub(crate) fn now_ms() -> u64 {
    let now = rustix::time::clock_gettime(rustix::time::ClockId::Boottime);
    let seconds = u64::try_from(now.tv_sec).unwrap_or(0);
    let millis = u64::try_from(now.tv_nsec).unwrap_or(0) / 1_000_000;
    seconds * 1000 + millis
}

/// The time now as the protocol writes it.
pub(crate) fn proto_now() -> proto::Time {
    let now = rustix::time::clock_gettime(rustix::time::ClockId::Realtime);
    proto::Time { s: now.tv_sec, ns: u32::try_from(now.tv_nsec).unwrap_or(0) }
}

/// Milliseconds since the Unix epoch.
pub(crate) fn unix_ms() -> u64 {
    SystemTime::now()
        .duration_since(UNIX_EPOCH)
        .map_or(0, |age| u64::try_from(age.as_millis()).unwrap_or(u64::MAX))
}
