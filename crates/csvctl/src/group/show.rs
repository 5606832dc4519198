//! `csvctl group list`, `show` and `candidates`.

use super::{policy, tree};
use crate::api::{Api, path};
use crate::args::duration_text;
use crate::output::{columns, dash, either, facts, merged, or_dash, rfc3339, section, since, table};
use crate::resource::show as resources;
use csv_api_client::model::policy::priority_word;
use csv_api_client::model::{Candidate, Group, Resource};
use serde_json::{Value, json};

pub(super) fn list(api: &Api) -> anyhow::Result<()> {
    let groups: Vec<Group> = api.get("/v1/groups")?;
    let cells = |of: Group| {
        let (state, owner, preferred) = (state(&of), or_dash(of.node.as_ref()), dash(of.preferred.join(",")));
        [
            of.name,
            state,
            owner,
            preferred,
            priority_word(of.priority),
            since(of.since_unix_ms),
            dash(of.reason),
        ]
    };
    let head = ["GROUP", "STATE", "OWNER", "PREFERRED", "PRIORITY", "SINCE", "REASON"];
    api.show(&groups.iter().map(row).collect::<Value>(), || columns(head, groups.into_iter().map(cells)))
}

fn state(group: &Group) -> String {
    group.state.clone() + if group.maintenance { ", maintenance" } else { "" }
}

/// A row of `csvctl group list --json`.
pub(crate) fn row(group: &Group) -> Value {
    json!({
        "name": group.name,
        "state": group.state.replace("partially online", "partial"),
        "maintenance": group.maintenance,
        "owner": group.node,
        "want_online": group.online,
        "preferred": group.preferred,
        "priority": group.priority,
        "since": rfc3339(group.since_unix_ms),
        "reason": group.reason,
        "waits_for": group.waits_for,
    })
}

pub(super) fn show(api: &Api, name: &str) -> anyhow::Result<()> {
    let details = Details::fetch(api, name)?;
    let group = &details.group;
    let failures = group
        .failures
        .iter()
        .map(|of| json!({ "node": of.node, "at": rfc3339(of.at_unix_ms), "why": of.why }));
    let more = json!({
        "policy": group.policy,
        "generation": group.generation,
        "last_owner": group.last_node,
        "placed": rfc3339(group.placed_unix_ms),
        "displaced": group.displaced,
        "moving_to": group.moving.as_ref().map(|moving| &moving.to),
        "resources": details.resources.iter().map(resources::row).collect::<Value>(),
        "failures": failures.collect::<Value>(),
        "failovers": group.failovers_unix_ms.iter().map(|at| rfc3339(*at)).collect::<Value>(),
        "given_up": group.given_up,
        "candidates": details.candidates,
    });
    let home = group
        .preferred
        .first()
        .filter(|first| group.displaced && group.node.as_ref().is_some_and(|node| node != *first));
    let away = home.map(|home| {
        format!("not on its most preferred owner ({home}); the failback policy decides when it returns")
    });
    let head = facts([
        ("group", group.name.clone()),
        ("state", format!("{} since {}", state(group), since(group.since_unix_ms))),
        ("reason", group.reason.clone()),
        ("owner", or_dash(group.node.as_ref())),
        ("requested", either(group.online, "online", "offline")),
        ("last owner", group.last_node.clone().filter(|_| group.last_node != group.node).unwrap_or_default()),
        ("placement", away.unwrap_or_default()),
    ]);
    api.show(&merged(row(group), more), || head + &details.text())
}

/// What `group show` and `vm show` print about a group.
pub(crate) struct Details {
    pub(crate) group: Group,
    pub(crate) resources: Vec<Resource>,
    pub(crate) candidates: Vec<Candidate>,
}

impl Details {
    pub(crate) fn fetch(api: &Api, name: &str) -> anyhow::Result<Details> {
        Ok(Details {
            group: api.get(&path("groups", name, ""))?,
            resources: resources::fetch(api, Some(name))?,
            candidates: api.get(&path("groups", name, "/candidates"))?,
        })
    }

    pub(crate) fn text(&self) -> String {
        let (group, name) = (&self.group, &self.group.name);
        let none = format!("none; add one with `csvctl resource add R --group {name} --type T`");
        let failovers: Vec<String> = group.failovers_unix_ms.iter().map(|at| since(*at)).collect();
        let failures: Vec<_> = group
            .failures
            .iter()
            .map(|of| vec![since(of.at_unix_ms), of.node.clone(), of.why.clone()])
            .collect();
        let period = duration_text(group.policy.failover_period_ms);
        let restart = format!("fix the cause, then restart the group with `csvctl group online {name}`");
        [
            section(
                "resources",
                &either(self.resources.is_empty(), &none, &resources::table(&self.resources)),
            ),
            section("dependencies", &tree::text(&self.resources)),
            section("policy", &policy::text(group)),
            section(
                &format!("failovers ({} allowed within {period})", group.failovers_allowed),
                &failovers.join("\n"),
            ),
            section("failures since it was last online", &table(&failures)),
            group.given_up.iter().map(|why| section(&format!("failover stopped: {why}"), &restart)).collect(),
            section("candidate nodes", &candidates_table(&self.candidates)),
        ]
        .concat()
    }
}

pub(super) fn candidates_table(rows: &[Candidate]) -> String {
    columns(
        ["NODE", "ELIGIBLE", "REASON"],
        rows.iter().cloned().map(|row| [row.node, either(row.fit, "yes", "no"), row.why]),
    )
}
