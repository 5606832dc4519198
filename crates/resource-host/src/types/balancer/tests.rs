//! Against a real HAProxy on loopback. `tests/services/balancer.rs` covers membership and failover.

use super::*;
use crate::api::Dependency;
use crate::types::testbed::{Bed, is_without_programs, properties, spec};
use std::collections::BTreeSet;
use std::io::{BufRead, BufReader};
use std::process::{Child, Command, Stdio};

/// Two servers that reply with their port. The second one fails `/health`.
const SERVERS: &str = "for (const status of [200, 500]) {
    const server = require(process.argv[1]).createServer((request, response) => {
        response.statusCode = request.url == '/health' ? status : 200;
        response.end(`${server.address().port}\\n`);
    }).listen(0, '127.0.0.1', () => console.log(server.address().port));
}";
/// Eight calls on one HTTP/2 connection, as a gRPC client makes them.
const CALLS: &str = "const session = require('http2').connect(process.argv[1]);
const call = (left) => left ? session.request().on('data', (data) => console.log(`${data}`)).on('end', () => call(left - 1))
                            : session.close();
call(8);";

struct Rig {
    bed: Bed,
    spec: Spec,
    servers: Child,
    balancer: Box<dyn Resource>,
    at: SocketAddr,
}

impl Rig {
    /// Each test has its own loopback address, so that no other takes its port.
    fn new(number: u8, protocol: &str, more: &[(&str, &str)]) -> Rig {
        csv_test_support::unless_privileged();
        csv_test_support::unless_installed("haproxy");
        let mut servers =
            Command::new("node").args(["-e", SERVERS, protocol]).stdout(Stdio::piped()).spawn().unwrap();
        let ports = BufReader::new(servers.stdout.take().unwrap()).lines().take(2);
        let list = ports.map(|port| format!("127.0.0.1:{}", port.unwrap())).collect::<Vec<_>>().join(",");
        let at =
            TcpListener::bind(SocketAddr::from(([127, 38, 0, number], 0))).unwrap().local_addr().unwrap();
        let mut spec = spec(
            BALANCER,
            &[("listen", &at.port().to_string()), ("port", "1"), ("nodes", "none"), ("servers", &list)],
        );
        spec.properties.extend(properties(more));
        let address = properties(&[("address", &format!("{}/8", at.ip()))]);
        spec.depends_on.push(Dependency { name: "ip".into(), kind: "IPAddress".into(), properties: address });
        let bed = Bed::new();
        Rig { balancer: bed.open(&LoadBalancer, spec.clone()), bed, spec, servers, at }
    }

    /// The back ends that reply to eight calls on one connection.
    fn repliers(&self, protocol: &str) -> BTreeSet<String> {
        let url = format!("http://{}/", self.at);
        let output = match protocol {
            "http2" => Command::new("node").args(["-e", CALLS, &url]).output(),
            _ => Command::new("curl").args(["--noproxy", "*", "--fail"]).args([&url; 8]).output(),
        };
        let replies = String::from_utf8(output.unwrap().stdout).unwrap();
        assert_eq!(replies.split_whitespace().count(), 8, "{replies}");
        replies.split_whitespace().map(str::to_owned).collect()
    }
}

impl Drop for Rig {
    fn drop(&mut self) {
        self.servers.kill().unwrap();
        self.servers.wait().unwrap();
        self.balancer.terminate().unwrap();
    }
}

#[test]
fn tcp_balances_connections_and_the_other_modes_single_calls() {
    for (mode, protocol, expected) in [("tcp", "http", 1), ("http", "http", 2), ("grpc", "http2", 2)] {
        let mut rig = Rig::new(1, protocol, &[("mode", mode)]);
        rig.balancer.online().unwrap();
        assert_eq!(rig.repliers(protocol).len(), expected, "{mode}");
    }
}

#[test]
fn affinity_survives_a_restart_and_a_new_host_adopts_haproxy() {
    let mut rig = Rig::new(2, "http", &[("mode", "http"), ("affinity", "source")]);
    rig.balancer.online().unwrap();
    let first = rig.repliers("http");
    assert_eq!(first.len(), 1);
    rig.balancer.offline().unwrap();
    rig.balancer.looks_alive().unwrap_err();
    rig.balancer.online().unwrap();

    rig.spec.properties.insert("servers".into(), "127.38.0.2:1".into());
    rig.balancer = rig.bed.open(&LoadBalancer, rig.spec.clone());
    rig.balancer.adopt().unwrap();
    rig.balancer.looks_alive().unwrap();
    assert_eq!(rig.repliers("http"), first, "the edit must wait for the next start");
}

#[test]
fn a_failed_check_takes_a_back_end_out() {
    let mut rig = Rig::new(3, "http", &[("mode", "http"), ("check", "/health")]);
    rig.balancer.online().unwrap();
    let down = (0..600).find_map(|_| {
        std::thread::sleep(Duration::from_millis(100));
        let status = rig.balancer.control("status", &serde_json::Value::Null).unwrap();
        status["backends"].as_array().unwrap().iter().find(|backend| backend["state"] == "down").cloned()
    });
    assert_eq!(down.unwrap()["check"], "HTTP status 500");
    assert_eq!(rig.repliers("http").len(), 1);
    rig.balancer.is_alive().unwrap();
}

#[test]
fn a_busy_port_is_named_and_nothing_is_started() {
    let mut rig = Rig::new(4, "http", &[]);
    let _busy = TcpListener::bind(rig.at).unwrap();
    let error = rig.balancer.online().unwrap_err().to_string();
    assert!(error.contains(&format!("{}: Address already in use", rig.at)), "{error}");
    assert_eq!(rig.bed.saved(), None);
}

#[test]
fn a_missing_haproxy_names_its_package() {
    if !is_without_programs(module_path!(), "a_missing_haproxy_names_its_package") {
        return;
    }
    let port = TcpListener::bind("127.38.0.5:0").unwrap().local_addr().unwrap().port().to_string();
    let mut spec =
        spec(BALANCER, &[("listen", &port), ("port", "1"), ("nodes", "none"), ("servers", "127.38.0.5:1")]);
    let address = properties(&[("address", "127.38.0.5/8")]);
    spec.depends_on.push(Dependency { name: "ip".into(), kind: "IPAddress".into(), properties: address });
    let expected = "haproxy was not found on this node; install the package haproxy";
    assert_eq!(Bed::new().open(&LoadBalancer, spec).online(), Err(Failure::NotHere(expected.into())));
}
