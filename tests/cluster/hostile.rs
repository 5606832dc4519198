//! Whoever has no business there calls every port of the nodes, in every way: with nothing, with nonsense, with too
//! much, half open, with a wrong password, and with the key of a node that left. From a machine outside, and from an
//! ordinary user of a node. The cluster works on meanwhile: no node is given up, its programs wait for nothing, and
//! neither memory nor logs fill.

use anyhow::{Context as _, ensure};
use csv_tests::groups::Groups;
use csv_tests::lab::{Lab, MOUNT, VOLUME, is_note};
use csv_tests::wait;
use csv_types::config::Config;
use std::process::Stdio;
use std::time::{Duration, Instant};

const DEADLINE: Duration = Duration::from_secs(120);
/// Memory that csvd and csvfs of a node may take more in the end.
const GROWTH_KIB_MAX: u64 = 128 << 10;
/// What the logs of a node may take more for each minute that was begun.
const LOG_BYTES_MAX: u64 = 1 << 20;

/// Each is done again and again, with `at` for an address and port as bash has them, and `to` as others do.
const CALLERS: [&str; 7] = [
    // Nothing is said.
    "for i in $(seq 50); do exec {fd}<>/dev/tcp/$at; done; sleep 2",
    "head -c 100000 /dev/urandom > /dev/tcp/$at",
    // As if heartbeats came from n1 (see csv-net, `datagrams`).
    "for i in $(seq 500); do (printf '\\1\\0\\0\\0\\1\\377'; head -c 60 /dev/urandom) > /dev/udp/$at; done",
    "printf 'GET / HTTP/1.1\r\n\r\n' > /dev/tcp/$at",
    // HTTP/2 with frames that are longer than they may be (RFC 9113, 4.2).
    "(printf 'PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n\\377\\377\\377\\0\\0\\0\\0\\0\\1'; head -c 1000000 /dev/zero; sleep 1) | \
     timeout 3 openssl s_client -quiet -alpn h2 -connect $to",
    "(printf 'PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n'; head -c 100000 /dev/urandom; sleep 1) | \
     timeout 3 openssl s_client -quiet -alpn h2 -connect $to -cert /run/csv/kept/node.pem -key /run/csv/kept/node.key",
    "smbclient //${to%:*}/Volume1 -p ${to#*:} -U csvnode%wrong -c ls",
];

fn time() -> Duration {
    let wanted = std::env::var("CSV_TEST_SECONDS").ok().and_then(|seconds| seconds.parse().ok());
    Duration::from_secs(wanted.unwrap_or(if csv_tests::full() { 600 } else { 15 }))
}

/// Starts all of them on a node. They end with the lab.
fn call(lab: &Lab, node: &str, user: &[&str], ports: &[(std::net::IpAddr, u16)]) -> anyhow::Result<()> {
    for (addr, port) in ports {
        for caller in CALLERS {
            let script =
                format!("at={addr}/{port}; to={addr}:{port}; while :; do ({caller}); sleep 0.2; done");
            let mut command = lab.command(node);
            command.args(user).args(["nice", "bash", "-c", &script]);
            command.stdin(Stdio::null()).stdout(Stdio::null()).stderr(Stdio::null()).spawn()?;
        }
    }
    Ok(())
}

/// Who is in, as what: nothing of this may change.
fn members(lab: &Lab) -> anyhow::Result<String> {
    let db = Groups::of(lab, "n1").db()?;
    let nodes =
        db.nodes.values().map(|node| format!("{} {:?} {}\n", node.name, node.state, node.incarnation));
    let volumes = db.volumes.values().map(|volume| format!("{} {:?}\n", volume.name, volume.members));
    let properties: Vec<_> = db.properties.keys().filter(|key| !is_note(key)).collect();
    Ok(nodes.chain(volumes).chain([format!("{:?} {properties:?}\n", db.tokens)]).collect())
}

/// KiB of memory of a node's daemons, and bytes of its logs.
fn size(lab: &Lab, node: &str) -> anyhow::Result<(u64, u64)> {
    let script =
        "for pid in $(pgrep -x 'csvd|csvfs'); do awk '/^VmRSS/ { print $2 }' /proc/$pid/status; done";
    let memory = lab.sh(node, script)?.lines().filter_map(|line| line.parse::<u64>().ok()).sum();
    let logs = std::fs::read_dir(lab.dir().join(node).join("log"))?;
    let logs = logs.filter_map(|entry| Some(entry.ok()?.metadata().ok()?.len())).sum();
    Ok((memory, logs))
}

/// What a program does on the volume, and an administrator: how long each took, in milliseconds.
const WORK: &str = "now() { echo $(($(date +%s%N) / 1000000)); }; began=$(now); echo x > $file; sync $file; wrote=$(now); \
                    csvctl node list > /run/csv/list; echo $((wrote - began)) $(($(now) - wrote))";

#[test]
fn hostile_callers_hinder_nobody() -> anyhow::Result<()> {
    let lab = Lab::up_with("hostile", &["--size", "512M", "--nodes", "4"])?;
    let config = Config::parse(&lab.sh("n2", "cat /run/csv/csv.toml")?)?;
    let volume = config.volume(VOLUME).context("no volume")?;
    lab.sh("n4", &format!("cp -rL {} /run/csv/kept", config.local.secrets_dir.display()))?;
    lab.ctl("n4", &["cluster", "leave"])?;
    wait::until("the nodes to have settled", DEADLINE, || {
        let before = members(&lab)?;
        std::thread::sleep(Duration::from_secs(1));
        Ok((members(&lab)? == before).then_some(()))
    })?;
    let (before, sizes) = (members(&lab)?, ["n1", "n2", "n3"].map(|node| size(&lab, node)));

    let n2 = config.me();
    let ports = [config.local.cluster_port, config.control_addr(n2, volume).port(), config.cluster.smb_port];
    let ports = ports.map(|port| (n2.addr, port));
    call(&lab, "n4", &[], &ports)?;
    call(&lab, "n3", &["setpriv", "--reuid", "65534", "--clear-groups"], &ports)?;

    let (began, mut longest_ms, mut rounds) = (Instant::now(), [0, 0], 0);
    while began.elapsed() < time() {
        for node in ["n1", "n2", "n3"] {
            let took = lab.sh(node, &format!("file={MOUNT}/{node}; {WORK}"))?;
            for (longest_ms, took) in longest_ms.iter_mut().zip(took.split_whitespace()) {
                *longest_ms = took.parse::<u64>()?.max(*longest_ms);
            }
            rounds += 1;
        }
    }
    let now = members(&lab)?;
    ensure!(now == before, "before:\n{before}now:\n{now}");
    let minutes = began.elapsed().as_secs() / 60 + 1;
    for (node, size_before) in ["n1", "n2", "n3"].into_iter().zip(sizes) {
        let ((memory, logs), (memory_before, logs_before)) = (size(&lab, node)?, size_before?);
        println!(
            "{node}: {memory_before} KiB of memory and then {memory}, {} bytes more of logs",
            logs - logs_before
        );
        ensure!(memory < memory_before + GROWTH_KIB_MAX, "memory of {node} grows");
        ensure!(logs < logs_before + minutes * LOG_BYTES_MAX, "the logs of {node} fill");
    }
    let told = lab.ctl("n2", &["events", "--local"])?;
    ensure!(told.contains("peer-refused"), "nobody was refused:\n{told}");
    let [wrote_ms, asked_ms] = longest_ms;
    println!("hostile: {rounds} times; to write took {wrote_ms} ms at most, to ask csvd {asked_ms}");
    lab.finish()
}
