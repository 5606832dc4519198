//! The back ends of load balancers. The balancers themselves are created and changed as resources.

use crate::call::Call;
use crate::{Backend, Result};
use csv_api_client::model::{Balancer, Problem};
use csv_cluster::db::{ClusterDb, Resource, ResourceState};
use csv_types::groups::BALANCER;
use csv_vm::verb::Verb;

pub(crate) fn list(call: &Call) -> Result<Vec<Balancer>> {
    Ok(all(&*call.node().db()?).map(|resource| shown(call.node(), resource)).collect())
}

/// Those that run on the node `owner`.
pub(crate) fn of_node(node: &dyn Backend, db: &ClusterDb, owner: &str) -> Vec<Balancer> {
    let owner = db.node_by_name(owner).map(|node| node.id);
    let own =
        all(db).filter(|resource| db.groups.get(&resource.group).is_some_and(|group| group.owner == owner));
    own.map(|resource| shown(node, resource)).collect()
}

fn all(db: &ClusterDb) -> impl Iterator<Item = &Resource> {
    db.resources.values().filter(|resource| resource.kind == BALANCER)
}

fn shown(node: &dyn Backend, Resource { name, status, .. }: &Resource) -> Balancer {
    let backends = if status.state == ResourceState::Online {
        node.verb(name, Verb::Status)
            .and_then(|reply: serde_json::Value| csv_tasks::decode(reply["backends"].clone()))
    } else {
        Err(Problem::conflict(format!("it is {}", status.state)))
    };
    let error = backends.as_ref().err().map(|problem| problem.detail.clone());
    Balancer { name: name.clone(), backends: backends.unwrap_or_default(), error }
}
