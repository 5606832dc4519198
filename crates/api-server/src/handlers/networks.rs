//! The networks that the nodes share, and which traffic they carry.

use crate::Result;
use crate::call::Call;
use anyhow::bail;
use csv_api_client::model::ProblemKind;
use csv_api_client::model::{Change, NetworkStatus, NetworksSpec, Problem};
use csv_cluster::db::Command;
use csv_cluster::networks::{Traffic, UNUSED_KEY};
use csv_requests::request;
use std::collections::BTreeSet;

pub(crate) fn list(call: &Call) -> Result<Vec<NetworkStatus>> {
    call.node().ask(request::Networks {})
}

pub(crate) fn put(call: &Call, spec: NetworksSpec) -> Result<Change> {
    let (db, all) = (call.node().fresh_db()?, list(call)?);
    let name =
        |typed: &str| known(&all, typed.trim()).map(|known| known.network.clone()).map_err(Problem::invalid);
    let chosen = |traffic: Traffic, typed: Option<String>| match typed {
        Some(typed) => (csv_types::input::keyword(&typed) != "any").then(|| name(&typed)).transpose(),
        None => Ok(db.properties.get(traffic.key()).cloned()),
    };
    let (data, migration) = (chosen(Traffic::Data, spec.data)?, chosen(Traffic::Migration, spec.migration)?);
    let mut unused: BTreeSet<String> =
        db.properties.get(UNUSED_KEY).iter().flat_map(|all| all.split(',')).map(str::to_owned).collect();
    for (network, is_excluded) in spec.excluded {
        let network = name(&network)?;
        let is_own = |addr| db.nodes.values().any(|node| node.addr == addr);
        let members = &known(&all, &network).map_err(Problem::invalid)?.nodes;
        if is_excluded && !unused.contains(&network) && members.iter().any(|member| is_own(member.addr)) {
            let detail =
                format!("cannot exclude {network}: the cluster knows its nodes by their addresses in it");
            let next = "To move traffic off it, choose another network with `csvctl network use`.";
            return Err(Problem::refusal(ProblemKind::Conflict, detail, next));
        }
        unused.remove(&network);
        unused.extend(is_excluded.then_some(network));
    }
    if let Some(network) = data.iter().chain(&migration).find(|chosen| unused.contains(*chosen)) {
        let detail = format!("{network} cannot be both excluded and selected for data or migration");
        let next = "Include it again, or select another network or any with `csvctl network use`.";
        return Err(Problem::refusal(ProblemKind::Conflict, detail, next));
    }
    let unused = unused.into_iter().reduce(|all, next| format!("{all},{next}"));
    let wanted = [(Traffic::Data.key(), data), (Traffic::Migration.key(), migration), (UNUSED_KEY, unused)];
    let changed = wanted.into_iter().filter(|(key, value)| db.properties.get(*key) != value.as_ref());
    Ok(call
        .node()
        .order_unless_changed(
            &db,
            &[Traffic::Data.key(), Traffic::Migration.key(), UNUSED_KEY],
            changed.map(|(key, value)| Command::Property { key: key.to_owned(), value }).collect(),
        )?
        .into())
}

/// One that nodes have in common.
fn known<'a>(all: &'a [NetworkStatus], network: &str) -> anyhow::Result<&'a NetworkStatus> {
    let names: Vec<String> = all.iter().map(|known| known.network.clone()).collect();
    match all.iter().find(|known| known.network == network) {
        Some(known) => Ok(known),
        None if names.is_empty() => {
            bail!(
                "no shared network has been detected yet; `csvctl network list` shows the networks once \
                 csvd has scanned them"
            )
        }
        None => bail!("no two nodes share the network {network}; known networks: {}", names.join(", ")),
    }
}
