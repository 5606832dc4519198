//! `csvctl balancer`.

use crate::api::Api;
use crate::output::{columns, or_dash};
use csv_api_client::model::Balancer;
use csv_api_client::text::word;

#[derive(Debug, Clone, Copy, clap::Subcommand)]
pub(crate) enum BalancerCommand {
    /// List the back ends of each LoadBalancer resource, with their health and connections.
    List,
}

pub(crate) fn run(BalancerCommand::List: BalancerCommand, api: &Api) -> anyhow::Result<()> {
    let balancers: Vec<Balancer> = api.get("/v1/balancers")?;
    let mut rows = Vec::new();
    for Balancer { name, backends, error } in &balancers {
        rows.extend(error.iter().map(|why| [name, "-", "-", "unknown", "-", "-", why].map(str::to_owned)));
        rows.extend(backends.iter().cloned().map(|it| {
            let (active, total) = (it.connections.to_string(), it.total.to_string());
            [name.clone(), it.address, or_dash(it.node.as_ref()), word(it.state), active, total, it.check]
        }));
    }
    api.show(&balancers, || {
        columns(["BALANCER", "BACKEND", "NODE", "STATE", "ACTIVE", "TOTAL", "CHECK"], rows)
    })
}
