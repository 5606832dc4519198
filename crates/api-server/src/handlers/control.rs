//! The verbs of resource types, and who may run them.

use super::{resources, types, vms};
use crate::call::Call;
use crate::{Result, audit, names, router, views};
use csv_api_client::model::ProblemKind;
use csv_api_client::model::{Control, Output, Problem, Remedy, Role, VmStats};
use csv_cluster::db::{ClusterDb, Resource};
use csv_file_helper::files::DiskStep;
use csv_requests::request;
use csv_tasks::config::edits;
use csv_tasks::vms::vm_disks::Guest;
use csv_tasks::watch::placement;
use csv_vm::verb::Verb;
use serde_json::json;

const OPERATOR_VM_VERBS: [Verb; 4] = [Verb::Pause, Verb::Resume, Verb::Reset, Verb::Powerdown];
/// Verbs of our own types that only read.
const QUERIES: [&str; 8] = ["paths", "holders", "log", "lookup", "pid", "show", "stats", "users"];

pub(crate) fn run(call: &Call, mut control: Control) -> Result<Output> {
    let db = call.node().db()?;
    let resource = resources::named(&db, call.name())?;
    control.verb = canonical(&db, resource, &control.verb);
    let permitted = router::permit(&call.session, role_for(&db, resource, &control));
    let Control { verb, arguments } = control;
    let is_query = verb == Verb::Status.name()
        || QUERIES.contains(&verb.as_str()) && !db.types.contains_key(&resource.kind);
    if !is_query || permitted.is_err() {
        // Recorded first, since a verb that fails may have had an effect. Its arguments may be secret.
        audit::record(call, "POST", Some(json!({ "verb": verb })), &permitted);
    }
    permitted?;
    // No node has a stopped VM, so none could run the verb.
    if verb == Verb::DiscardSaved.name()
        && resource.kind == names::MACHINE
        && !edits::is_active(&db, resource)
    {
        edits::check_stopped(&db, resource)?;
        call.node().check_unclaimed(&db, |claim| claim.vm() == Some(&resource.name))?;
        let guest = Guest::of(call.node(), db.clone(), &resource.name)?;
        let discarded: bool = guest.on_volumes(DiskStep::DiscardSaved)?;
        call.api.saved.invalidate();
        return Ok(Output { output: json!({ "discarded": discarded }) });
    }
    Ok(Output {
        output: call
            .node()
            .ask(request::Control { resource: resource.name.clone(), verb, arguments: json!(arguments) })
            .map_err(|problem| problem.recognizing([Remedy::ReplaceAccount]))?,
    })
}

/// Verbs ignore case, except those of a library, which declares none.
fn canonical(db: &ClusterDb, resource: &Resource, verb: &str) -> String {
    if db.types.contains_key(&resource.kind) { verb.to_owned() } else { csv_types::input::keyword(verb) }
}

fn role_for(db: &ClusterDb, resource: &Resource, Control { verb, arguments }: &Control) -> Role {
    if resource.is_machine()
        && arguments.is_empty()
        && OPERATOR_VM_VERBS.map(Verb::name).contains(&verb.as_str())
    {
        return Role::Operate;
    }
    let actions = types::manifest(db, &resource.kind).unwrap_or_default().actions.into_iter();
    let same = actions
        .filter(|action| canonical(db, resource, &action.verb) == *verb && action.arguments == *arguments);
    same.filter_map(|action| action.role).min().unwrap_or(Role::Administer)
}

/// The whole reply may hold secrets, so only the fields that the manifest publishes are returned.
pub(crate) fn status(call: &Call) -> Result<Output> {
    let db = call.node().db()?;
    let fields = types::manifest(&db, &resources::named(&db, call.name())?.kind).unwrap_or_default().status;
    let reply = if fields.is_empty() { json!({}) } else { call.node().verb(call.name(), Verb::Status)? };
    Ok(Output {
        output: fields.iter().map(|field| (field.name.clone(), reply[&field.name].clone())).collect(),
    })
}

pub(crate) fn vm_stats(call: &Call) -> Result<VmStats> {
    let db = call.node().db()?;
    // A VM that is being moved would reply only afterwards.
    match views::vm(None, &db, vms::named(&db, call)?, &placement::Waiting::new())?.state.as_str() {
        "running" => call.node().verb(call.name(), Verb::Stats),
        state => Err(Problem::new(
            ProblemKind::Conflict,
            format!("{} is {state}", call.name()),
            "Ask again when it is running.",
        )),
    }
}
