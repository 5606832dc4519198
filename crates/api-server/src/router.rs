//! From HTTP to a handler and back. Every request goes the same way: who asks, may he, the handler in a thread that may block, the audit
//! trail. A route cannot be added without its role and its description.

use crate::Result;
use crate::body::parse;
use crate::call::{Api, Call};
use crate::file_helper::Streamed;
use crate::openapi::{Description, add_parameters, content};
use crate::revision::Versioned;
use crate::route::Route;
use axum::body::{Body, Bytes};
use axum::extract::{ConnectInfo, FromRequestParts, RawPathParams, Request, State};
use axum::http::{HeaderValue, Method, StatusCode, header, request::Parts};
use axum::response::{IntoResponse, Response};
use axum::routing::{MethodFilter, on};
use csv_api_client::model::ProblemKind;
use csv_api_client::model::{
    BODY_BYTES_MAX, Change, Problem, Role, SITE_BODY_BYTES_MAX, Session, Task, TaskState, WatchOption,
};
use csv_api_client::rest::{REVISION, REVISION_HEADER, poll_pause};
use csv_api_client::text::word;
use csv_requests::request::CatchUpBriefly;
use csv_tasks::node::effects::Tracked;
use serde::Serialize;
use serde::de::DeserializeOwned;
use serde_json::{Value, json};
use std::sync::Arc;
use std::time::Duration;
use utoipa::ToSchema;
use utoipa::openapi::path::{Parameter, ParameterIn};

const JSON: &str = "application/json";
pub(crate) const BINARY: &str = "application/octet-stream";
/// `Prefer: wait` is followed for no longer.
const WAIT_S_MAX: u64 = 3600;
/// Clients on the network that poll a hung volume or guest must leave threads for root.
const WEB_HANDLERS_MAX: usize = 192;
/// Length limit for the names in a warning.
const WARNED_BYTES_MAX: usize = 200;

/// Who is at the other end of a connection.
#[derive(Debug, Clone)]
pub(crate) enum Peer {
    /// Root on this node, under the name with which he has logged in.
    Root(String),
    /// csv-web, for somebody who has to prove who he is.
    Web,
}

/// What a handler comes to.
#[expect(clippy::large_enum_variant, reason = "there is one for each request")]
pub(crate) enum Reply {
    Plain(Response),
    /// The asker may want to wait for its task.
    Change(Change),
}

impl Route {
    fn versioned(self) -> Option<Versioned> {
        self.at
            .split_once(' ')
            .filter(|(method, _)| *method != "GET")
            .and_then(|(_, path)| Versioned::at(path))
    }

    /// False for what describes this node, and for the many requests of one transfer.
    fn needs_current_state(self) -> bool {
        let is_transfer = self.at.contains("/lines/") || self.at.contains("/uploads/");
        self.needs.is_some()
            && !self.shows_role
            && !is_transfer
            && !["GET /metrics", "GET /v1/status"].contains(&self.at)
    }

    /// What another site sends grows with its VMs. The body is read before anyone but root is admitted.
    fn body_bytes_max(self, peer: &Peer) -> usize {
        let is_from_site = self.at.ends_with("/site-rosters") || self.at.ends_with("/transfers");
        if is_from_site && matches!(peer, Peer::Root(_)) { SITE_BODY_BYTES_MAX } else { BODY_BYTES_MAX }
    }

    fn parameters(self) -> Vec<Parameter> {
        [(self.query)(), if self.has_task { query::<WatchOption>() } else { Vec::new() }].concat()
    }
}

pub(crate) fn query<T: utoipa::IntoParams>() -> Vec<Parameter> {
    T::into_params(|| Some(ParameterIn::Query))
}

type BufferedHandler = dyn Fn(&Call, &[u8]) -> Result<Reply> + Send + Sync;
type StreamedHandler = dyn Fn(&Call, Streamed) -> Result<Reply> + Send + Sync;
/// A handler together with the body of one request.
type BoundHandler = Box<dyn FnOnce(&Call) -> Result<Reply> + Send>;

#[derive(Clone)]
enum Handler {
    Buffered(Arc<BufferedHandler>),
    Streamed(Arc<StreamedHandler>),
}

impl Handler {
    fn buffered(handler: impl Fn(&Call, &[u8]) -> Result<Reply> + Send + Sync + 'static) -> Handler {
        Handler::Buffered(Arc::new(handler))
    }

    /// Also returns what the audit trail gets of the body.
    async fn bind(self, body: Body, bytes_max: usize) -> Result<(Bytes, BoundHandler)> {
        match self {
            Handler::Buffered(handler) => {
                let whole = axum::body::to_bytes(body, bytes_max).await.map_err(|_| Problem::too_large())?;
                Ok((whole.clone(), Box::new(move |call| handler(call, &whole))))
            }
            Handler::Streamed(handler) => {
                let body = Streamed::new(body);
                Ok((Bytes::new(), Box::new(move |call| handler(call, body))))
            }
        }
    }
}

#[derive(Default)]
pub(crate) struct Router {
    routes: axum::Router<Arc<Api>>,
    pub(crate) description: Description,
}

impl Router {
    fn add(&mut self, route: Route, answer: Value, handler: Handler) -> &mut Value {
        let (method, path) = route.at.split_once(' ').unwrap_or_default();
        let filter = method.parse::<Method>().ok().and_then(|method| MethodFilter::try_from(method).ok());
        let filter = filter.unwrap_or_else(|| panic!("{} does not begin with a method", route.at));
        let serve = move |State(api): State<Arc<Api>>,
                          ConnectInfo(peer): ConnectInfo<Peer>,
                          request: Request| async move {
            let warning = unknown_parameters(route, request.uri().query());
            let mut response =
                serve(api, peer, route, handler, request).await.unwrap_or_else(|problem| refusal(&problem));
            response.headers_mut().insert(REVISION_HEADER, REVISION.into());
            if let Some(text) = warning {
                response.headers_mut().append(header::WARNING, text);
            }
            response
        };
        self.routes = std::mem::take(&mut self.routes).route(path, on(filter, serve));
        let operation = self.description.operation(method, path, route.needs, route.summary);
        operation["responses"]["200"] = json!({ "description": "The request succeeded." });
        operation["responses"]["200"]["content"] = answer;
        add_parameters(operation, route.parameters().iter().map(|parameter| json!(parameter)));
        let about =
            "The `revision` that the object must have, in double quotes. Otherwise the status is 412.";
        let if_match = json!({ "name": "If-Match", "in": "header", "description": about, "schema": { "type": "string" } });
        add_parameters(operation, route.versioned().map(|_| if_match));
        operation
    }

    /// A route that answers with something else than one of our types.
    pub(crate) fn other(&mut self, route: Route, media: &str, handler: fn(&Call) -> Result<Response>) {
        self.add(
            route,
            content(media, &json!({})),
            Handler::buffered(move |call, _| handler(call).map(Reply::Plain)),
        );
    }

    pub(crate) fn one<T: Serialize + ToSchema + 'static>(
        &mut self,
        route: Route,
        handler: fn(&Call) -> Result<T>,
    ) {
        let answer = content(JSON, &self.description.schema::<T>());
        self.add(route, answer, Handler::buffered(move |call, _| Ok(Reply::Plain(as_json(&handler(call)?)))));
    }

    /// As [`Router::one`], with the object's revision as its `ETag`.
    pub(crate) fn versioned<T: Serialize + ToSchema + 'static>(
        &mut self,
        route: Route,
        handler: fn(&Call) -> Result<T>,
        revision: fn(&T) -> u64,
    ) {
        let answer = content(JSON, &self.description.schema::<T>());
        let tagged = move |value: T| {
            ([(header::ETAG, format!("\"{}\"", revision(&value)))], as_json(&value)).into_response()
        };
        self.add(
            route,
            answer,
            Handler::buffered(move |call, _| handler(call).map(tagged).map(Reply::Plain)),
        );
    }

    pub(crate) fn list<T: Serialize + ToSchema + 'static>(
        &mut self,
        route: Route,
        handler: fn(&Call) -> Result<Vec<T>>,
    ) {
        let answer = content(JSON, &json!({ "type": "array", "items": self.description.schema::<T>() }));
        self.add(route, answer, Handler::buffered(move |call, _| Ok(Reply::Plain(as_json(&handler(call)?)))));
    }

    /// A route that takes a body and answers at once.
    pub(crate) fn exchange<B: DeserializeOwned + ToSchema + 'static, T: Serialize + ToSchema + 'static>(
        &mut self,
        route: Route,
        handler: fn(&Call, B) -> Result<T>,
    ) {
        let (body, answer) = (self.body::<B>(), content(JSON, &self.description.schema::<T>()));
        self.add(
            route,
            answer,
            Handler::buffered(move |call, body| Ok(Reply::Plain(as_json(&handler(call, parse(body)?)?)))),
        )["requestBody"] = body;
    }

    /// A route that takes a binary body of any length. csv-web must know its path too.
    pub(crate) fn streamed<T: Serialize + ToSchema + 'static>(
        &mut self,
        route: Route,
        handler: fn(&Call, Streamed) -> Result<T>,
    ) {
        let answer = content(JSON, &self.description.schema::<T>());
        let handler =
            Handler::Streamed(Arc::new(move |call, body| Ok(Reply::Plain(as_json(&handler(call, body)?)))));
        let body = content(BINARY, &json!({ "type": "string", "format": "binary" }));
        self.add(route, answer, handler)["requestBody"] = json!({ "content": body });
    }

    /// An order without a body that is done at once, and so needs no room for a task.
    pub(crate) fn at_once(&mut self, route: Route, handler: fn(&Call) -> Result<Change>) {
        let answer = content(JSON, &self.description.schema::<Change>());
        self.add(route, answer, Handler::buffered(move |call, _| handler(call).map(Reply::Change)));
    }

    /// An order without a body.
    pub(crate) fn order(&mut self, route: Route, handler: fn(&Call) -> Result<Change>) {
        self.add_order(route, move |call, _| handler(call));
    }

    /// An order with a body.
    pub(crate) fn change<B: DeserializeOwned + ToSchema + 'static>(
        &mut self,
        route: Route,
        handler: fn(&Call, B) -> Result<Change>,
    ) {
        let body = self.body::<B>();
        self.add_order(route, move |call, body| handler(call, parse(body)?))["requestBody"] = body;
    }

    fn add_order(
        &mut self,
        route: Route,
        handler: impl Fn(&Call, &[u8]) -> Result<Change> + Send + Sync + 'static,
    ) -> &mut Value {
        let answer = content(JSON, &self.description.schema::<Change>());
        let checked = move |call: &Call, body: &[u8]| {
            if call.watches()? {
                csv_tasks::runner::check_room(call.node())?;
            }
            let edit = || handler(call, body);
            let change =
                if call.revision.is_some() { edit() } else { csv_tasks::config::edits::until_current(edit) };
            change.map(Reply::Change)
        };
        let operation =
            self.add(Route { has_task: true, ..route }, answer.clone(), Handler::buffered(checked));
        operation["responses"]["202"] = json!({ "description": "The task is running.", "content": answer });
        let about = "`wait=SECONDS` delays the response until the task finishes (RFC 7240).";
        add_parameters(
            operation,
            [
                json!({ "name": "Prefer", "in": "header", "description": about, "schema": { "type": "string" } }),
            ],
        );
        operation
    }

    fn body<B: DeserializeOwned + ToSchema>(&mut self) -> Value {
        json!({ "required": parse::<B>(b"").is_err(), "content": content(JSON, &self.description.schema::<B>()) })
    }

    pub(crate) fn finish(self, api: Arc<Api>) -> axum::Router {
        let unknown = |status, what: &'static str| {
            move || async move {
                refusal(&Problem::new(
                    status,
                    what,
                    "/v1/openapi.json lists the paths and methods of this node's version.",
                ))
            }
        };
        let routes = self.routes.fallback(unknown(ProblemKind::NotFound, "the API has no such path"));
        routes
            .method_not_allowed_fallback(unknown(
                ProblemKind::WrongMethod,
                "this path does not support that method",
            ))
            .with_state(api)
    }
}

pub(crate) fn as_json(value: &impl Serialize) -> Response {
    ([(header::CONTENT_TYPE, JSON)], serde_json::to_vec(value).unwrap_or_default()).into_response()
}

pub(crate) fn refusal(problem: &Problem) -> Response {
    let status = StatusCode::from_u16(problem.status()).unwrap_or(StatusCode::INTERNAL_SERVER_ERROR);
    let mut response = (status, as_json(problem)).into_response();
    response.headers_mut().insert(header::CONTENT_TYPE, HeaderValue::from_static(Problem::JSON));
    response
}

/// A warning and not an error, because clients of earlier releases may send such parameters.
fn unknown_parameters(route: Route, query: Option<&str>) -> Option<HeaderValue> {
    let given = url::form_urlencoded::parse(query?.as_bytes()).map(|(name, _)| name);
    let known: Vec<String> = route.parameters().into_iter().map(|parameter| parameter.name).collect();
    let unknown = given.filter(|name| !known.iter().any(|known| known == name));
    let mut unknown = unknown.map(|name| csv_api_client::rest::segment(&name)).collect::<Vec<_>>().join(", ");
    unknown.truncate(WARNED_BYTES_MAX);
    let known = if known.is_empty() { "none".to_owned() } else { known.join(", ") };
    let text =
        format!("299 - \"unknown query parameters were ignored: {unknown}; this route takes {known}\"");
    HeaderValue::try_from(text).ok().filter(|_| !unknown.is_empty())
}

fn staleness(call: &Call) -> Option<HeaderValue> {
    let since = csv_api_client::text::rfc3339(call.node().stale_since_unix_ms()? / 1000 * 1000);
    let node = &call.node().config().node;
    let limit =
        if call.bearer.is_empty() { "" } else { ", without properties and other details for administrators" };
    format!("110 - \"{node} has no quorum; showing the cluster state as it was at {since}{limit}\"")
        .try_into()
        .ok()
}

fn lag(call: &Call, is_current: bool) -> Option<HeaderValue> {
    let text = format!(
        "110 - \"{} cannot reach the leader; the newest changes may be missing\"",
        call.node().config().node
    );
    (!is_current && call.node().db().is_ok()).then(|| text.try_into().ok())?
}

/// `*` sets no condition.
fn expected_revision(route: Route, parts: &Parts) -> Result<Option<(Versioned, u64)>> {
    let tag = Some(header_of(parts, "if-match").trim()).filter(|tag| !["", "*"].contains(tag));
    let invalid = |tag| {
        Problem::new(
            ProblemKind::Malformed,
            format!("If-Match is {tag}, which is not one revision"),
            "Send the object's `ETag`, such as \"17\".",
        )
    };
    let read = |tag| str::trim_start_matches(tag, "W/").trim_matches('"').parse().map_err(|_| invalid(tag));
    route.versioned().zip(tag).map(|(object, tag)| Ok((object, read(tag)?))).transpose()
}

async fn wait_for_task(api: &Arc<Api>, mut task: Task, limit: Duration) -> Result<Task> {
    let began = std::time::Instant::now();
    while task.state == TaskState::Running && began.elapsed() < limit {
        tokio::time::sleep(poll_pause(began.elapsed())).await;
        let (node, id) = (api.node.clone(), task.id.clone());
        task = tokio::task::spawn_blocking(move || csv_tasks::runner::tasks::get(&*node, &id))
            .await
            .map_err(Problem::internal)??;
    }
    Ok(task)
}

fn header_of<'a>(parts: &'a Parts, name: &str) -> &'a str {
    parts.headers.get(name).and_then(|value| value.to_str().ok()).unwrap_or_default()
}

async fn serve(
    api: Arc<Api>,
    peer: Peer,
    route: Route,
    handler: Handler,
    request: Request,
) -> Result<Response> {
    let (mut parts, body) = request.into_parts();
    let (body, handler) = handler.bind(body, route.body_bytes_max(&peer)).await?;
    let names = RawPathParams::from_request_parts(&mut parts, &())
        .await
        .map_err(|error| Problem::not_found(error.body_text()))?;
    let wait_s =
        header_of(&parts, "prefer").strip_prefix("wait=").and_then(|seconds| seconds.parse::<u64>().ok());
    static FOR_WEB: tokio::sync::Semaphore = tokio::sync::Semaphore::const_new(WEB_HANDLERS_MAX);
    let slot = if matches!(peer, Peer::Web) { FOR_WEB.acquire().await.ok() } else { None };
    let own = api.clone();
    let work = move || {
        let _slot = slot;
        let call = admit(own, peer, route, &parts, &names)?;
        let is_current = !route.needs_current_state() || call.node().ask(CatchUpBriefly {}).is_ok();
        let holds = |()| call.revision.map_or(Ok(()), |_| call.fresh_db().map(drop));
        let checked = permit(&call.session, call.needs)
            .and_then(holds)
            .and_then(|()| crate::records::check(call.node(), route.at));
        let mut reply =
            checked.and_then(|()| handler(&call)).map_err(|problem| call.node.effects.settle(problem));
        tracing::debug!(
            route = route.at,
            problem = reply.as_ref().err().map(tracing::field::display),
            "request handled"
        );
        let is_unchanged = matches!(reply, Ok(Reply::Change(Change { changed: false, .. })));
        if route.is_audited && !is_unchanged || call.session.role < call.needs {
            let body = parse(&body).ok().filter(|_| !body.is_empty());
            crate::audit::record(&call, parts.method.as_str(), body, &reply);
        }
        if let (Ok(Reply::Plain(response)), Some(_)) = (&mut reply, route.needs) {
            response.headers_mut().extend(
                staleness(&call).or_else(|| lag(&call, is_current)).map(|text| (header::WARNING, text)),
            );
        }
        reply
    };
    let work = move || csv_sys::log::working_for(Some(uuid::Uuid::new_v4()), work);
    match tokio::task::spawn_blocking(work).await.map_err(Problem::internal)?? {
        Reply::Plain(response) => Ok(response),
        Reply::Change(mut change) => {
            if let (Some(task), Some(wait_s)) = (&mut change.task, wait_s) {
                *task =
                    wait_for_task(&api, task.clone(), Duration::from_secs(wait_s.min(WAIT_S_MAX))).await?;
                task.problem.take().map_or(Ok(()), Err)?;
                change.changed &= task.result.as_ref().is_none_or(|result| result["changed"] != false);
            }
            let runs = change.task.as_ref().is_some_and(|task| task.state == TaskState::Running);
            Ok((if runs { StatusCode::ACCEPTED } else { StatusCode::OK }, as_json(&change)).into_response())
        }
    }
}

fn admit(api: Arc<Api>, peer: Peer, route: Route, parts: &Parts, names: &RawPathParams) -> Result<Call> {
    let for_ever = |user, role| Session { user, role, expires_unix_ms: None };
    let (session, bearer, from) = match peer {
        Peer::Root(user) => (for_ever(user, Role::Administer), "", crate::audit::HERE),
        Peer::Web => {
            let bearer = header_of(parts, "authorization").strip_prefix("Bearer ").unwrap_or_default();
            let session = match route.needs {
                Some(_) => crate::admission::session(&api, route, bearer)?,
                None => for_ever(String::new(), Role::Read),
            };
            (session, bearer, header_of(parts, csv_api_client::web::CLIENT_HEADER))
        }
    };
    let names = names.iter().map(|(_, name)| name.to_owned()).collect();
    let needs = route.needs.unwrap_or(Role::Read);
    Ok(Call {
        node: Arc::new(Tracked::new(api.node.clone())),
        is_rehearsal: false,
        api,
        session,
        bearer: bearer.to_owned(),
        from: from.to_owned(),
        needs,
        names,
        uri: parts.uri.clone(),
        revision: expected_revision(route, parts)?,
        range: csv_api_client::range::ByteRange::parse(header_of(parts, "range"))
            .filter(|_| !parts.headers.contains_key(header::IF_RANGE)),
    })
}

pub(crate) fn permit(session: &Session, needs: Role) -> Result<()> {
    if session.role >= needs {
        return Ok(());
    }
    let detail = format!(
        "{} has the role {}, but this request needs the role {}",
        session.user,
        word(session.role),
        word(needs)
    );
    Err(Problem::refusal(ProblemKind::Forbidden, detail, "Ask a user who has that role."))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::audit::without_secrets;

    #[test]
    fn the_audit_trail_has_no_secrets() {
        let body = json!({ "properties": { "vnc_password": "XX", "command": "XX" }, "certificate": { "key_pem": "XX" }, "mail": { "server_url": "XX" }, "list": [{ "token": "XX" }] });
        let shown = without_secrets(body).to_string();
        assert!(!shown.contains("XX") && shown.contains("command"), "{shown}");
    }
}
