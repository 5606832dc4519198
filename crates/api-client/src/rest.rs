//! A client of the REST API, on csvd's socket or over HTTPS.

use crate::client::{ClientError, LIMIT, advise};
use crate::https::Https;
use crate::model::ProblemKind;
use crate::model::{Change, Problem, Task, TaskState};
use anyhow::{Context, Result, ensure};
use csv_types::admin::ANSWER_BYTES_MAX;
use http_body_util::{BodyExt, Limited};
use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, utf8_percent_encode};
use serde::Serialize;
use serde::de::DeserializeOwned;
use std::io;
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

/// The name of the socket in the node's `run_dir`, where `NAME.sock` belongs to the volume of that name.
pub const SOCKET: &str = "api.http";
/// The header in which csvd reports its [`REVISION`]. The first release sent none.
pub const REVISION_HEADER: &str = "csv-api-revision";
/// Increase it when csvctl begins to rely on a route, parameter or field that the previous csvd lacks.
pub const REVISION: u32 = 1;
const POLL_MIN: Duration = Duration::from_millis(3);
const POLL_MAX: Duration = Duration::from_millis(200);
/// Time for csvd to restart, or for the console's address to reach another node.
const AWAY_MAX: Duration = Duration::from_secs(20);

/// The pause between two polls of a task. It adds at most a sixteenth to the time of a short task.
#[must_use]
pub fn poll_pause(waited: Duration) -> Duration {
    (waited / 16).clamp(POLL_MIN, POLL_MAX)
}

/// The server has an earlier [`REVISION`], and would ignore or misread parts of a request.
#[derive(Debug, thiserror::Error)]
#[error("csvd is older than csvctl, so the request was not sent; {0}")]
pub struct OldServer(&'static str);

#[derive(Debug)]
pub struct Client {
    transport: Transport,
    /// The server has reported at least [`REVISION`].
    is_current: AtomicBool,
    /// Is called with the text of each `Warning` header.
    pub on_warning: fn(&str),
}

#[derive(Debug)]
enum Transport {
    Socket(PathBuf),
    Https(Https),
}

pub(crate) struct Response {
    pub(crate) status: u16,
    pub(crate) warnings: Vec<String>,
    pub(crate) revision: Option<u32>,
    pub(crate) body: String,
}

impl Response {
    pub(crate) fn new(head: &hyper::http::response::Parts, body: String) -> Response {
        let values = |name| head.headers.get_all(name).iter().filter_map(|value| value.to_str().ok());
        Response {
            status: head.status.as_u16(),
            warnings: values("warning").map(str::to_owned).collect(),
            revision: values(REVISION_HEADER).find_map(|value| value.parse().ok()),
            body,
        }
    }

    fn into_body(self) -> Result<String> {
        let Response { status, body, .. } = self;
        if (200..300).contains(&status) {
            return Ok(body);
        }
        let problem = serde_json::from_str::<Problem>(&body).ok();
        Err(problem.with_context(|| format!("the server returned status {status} without a reason"))?.into())
    }
}

impl Client {
    pub fn local(run_dir: &Path) -> Client {
        Client {
            transport: Transport::Socket(run_dir.join(SOCKET)),
            is_current: false.into(),
            on_warning: |_| (),
        }
    }

    pub fn remote(server: Https) -> Client {
        Client { transport: Transport::Https(server), is_current: false.into(), on_warning: |_| () }
    }

    /// Sends a request and returns the body of the response. A refusal is a [`Problem`].
    pub fn text(&self, method: &str, path: &str, body: &str) -> Result<String> {
        ensure!(
            path.starts_with('/') && path.bytes().all(|byte| byte.is_ascii_graphic()),
            "{path:?} is not an API path, such as /v1/nodes"
        );
        let response = self.exchange(method, path, body)?;
        response.warnings.iter().filter_map(|warning| warning.split('"').nth(1)).for_each(self.on_warning);
        response.into_body()
    }

    fn exchange(&self, method: &str, path: &str, body: &str) -> Result<Response> {
        match &self.transport {
            Transport::Socket(socket) => exchange(socket, method, path, body),
            Transport::Https(server) => server.exchange(method, path, body),
        }
    }

    /// Uses a query that every release has, so that no change reaches an [`OldServer`].
    fn check_revision(&self) -> Result<()> {
        let response = self.exchange("GET", "/v1/session", "")?;
        let is_current = response.revision >= Some(REVISION);
        // csv-web's own refusals have no revision.
        response.into_body()?;
        let next = match self.transport {
            Transport::Socket(_) => {
                "restart it with `kill $(systemctl show -p MainPID --value csvd)`, which keeps volumes and VMs running"
            }
            Transport::Https(_) => "upgrade that node, or use the address of an upgraded one",
        };
        ensure!(is_current, OldServer(next));
        self.is_current.store(true, Ordering::Relaxed);
        Ok(())
    }

    /// As [`Client::text`], with types, which only a current server is sure to share. The body `()` is none.
    pub fn call<T: DeserializeOwned>(&self, method: &str, path: &str, body: &impl Serialize) -> Result<T> {
        if !self.is_current.load(Ordering::Relaxed) {
            self.check_revision()?;
        }
        let body = Some(serde_json::to_string(body)?).filter(|body| body != "null").unwrap_or_default();
        serde_json::from_str(&self.text(method, path, &body)?)
            .context("csvd's response is not understood; csvctl and csvd must be the same version")
    }

    pub fn get<T: DeserializeOwned>(&self, path: &str) -> Result<T> {
        self.call("GET", path, &())
    }

    /// Requests a change, and waits until its task has succeeded.
    pub fn apply(&self, method: &str, path: &str, body: &impl Serialize) -> Result<Change> {
        let mut change: Change = self.call(method, path, body)?;
        change.task = change.task.map(|task| self.follow(task, |_| ())).transpose()?;
        change.check()
    }

    /// Waits until a task has ended, however it ends. A lost task that only watched the cluster is resumed.
    pub fn follow(&self, mut task: Task, show: impl Fn(&Task)) -> Result<Task> {
        let (began, mut away_since) = (Instant::now(), None);
        while task.state == TaskState::Running {
            show(&task);
            std::thread::sleep(poll_pause(began.elapsed()));
            let is_final =
                |problem: &Problem| !problem.kind.is_outage() && problem.kind != ProblemKind::Internal;
            match self.poll(&task) {
                Ok(now) => (task, away_since) = (now, None),
                Err(error)
                    if error.downcast_ref().is_some_and(is_final)
                        || away_since.get_or_insert_with(Instant::now).elapsed() > AWAY_MAX =>
                {
                    return Err(error.context(format!(
                        "the outcome of \"{}\" is unknown; check it later or on another node",
                        task.title
                    )));
                }
                Err(_) => "the node is not responding; it may be restarting".clone_into(&mut task.progress),
            }
        }
        Ok(task)
    }

    fn poll(&self, task: &Task) -> Result<Task> {
        let is_lost = |problem: &Problem| problem.kind == ProblemKind::NotFound;
        match (self.get(&format!("/v1/tasks/{}", task.id)), &task.awaits) {
            (Err(error), Some(awaited)) if error.downcast_ref().is_some_and(is_lost) => {
                self.call::<Change>("POST", "/v1/tasks", awaited)?.task.ok_or(error)
            }
            (polled, _) => polled,
        }
    }
}

fn exchange(socket: &Path, method: &str, path: &str, body: &str) -> Result<Response> {
    let request = hyper::Request::builder()
        .method(method)
        .uri(path)
        .header("host", "csvd")
        .header("connection", "close")
        .body(body.to_owned())?;
    let stream = UnixStream::connect(socket)
        .map_err(|source| advise(ClientError::Connect { path: socket.into(), source }))?;
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    runtime
        .block_on(async { tokio::time::timeout(LIMIT, send(stream, request)).await? })
        .map_err(|source| advise(ClientError::Unknown { path: socket.into(), source }))
}

async fn send(stream: UnixStream, request: hyper::Request<String>) -> io::Result<Response> {
    stream.set_nonblocking(true)?;
    let stream = hyper_util::rt::TokioIo::new(tokio::net::UnixStream::from_std(stream)?);
    let (mut sender, connection) =
        hyper::client::conn::http1::handshake(stream).await.map_err(io::Error::other)?;
    tokio::spawn(connection);
    let (head, body) = sender.send_request(request).await.map_err(io::Error::other)?.into_parts();
    let body = Limited::new(body, ANSWER_BYTES_MAX).collect().await.map_err(io::Error::other)?;
    Ok(Response::new(&head, String::from_utf8(body.to_bytes().into()).map_err(io::Error::other)?))
}

/// A name as a part of a path.
#[must_use]
pub fn segment(name: &str) -> String {
    const ENCODED: &AsciiSet = &NON_ALPHANUMERIC.remove(b'-').remove(b'_').remove(b'.');
    utf8_percent_encode(name, ENCODED).to_string()
}
