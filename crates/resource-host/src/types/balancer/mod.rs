//! `LoadBalancer`: an HAProxy on the group's addresses, whose back ends follow the cluster's membership.
//!
//! Each health check reads the nodes from the local csvd and corrects HAProxy's servers. HAProxy checks the back ends itself, and
//! keeps working while csvd or the resource host restarts. Unhealthy back ends never fail the resource, because a failover would
//! not help them.

mod config;
mod pool;
mod runtime;
#[cfg(test)]
mod tests;

use super::daemon::{self, Daemon, START_LIMIT};
use super::keep;
use super::run::{Bounded, Program};
use super::settings::{Properties, of_dependencies};
use super::warning::Warning;
use crate::api::{Context, Failure, Resource, ResourceType, Spec, TypeInfo, address_with_prefix};
use config::Config;
use csv_api_client::model::{BackendState, BalancerBackend, Node};
use csv_types::groups::BALANCER;
use pool::{Admin, Member, Pool};
use runtime::Runtime;
use rustix::process::Signal;
use std::net::{SocketAddr, TcpListener};
use std::time::Duration;

const CSVD_LIMIT: Duration = Duration::from_secs(5);

#[derive(Debug)]
pub(super) struct LoadBalancer;

impl ResourceType for LoadBalancer {
    fn info(&self) -> TypeInfo {
        TypeInfo {
            name: BALANCER.into(),
            help: "Spreads connections or calls over a service that runs on several nodes".into(),
            properties: config::properties(),
            verbs: vec![("status".into(), "list the back ends and their health".into())],
            looks_alive: Duration::from_secs(1),
            is_alive: Duration::from_secs(60),
            shared: false,
        }
    }

    fn check(&self, properties: &Properties) -> Result<(), String> {
        Config::read(properties).map(drop)
    }

    fn open(&self, spec: Spec, context: Context) -> Result<Box<dyn Resource>, Failure> {
        let config = Config::read(&spec.properties).map_err(Failure::Config)?;
        let haproxy = Daemon::new(&context, "haproxy", &spec.name);
        let (runtime, warning) = (Runtime(haproxy.path("admin.sock")), Warning::new(&context));
        Ok(Box::new(Balancer {
            spec,
            config,
            haproxy,
            runtime,
            pool: None,
            queries: Bounded::default(),
            warning,
            context,
        }))
    }
}

struct Balancer {
    context: Context,
    spec: Spec,
    config: Config,
    haproxy: Daemon,
    runtime: Runtime,
    /// `None` until csvd has listed the nodes.
    pool: Option<Pool>,
    queries: Bounded,
    warning: Warning,
}

fn member(node: Node) -> Option<Member> {
    let admin = match node.state.as_str() {
        // An isolated node may only be restarting its csvd. The health check decides.
        "up" | "isolated" => Admin::Ready,
        "paused" | "draining" => Admin::Drain,
        _ => Admin::Maintenance,
    };
    Some(Member { name: node.name, address: node.address.parse().ok()?, admin })
}

impl Balancer {
    fn free_sockets(&self) -> Result<Vec<SocketAddr>, Failure> {
        let addresses = of_dependencies(&self.spec, "IPAddress", "address").filter_map(address_with_prefix);
        let sockets: Vec<SocketAddr> =
            addresses.map(|(ip, _)| SocketAddr::new(ip, self.config.listen)).collect();
        if sockets.is_empty() {
            let text =
                format!("{} has no address to listen on: make it depend on an IPAddress", self.spec.name);
            return Err(Failure::Config(text));
        }
        for at in &sockets {
            if self.config.servers.contains(at) {
                return Err(Failure::Config(format!(
                    "servers lists the balancer's own address {at}; remove it"
                )));
            }
            TcpListener::bind(at).map_err(|error| {
                Failure::new(format!(
                    "cannot listen on {at}: {error}; choose another port for listen, or bind the process that uses it to \
                     the node's own address"
                ))
            })?;
        }
        Ok(sockets)
    }

    fn read_members(&mut self) -> Result<(), Failure> {
        let api = csv_api_client::rest::Client::local(&self.context.node().run_dir);
        let query = move || api.get("/v1/nodes").map_err(|error| format!("cannot list the nodes: {error:#}"));
        let nodes: Vec<Node> = if self.config.nodes.as_ref().is_some_and(Vec::is_empty) {
            Vec::new()
        } else {
            self.queries.call(CSVD_LIMIT, "listing the nodes", query)?
        };
        self.pool = Some(Pool::new(&self.config, &nodes.into_iter().filter_map(member).collect::<Vec<_>>()));
        Ok(())
    }

    /// Corrects HAProxy's servers, and returns them.
    fn reconcile(&mut self) -> Result<Vec<BalancerBackend>, Failure> {
        let mut servers = self.runtime.servers()?;
        let Some(pool) = &self.pool else { return Ok(Vec::new()) };
        let commands = pool.commands(&servers, &self.config.server_options());
        let replies =
            commands.iter().map(|command| self.runtime.run(command)).collect::<Result<Vec<_>, _>>()?;
        if !commands.is_empty() {
            servers = self.runtime.servers()?;
        }
        let backends = pool.report(&servers);
        if backends.len() < pool.size() {
            let reply = replies.first().and_then(|reply| reply.lines().next()).unwrap_or_default();
            return Err(Failure::NotHere(format!(
                "haproxy has refused a back end ({reply}); it must be version 2.6 or later"
            )));
        }
        self.warning.set(if !pool.unknown.is_empty() {
            Some(format!("the cluster has no node {}; correct the property nodes", pool.unknown.join(", ")))
        } else if backends.iter().all(|backend| backend.state != BackendState::Up) {
            Some("no back end accepts connections; see `csvctl balancer list`".to_owned())
        } else {
            None
        });
        Ok(backends)
    }
}

impl Resource for Balancer {
    fn adopt(&mut self) -> Result<(), Failure> {
        // An edit takes effect at the next start, and HAProxy still has the earlier configuration.
        let started = serde_json::from_value(self.context.saved().unwrap_or_default());
        self.config = Config::read(&started.map_err(|_| Failure::new("it was not started"))?)
            .map_err(Failure::Config)?;
        self.haproxy.check()
    }

    fn online(&mut self) -> Result<(), Failure> {
        self.haproxy.stop()?;
        self.config = Config::read(&self.spec.properties).map_err(Failure::Config)?;
        let (sockets, file) = (self.free_sockets()?, self.haproxy.path("haproxy.cfg"));
        self.read_members()?;
        self.haproxy.prepare(&[])?;
        keep(&self.context, &self.spec.properties)?;
        let servers = self
            .pool
            .as_ref()
            .map(|pool| pool.server_lines(&self.config.server_options()))
            .unwrap_or_default();
        daemon::write(&file, &(self.config.haproxy_cfg(&sockets, &self.runtime.0) + &servers))?;
        let (file, pid_file) = (file.display().to_string(), self.haproxy.pid_file().display().to_string());
        let program =
            Program::new("haproxy", "haproxy", START_LIMIT).args(["-D", "-f", &file, "-p", &pid_file]);
        self.haproxy.start(program, || true)?;
        self.reconcile().map(drop)
    }

    fn offline(&mut self) -> Result<(), Failure> {
        self.haproxy.shut_down(Signal::USR1, self.config.stop_timeout).map(|()| self.context.forget())
    }

    fn terminate(&mut self) -> Result<(), Failure> {
        self.haproxy.stop().map(|()| self.context.forget())
    }

    fn looks_alive(&mut self) -> Result<(), Failure> {
        self.haproxy.check()?;
        if let Err(error) = self.read_members() {
            tracing::debug!(resource = self.spec.name, %error, "keeping the current back ends");
        }
        self.reconcile().map(drop)
    }

    fn is_alive(&mut self) -> Result<(), Failure> {
        self.looks_alive()
    }

    fn control(&mut self, verb: &str, _arguments: &serde_json::Value) -> Result<serde_json::Value, Failure> {
        if verb != "status" {
            return Err(Failure::Unsupported(format!(
                "{BALANCER} does not support \"{verb}\"; supported verb: status"
            )));
        }
        self.haproxy.check()?;
        if self.pool.is_none() {
            self.read_members()?;
        }
        let servers = self.runtime.servers()?;
        Ok(serde_json::json!({ "backends": self.pool.as_ref().map(|pool| pool.report(&servers)) }))
    }
}
