//! The entries of the audit trail. Readers see them, so they never hold a value that may be a secret.

use crate::Result;
use crate::call::Call;
use csv_api_client::model::FileQuery;
use csv_api_client::model::ProblemKind;
use serde_json::Value;

/// Where root is, in the place of an address.
pub const HERE: &str = "the node itself";

/// The audit trail has so much of a request.
const AUDITED_CHARS_MAX: usize = 500;

/// Fields with these words in their names stay out of the audit trail.
const SECRET_WORDS: [&str; 9] =
    ["network_config", "user_data", "passw", "secret", "token", "key", "pem", "url", "webhook"];

/// Root, with the user as whom process `pid` has logged in. sudo(8) and Cockpit leave that as it was (proc(5), `loginuid`).
#[must_use]
pub fn root(pid: u32) -> String {
    let login = std::fs::read_to_string(format!("/proc/{pid}/loginuid")).ok();
    login
        .and_then(|uid| uid.parse::<u32>().ok())
        .filter(|uid| ![0, u32::MAX].contains(uid))
        .map_or_else(|| "root".to_owned(), |uid| format!("root (logged in as user {uid})"))
}

/// Records a request with the body that was accepted, or with the status of its refusal.
pub(crate) fn record<T>(call: &Call, method: &str, body: Option<Value>, reply: &Result<T>) {
    // A body that was refused may have a secret in a field with a wrong name.
    let body = body.filter(|_| reply.is_ok()).map(|body| format!(" {}", without_secrets(body)));
    let file = call.query().map(|FileQuery { path }| format!(" {path:?}")).unwrap_or_default();
    let what = format!("{method} {}{}{file}", call.uri.path().escape_debug(), body.unwrap_or_default());
    let what: String = what.chars().take(AUDITED_CHARS_MAX).collect();
    let problem = reply.as_ref().err();
    let kind = if problem.is_none_or(|problem| problem.kind == ProblemKind::OutcomeUnknown) {
        "ordered"
    } else {
        "refused"
    };
    let outcome =
        problem.map(|problem| format!(": {} {}", problem.status(), problem.title)).unwrap_or_default();
    call.node().event(kind, format!("{} from {}: {what}{outcome}", call.session.user, call.from));
}

pub(crate) fn without_secrets(body: Value) -> Value {
    let fields = match body {
        Value::Object(fields) => fields,
        Value::Array(items) => return items.into_iter().map(without_secrets).collect(),
        Value::Null | Value::Bool(_) | Value::Number(_) | Value::String(_) => return body,
    };
    let shown = |(name, value): (String, Value)| {
        let is_secret = SECRET_WORDS.iter().any(|word| name.to_lowercase().contains(word));
        // Readers see the audit trail, and any property may hold a secret, as a command line does.
        let names =
            value.as_object().filter(|_| name == "properties").map(|all| all.keys().cloned().collect());
        let value = names.unwrap_or(value);
        (name, if is_secret { "(not shown)".into() } else { without_secrets(value) })
    };
    let is_unset =
        |value: &Value| value.is_null() || value.as_object().is_some_and(serde_json::Map::is_empty);
    fields
        .into_iter()
        .filter(|(_, value)| !is_unset(value))
        .map(shown)
        .filter(|(_, value)| !is_unset(value))
        .collect()
}
