//! The properties of a load balancer, and the HAProxy configuration that follows from them. Only parsed values reach HAProxy.

use crate::api::{Form, Property};
use crate::types::settings::{Properties, list, number, optional, required, text, words};
use std::collections::BTreeSet;
use std::net::{IpAddr, SocketAddr};
use std::path::Path;
use std::time::Duration;

/// The name of HAProxy's only proxy.
pub(super) const POOL: &str = "pool";
const BACKENDS_MAX: usize = 256;
const CONNECTIONS: u64 = 10_000;
const IDLE_MS: u64 = 3_600_000;
const STOP_MS: u64 = 3_000;

pub(super) fn properties() -> Vec<Property> {
    let port = || Form::Number { min: 1, max: 65_535 };
    let limit = |name, max, default: u64, help| {
        optional(name, Form::Number { min: 1, max }, Some(&default.to_string()), help)
    };
    vec![
        required("listen", port(), "TCP port for clients, on each IPAddress that the balancer depends on"),
        required("port", port(), "TCP port of the service on the back ends"),
        optional(
            "nodes",
            Form::Text,
            Some("all"),
            "nodes that run the service: all, none, or a comma-separated list of NODE or NODE=ADDRESS[:PORT]",
        ),
        optional(
            "servers",
            Form::Text,
            None,
            "back ends outside the cluster: a comma-separated list of ADDRESS[:PORT]",
        ),
        optional(
            "mode",
            words(&["tcp", "http", "grpc"]),
            Some("tcp"),
            "tcp balances connections, including TLS; http and grpc balance single unencrypted calls",
        ),
        optional(
            "affinity",
            words(&["none", "source"]),
            Some("none"),
            "none chooses the least busy back end; source keeps each client address on one back end",
        ),
        optional(
            "check",
            Form::Text,
            Some("tcp"),
            "health check of a back end: tcp, or a path such as /health that must return HTTP status 2xx or 3xx",
        ),
        limit("max_connections", 500_000, CONNECTIONS, "concurrent client connections; further ones wait"),
        limit(
            "idle_timeout_ms",
            2_000_000_000,
            IDLE_MS,
            "milliseconds after which a connection without traffic is closed",
        ),
        limit(
            "stop_timeout_ms",
            120_000,
            STOP_MS,
            "milliseconds that connections get to finish when the balancer stops or moves; new ones are refused meanwhile",
        ),
    ]
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Mode {
    Tcp,
    Http,
    Grpc,
}

#[derive(Debug, Clone)]
pub(super) struct Config {
    pub(super) listen: u16,
    pub(super) port: u16,
    /// `None` selects all. A node without an address is reached at its cluster address.
    pub(super) nodes: Option<Vec<(String, Option<SocketAddr>)>>,
    pub(super) servers: BTreeSet<SocketAddr>,
    pub(super) stop_timeout: Duration,
    mode: Mode,
    has_affinity: bool,
    check_path: Option<String>,
    connections_max: u64,
    idle_timeout_ms: u64,
}

fn address(property: &str, value: &str, port: u16) -> Result<SocketAddr, String> {
    let plain = value.parse::<IpAddr>().map(|ip| SocketAddr::new(ip, port));
    let parsed =
        plain.or_else(|_| value.parse()).ok().filter(|at| at.port() != 0 && !at.ip().is_unspecified());
    let parsed =
        parsed.ok_or_else(|| format!("{property}: {value:?} is not an IP address with an optional :port"))?;
    Ok(SocketAddr::new(parsed.ip(), parsed.port()))
}

fn check_path(properties: &Properties) -> Result<Option<String>, String> {
    let is_plain = |c: char| c.is_ascii_alphanumeric() || "/-_.~?=&".contains(c);
    match text(properties, "check").filter(|check| !check.eq_ignore_ascii_case("tcp")) {
        Some(path) if !path.starts_with('/') || !path.chars().all(is_plain) => {
            Err(format!("check {path:?} is neither tcp nor a path of letters, digits and /-_.~?=&"))
        }
        path => Ok(path.map(str::to_owned)),
    }
}

impl Config {
    pub(super) fn read(properties: &Properties) -> Result<Config, String> {
        let port_of =
            |name| u16::try_from(number(properties, name, 0)).map_err(|_| format!("{name} is not a port"));
        let port = port_of("port")?;
        let node = |entry: &String| match entry.split_once('=') {
            Some((name, at)) => Ok((name.trim().to_owned(), Some(address("nodes", at.trim(), port)?))),
            None => Ok((entry.clone(), None)),
        };
        let nodes = match text(properties, "nodes").map(str::to_lowercase).as_deref() {
            None | Some("all") => None,
            Some("none") => Some(Vec::new()),
            Some(_) => Some(list(properties, "nodes").iter().map(node).collect::<Result<_, String>>()?),
        };
        let servers: BTreeSet<SocketAddr> = list(properties, "servers")
            .iter()
            .map(|at| address("servers", at, port))
            .collect::<Result<_, _>>()?;
        if !(1..=BACKENDS_MAX).contains(&(servers.len() + nodes.as_ref().map_or(1, Vec::len))) {
            return Err(format!("nodes and servers together must list 1 to {BACKENDS_MAX} back ends"));
        }
        Ok(Config {
            listen: port_of("listen")?,
            port,
            nodes,
            servers,
            stop_timeout: Duration::from_millis(number(properties, "stop_timeout_ms", STOP_MS)),
            mode: match text(properties, "mode") {
                Some("http") => Mode::Http,
                Some("grpc") => Mode::Grpc,
                _ => Mode::Tcp,
            },
            has_affinity: text(properties, "affinity") == Some("source"),
            check_path: check_path(properties)?,
            connections_max: number(properties, "max_connections", CONNECTIONS),
            idle_timeout_ms: number(properties, "idle_timeout_ms", IDLE_MS),
        })
    }

    /// The file up to its servers. Keepalives end the connections to a back end that has lost power.
    pub(super) fn haproxy_cfg(&self, sockets: &[SocketAddr], admin_socket: &Path) -> String {
        let Config { connections_max, idle_timeout_ms, .. } = self;
        let binds: String = sockets.iter().map(|at| format!("  bind {}\n", endpoint(*at))).collect();
        let mode = match self.mode {
            Mode::Tcp => "tcp",
            Mode::Http | Mode::Grpc => "http\n  option forwardfor\n  timeout http-request 30s",
        };
        let balance = if self.has_affinity { "source\n  hash-type consistent" } else { "leastconn" };
        let check =
            self.check_path.as_ref().map(|path| format!("  option httpchk GET {path}\n")).unwrap_or_default();
        format!(
            "global
  user haproxy
  group haproxy
  maxconn {connections_max}
  no strict-limits
  noreuseport
  stats socket '{}' mode 600 level admin
listen {POOL}
{binds}  mode {mode}
  balance {balance}
{check}  retries 3
  option redispatch 1
  option srvtcpka
  srvtcpka-idle 10s
  srvtcpka-intvl 2s
  srvtcpka-cnt 5
  timeout connect 2s
  timeout check 3s
  timeout client {idle_timeout_ms}
  timeout server {idle_timeout_ms}
",
            admin_socket.display()
        )
    }

    /// The pool options are the defaults, which HAProxy 2.6 does not apply to a server that is added at run time.
    pub(super) fn server_options(&self) -> String {
        format!(
            "check inter 1s fall 2 rise 2 pool-max-conn -1 pool-purge-delay 5s{}",
            if self.mode == Mode::Grpc { " proto h2" } else { "" }
        )
    }
}

/// HAProxy takes the port from the last colon, without brackets.
pub(super) fn endpoint(at: SocketAddr) -> String {
    format!("{}:{}", at.ip(), at.port())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::types::testbed;

    #[test]
    fn text_that_could_be_a_directive_is_refused() {
        for (property, value) in [
            ("check", "/a\n  lua-load /x"),
            ("check", "/a HTTP/1.1"),
            ("check", "/${HOME}"),
            ("check", "health"),
            ("servers", "10.0.0.1;shutdown frontend pool"),
            ("servers", "10.0.0.1:0"),
            ("servers", "0.0.0.0"),
            ("nodes", "n1=unix@/run/csv/api.http"),
            ("nodes", "None"),
        ] {
            let error =
                Config::read(&testbed::properties(&[("listen", "80"), ("port", "81"), (property, value)]));
            assert!(error.unwrap_err().starts_with(property), "{value}");
        }
    }
}
