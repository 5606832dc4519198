//! A client of the REST API on csvd's socket. It speaks HTTP/1.0, where an answer ends with its connection.

use crate::client::{ClientError, advise};
use crate::model::{Problem, Task, TaskState};
use anyhow::Context;
use csv_types::admin::ANSWER_BYTES_MAX;
use serde::Serialize;
use serde::de::DeserializeOwned;
use std::io::{Read, Write};
use std::os::unix::net::UnixStream;
use std::path::Path;
use std::time::Duration;

/// The name of the socket in the node's `run_dir`, where `NAME.sock` belongs to the volume of that name.
pub const SOCKET: &str = "api.http";
/// This is longer than anything that csvd waits for.
const LIMIT: Duration = Duration::from_secs(180);

const FOLLOW_EVERY: Duration = Duration::from_millis(200);

/// A successful response.
#[derive(Debug)]
pub struct Reply {
    pub body: String,
    /// The text of its `Warning` header.
    pub warning: Option<String>,
}

/// Sends a request and returns the response.
///
/// # Errors
/// csvd cannot be asked, or answers with a [`Problem`].
pub fn text(socket: &Path, method: &str, path: &str, body: &str) -> anyhow::Result<Reply> {
    anyhow::ensure!(
        path.starts_with('/') && path.bytes().all(|byte| byte.is_ascii_graphic()),
        "{path:?} is not an API path, such as /v1/nodes"
    );
    let mut stream = UnixStream::connect(socket)
        .map_err(|source| advise(ClientError::Connect { path: socket.into(), source }))?;
    let request = format!("{method} {path} HTTP/1.0\r\nContent-Length: {}\r\n\r\n{body}", body.len());
    let mut answer = String::new();
    let mut exchange = || {
        stream.set_read_timeout(Some(LIMIT))?;
        stream.set_write_timeout(Some(LIMIT))?;
        stream.write_all(request.as_bytes())?;
        match (&stream).take(ANSWER_BYTES_MAX as u64).read_to_string(&mut answer)? {
            0 => Err(std::io::ErrorKind::UnexpectedEof.into()),
            _ => Ok(()),
        }
    };
    exchange().map_err(|source| advise(ClientError::Unknown { path: socket.into(), source }))?;
    let (head, body) = answer.split_once("\r\n\r\n").context("csvd's response was truncated")?;
    if head.split(' ').nth(1).is_some_and(|status| status.starts_with('2')) {
        let warning = head.lines().find_map(|line| line.strip_prefix("warning:")?.split('"').nth(1));
        return Ok(Reply { body: body.to_owned(), warning: warning.map(str::to_owned) });
    }
    Err(serde_json::from_str::<Problem>(body).with_context(|| format!("csvd returned {head}"))?.into())
}

/// As [`text`], with types. The body `()` is none.
///
/// # Errors
/// It fails as [`text`] does, and when the answer has another type.
pub fn call<T: DeserializeOwned>(
    socket: &Path,
    method: &str,
    path: &str,
    body: &impl Serialize,
) -> anyhow::Result<T> {
    let body = Some(serde_json::to_string(body)?).filter(|body| body != "null").unwrap_or_default();
    serde_json::from_str(&text(socket, method, path, &body)?.body)
        .context("csvd's response is not understood; csvctl and csvd must be the same version")
}

/// A name as a part of a path.
#[must_use]
pub fn segment(name: &str) -> String {
    let written = |byte: u8| match byte.is_ascii_alphanumeric() || b"-_.".contains(&byte) {
        true => char::from(byte).to_string(),
        false => format!("%{byte:02X}"),
    };
    name.bytes().map(written).collect()
}

/// Waits until a task has ended, and shows it meanwhile.
///
/// # Errors
/// It has failed, or csvd does not know it any more.
pub fn follow(socket: &Path, mut task: Task, show: impl Fn(&Task)) -> anyhow::Result<TaskState> {
    while task.state == TaskState::Running {
        show(&task);
        std::thread::sleep(FOLLOW_EVERY);
        task = call(socket, "GET", &format!("/v1/tasks/{}", task.id), &())?;
    }
    task.problem
        .filter(|_| task.state == TaskState::Failed)
        .map_or(Ok(task.state), |problem| Err(problem.into()))
}
