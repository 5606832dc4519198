//! `csvctl vm list` and `show`.

use crate::api::{Api, path};
use crate::group::show::{self as groups, Details};
use crate::output::{columns, dash, either, facts, merged, or_dash, place, rfc3339, since};
use crate::resource::show as resources;
use csv_api_client::model::{Group, Movement, PendingChange, Resource, Vm};
use csv_vm::reply::GuestStatus;
use serde_json::{Value, json};

pub(super) fn list(api: &Api) -> anyhow::Result<()> {
    let mut vms: Vec<Vm> = api.get("/v1/vms")?;
    // The list has no progress.
    for vm in vms.iter_mut().filter(|vm| movement(vm).is_some()) {
        let group = api.get::<Group>(&path("groups", &vm.group, ""));
        vm.moving = group.ok().and_then(|group| group.moving).or(vm.moving.take());
    }
    let cells = |vm: &Vm| {
        let pending =
            Vec::from_iter(vm.pending_changes.iter().flatten().map(|change| change.property.as_str()));
        let pending = either(pending.is_empty(), "", &format!("; pending: {}", pending.join(", ")));
        let status = dash((doing(vm) + &pending).trim_start_matches("; ").to_owned());
        let (memory, cpus) = (format!("{} MiB", vm.running_memory_mib), vm.running_cpus.to_string());
        [vm.name.clone(), or_dash(vm.node.as_ref()), state_words(vm), memory, cpus, status]
    };
    let head = ["VM", "NODE", "STATE", "MEMORY", "CPUS", "STATUS"];
    api.show(&vms.iter().map(row).collect::<Value>(), || columns(head, vms.iter().map(cells)))
}

/// csvctl has its own words for some states of the API, and scripts rely on them.
fn state(vm: &Vm) -> &str {
    match vm.state.as_str() {
        _ if vm.node_lost => "lost",
        "starting" | "stopped" if vm.resource_state == "unknown" => "unknown",
        "stopped" => "off",
        state => state,
    }
}

fn movement(vm: &Vm) -> Option<&Movement> {
    vm.moving.as_ref().filter(|_| !vm.node_lost)
}

fn state_words(vm: &Vm) -> String {
    movement(vm).map_or_else(|| state(vm).to_owned(), |moving| format!("moving to {}", moving.to))
}

/// The guest does not run although its resource is online.
fn is_halted(vm: &Vm) -> bool {
    vm.resource_state == "online" && ["paused", "frozen", "hung", "off"].contains(&state(vm))
}

fn doing(vm: &Vm) -> String {
    movement(vm).map(|moving| &moving.progress).filter(|text| !text.is_empty()).unwrap_or(&vm.reason).clone()
}

fn row(vm: &Vm) -> Value {
    json!({
        "name": vm.name,
        "group": vm.group,
        "node": vm.node,
        "state": state(vm),
        "moving_to": movement(vm).map(|moving| &moving.to),
        "since": rfc3339(vm.since_unix_ms),
        "memory_mib": vm.memory_mib,
        "cpus": vm.cpus,
        "doing": doing(vm),
        "percent": movement(vm).and_then(|moving| moving.percent),
        "pending_changes": vm.pending_changes,
        "template": vm.template,
    })
}

/// Prints the state of a VM after a change.
pub(super) fn report(api: &Api, name: &str) -> anyhow::Result<()> {
    let vm: Vm = api.get(&path("vms", name, ""))?;
    let why = either(is_halted(&vm), &format!(": {}", vm.reason), "");
    api.show(&row(&vm), || {
        format!("virtual machine {name} is {}{why}", place(&state_words(&vm), vm.node.as_ref()))
    })
}

pub(super) fn show(api: &Api, name: &str) -> anyhow::Result<()> {
    let vm: Vm = api.get(&path("vms", name, ""))?;
    let (of, details): (Resource, _) =
        (api.get(&path("resources", name, ""))?, Details::fetch(api, &vm.group)?);
    let properties = resources::properties(api, &of, Some(&api.get(&path("types", &vm.kind, ""))?))?;
    let more = json!({
        "id": vm.id,
        "revision": vm.revision,
        "guest": vm.guest,
        "guest_error": vm.guest_error,
        "properties": resources::set_properties(&of),
        "properties_with_defaults": properties,
        "policy": of.policy,
        "placement": groups::row(&details.group),
        "candidates": details.candidates,
    });
    let head = [
        ("vm", vm.name.clone()),
        (
            "state",
            state_words(&vm) + &either(is_halted(&vm), "", &format!(" since {}", since(vm.since_unix_ms))),
        ),
        ("reason", doing(&vm)),
        ("node", or_dash(vm.node.as_ref())),
        ("group", either(vm.group == vm.name, "", &vm.group)),
        ("size", format!("{} MiB, CPUs: {}", vm.running_memory_mib, vm.running_cpus)),
        ("guest", vm.guest_error.iter().map(|why| format!("cannot be queried: {why}")).collect()),
    ];
    api.show(&merged(row(&vm), more), || {
        facts(head.into_iter().chain(vm.guest.iter().flat_map(guest_facts)))
            + &pending_table(vm.pending_changes.as_deref().unwrap_or_default())
            + &resources::properties_table(&properties, &vm.kind)
            + &details.text()
    })
}

fn pending_table(changes: &[PendingChange]) -> String {
    if changes.is_empty() {
        return String::new();
    }
    let cells = |of: &PendingChange| {
        [of.property.clone(), or_dash(of.running.as_ref()), or_dash(of.configured.as_ref())]
    };
    let table = columns(["PROPERTY", "RUNNING", "CONFIGURED"], changes.iter().map(cells));
    format!("\npending changes, which take effect at the next cold start:\n{table}")
}

/// What the VM's verb `status` reports.
fn guest_facts(guest: &Value) -> Vec<(&'static str, String)> {
    let Ok(guest) = serde_json::from_value::<GuestStatus>(guest.clone()) else { return Vec::new() };
    let mut facts = vec![("guest", guest.status)];
    facts.extend(guest.why.map(|why| ("", why)));
    facts.extend(guest.last_failure.map(|why| ("restarted after", why)));
    let hardware = guest.hardware.unwrap_or_default().rest;
    let parts: Vec<&str> =
        ["machine", "accelerator", "cpu"].iter().filter_map(|key| hardware.get(*key)?.as_str()).collect();
    if !parts.is_empty() {
        facts.push(("hardware", parts.join(", ")));
    }
    facts.extend(guest.pid.map(|pid| ("QEMU process", pid.to_string())));
    if guest.saved_state {
        facts.push(("saved state", "present; the next start resumes from it".to_owned()));
    }
    facts
}
