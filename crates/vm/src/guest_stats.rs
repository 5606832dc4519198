//! The reply to the verb `stats`, shared by both VM types. The API publishes it as `VmStats`.

use csv_resource_api::api::{Context, Failure};
use csv_resource_api::run::Program;
use serde::Serialize;
use serde_json::{Value, json};
use std::net::IpAddr;
use std::time::{Duration, SystemTime};

/// With the argument `brief`, the verb omits IP addresses, which cost far more than the counters, and the sizes of disks. For those,
/// QEMU accesses each image, and the whole guest would wait with it while a volume fails over.
pub(crate) fn is_brief(arguments: &Value) -> bool {
    arguments["brief"] == true
}

/// For each query. Short, because health checks and stops wait behind a verb.
pub(crate) const QUERY_LIMIT: Duration = Duration::from_secs(2);
/// Addresses reported per interface; the guest decides how many it has.
const ADDRESSES_MAX: usize = 16;
/// /proc counts CPU time in `USER_HZ`, which is 100.
const TICK_MS: u64 = 10;

/// Pairs of MAC address and IP address.
pub(crate) type Bindings = Vec<(String, IpAddr)>;

#[derive(Debug, Default, Serialize)]
pub(crate) struct DiskStats {
    pub(crate) name: String,
    pub(crate) path: String,
    pub(crate) size_bytes: u64,
    pub(crate) reads: u64,
    pub(crate) writes: u64,
    pub(crate) read_bytes: u64,
    pub(crate) written_bytes: u64,
    pub(crate) read_time_ns: u64,
    pub(crate) write_time_ns: u64,
}

#[derive(Debug, Serialize)]
pub(crate) struct Interface {
    name: String,
    mac: String,
    addresses: Vec<IpAddr>,
    received_bytes: Option<u64>,
    sent_bytes: Option<u64>,
}

impl Interface {
    pub(crate) fn new(name: &str, mac: &str) -> Interface {
        Interface {
            name: name.to_owned(),
            mac: mac.to_owned(),
            addresses: Vec::new(),
            received_bytes: None,
            sent_bytes: None,
        }
    }

    /// Adds the bytes that the guest has received and sent.
    pub(crate) fn counted(self, [received_bytes, sent_bytes]: [Option<u64>; 2]) -> Interface {
        Interface { received_bytes, sent_bytes, ..self }
    }

    /// Takes its addresses from `bindings`, unless a better source has supplied some.
    fn resolve(&mut self, bindings: &Bindings) {
        if !self.addresses.is_empty() {
            return;
        }
        let own = bindings.iter().filter(|(mac, _)| mac.eq_ignore_ascii_case(&self.mac));
        self.addresses = own.map(|(_, address)| *address).collect();
        self.addresses.sort_unstable();
        self.addresses.dedup();
        self.addresses.truncate(ADDRESSES_MAX);
    }
}

/// The bytes that a guest has received and sent through a tap. What the tap transmits, the guest receives.
pub(crate) fn traffic(tap: &str) -> [Option<u64>; 2] {
    let names = ["statistics/tx_bytes", "statistics/rx_bytes"];
    names.map(|name| crate::bridge::attribute(tap, name).parse().ok())
}

/// Adds the addresses that the guest agent reported, or else those in this node's neighbour table.
pub(crate) fn resolve(context: &Context, interfaces: &mut [Interface], from_agent: &Bindings) {
    for interface in interfaces.iter_mut() {
        interface.resolve(from_agent);
    }
    if interfaces.iter().all(|interface| !interface.addresses.is_empty()) {
        return;
    }
    // The counters are useful without addresses.
    let table = Program::new("ip", "iproute2", QUERY_LIMIT).args(["neighbour", "show"]).run(context);
    let from_table = table.map(|output| neighbours(&output.stdout)).unwrap_or_default();
    for interface in interfaces {
        interface.resolve(&from_table);
    }
}

fn neighbours(table: &str) -> Bindings {
    let binding = |line: &str| {
        let mut words = line.split_whitespace();
        let address = words.next()?.parse().ok()?;
        Some((words.skip_while(|word| *word != "lladdr").nth(1)?.to_owned(), address))
    };
    table.lines().filter_map(binding).collect()
}

/// The reply for the QEMU process `pid`. `age` is the time since `disks` were read.
pub(crate) fn reply(
    pid: i32,
    disks: &[DiskStats],
    interfaces: &[Interface],
    is_paused: bool,
    age: Duration,
) -> Result<Value, Failure> {
    let read = |file: &str| csv_sys::proc::Process(pid.cast_unsigned()).text(file);
    let stat = read("stat");
    let ((cpu, started), resident) = cpu_time_ms(&stat)
        .zip(ticks_ms(&stat, 22))
        .zip(resident_bytes(&read("status")))
        .ok_or_else(|| Failure::new(format!("QEMU (process {pid}) has exited")))?;
    let ms = |time: Duration| u64::try_from(time.saturating_sub(age).as_millis()).unwrap_or_default();
    let since_boot = Duration::try_from(rustix::time::clock_gettime(rustix::time::ClockId::Boottime));
    Ok(json!({
        "at_unix_ms": ms(SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default()),
        "uptime_ms": ms(since_boot.unwrap_or_default()).saturating_sub(started),
        "pid": pid,
        "paused": is_paused,
        "cpu_time_ms": cpu,
        "resident_bytes": resident,
        "disks": disks,
        "interfaces": interfaces,
    }))
}

/// A field of `/proc/PID/stat` by its number in proc(5). Field 3 follows the name, which may contain anything.
fn ticks_ms(stat: &str, field: usize) -> Option<u64> {
    Some(stat.rsplit_once(')')?.1.split_whitespace().nth(field - 3)?.parse::<u64>().ok()? * TICK_MS)
}

fn cpu_time_ms(stat: &str) -> Option<u64> {
    Some(ticks_ms(stat, 14)? + ticks_ms(stat, 15)?)
}

fn resident_bytes(status: &str) -> Option<u64> {
    let kib = |key: &str| {
        status.lines().find_map(|line| line.strip_prefix(key)?.split_whitespace().next()?.parse::<u64>().ok())
    };
    Some((kib("VmRSS:")? + kib("HugetlbPages:").unwrap_or_default()) * 1024)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn usage_comes_from_the_process() {
        assert_eq!(cpu_time_ms("7 (vm) a) S 1 7 7 0 -1 4 9 9 9 9 120 30 5 5"), Some(1500));
        assert_eq!(resident_bytes("VmHWM:\t9 kB\nVmRSS:\t 4 kB\nHugetlbPages:\t2048 kB\n"), Some(2052 << 10));
        let own = reply(i32::try_from(std::process::id()).unwrap(), &[], &[], false, Duration::ZERO).unwrap();
        assert!(own["resident_bytes"].as_u64().unwrap() > 0);
        assert!(reply(0, &[], &[], false, Duration::ZERO).is_err());
    }

    #[test]
    fn addresses_are_matched_by_mac_and_the_first_source_wins() {
        let table = "fe80::1 dev br0 lladdr 52:54:00:00:00:aa router STALE\n\
                     192.0.2.5 dev br0 lladdr 52:54:00:00:00:aa REACHABLE\n\
                     192.0.2.6 dev br0 lladdr 52:54:00:00:00:bb STALE\n\
                     192.0.2.7 dev br0 FAILED\n";
        let mut interface = Interface::new("nic", "52:54:00:00:00:AA");
        interface.resolve(&neighbours(table));
        interface.resolve(&neighbours("192.0.2.9 dev br0 lladdr 52:54:00:00:00:aa STALE"));
        assert_eq!(json!(interface)["addresses"], json!(["192.0.2.5", "fe80::1"]));
    }
}
