//! Runs `csvctl file-helper` and carries data between it and an HTTP body. Every wait has a deadline, and the helper is killed when
//! its handle is dropped, so a stalled volume holds nothing of csvd for long.

use crate::{Result, programs};
use axum::body::{Body, BodyDataStream, Bytes};
use csv_api_client::model::Problem;
use csv_api_client::model::ProblemKind;
use csv_file_helper::files::{Job, NodeOpenFiles, Operation};
use csv_sys::scope::Scope;
use csv_types::config::LocalConfig;
use serde::de::DeserializeOwned;
use std::io;
use std::process::Stdio;
use std::time::Duration;
use tokio::io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader};
use tokio::process::{Child, ChildStdin, ChildStdout, Command};
use tokio::sync::{Semaphore, SemaphorePermit, mpsc};
use tokio::time::timeout;
use tokio_stream::StreamExt;
use tokio_stream::wrappers::ReceiverStream;

/// How long the volume or the client may make no progress.
const STALL_LIMIT: Duration = Duration::from_secs(120);
const DOWNLOAD_PIECE_BYTES: usize = 256 << 10;
/// For each kind of operation, so that neither readers nor long transfers can block the rest.
const HELPERS_MAX: usize = 16;

static TRANSFERS: Semaphore = Semaphore::const_new(HELPERS_MAX);

fn slots(operation: &Operation) -> &'static Semaphore {
    static LISTINGS: Semaphore = Semaphore::const_new(HELPERS_MAX);
    static SCANS: Semaphore = Semaphore::const_new(HELPERS_MAX);
    static CHANGES: Semaphore = Semaphore::const_new(HELPERS_MAX);
    match operation {
        Operation::List { .. }
        | Operation::ListUploads
        | Operation::Users { .. }
        | Operation::ProxmoxGuests
        | Operation::ProbeLuns(_)
        | Operation::ProbePath(_)
        | Operation::CheckOldPaths(_) => &LISTINGS,
        Operation::OpenFiles { .. } => &SCANS,
        Operation::Download { .. }
        | Operation::WriteUpload { .. }
        | Operation::Copy { .. }
        | Operation::Backup(_)
        | Operation::Replication(_)
        | Operation::Image(_) => &TRANSFERS,
        Operation::CreateDirectory { .. }
        | Operation::Delete { .. }
        | Operation::Staging(..)
        | Operation::ProxmoxReplica { .. }
        | Operation::Vm(_)
        | Operation::VmDisks(_)
        | Operation::Family(_)
        | Operation::StartUpload(_)
        | Operation::DiscardUpload { .. } => &CHANGES,
    }
}

fn no_reply(reason: &str) -> Problem {
    Problem::new(
        ProblemKind::OutcomeUnknown,
        reason,
        "The request may have been applied. Check the volume's state, and try again.",
    )
}

fn stalled(_: tokio::time::error::Elapsed) -> Problem {
    no_reply("the volume did not respond in time")
}

struct Helper {
    output: BufReader<ChildStdout>,
    _child: Child,
    _slot: SemaphorePermit<'static>,
}

impl Helper {
    async fn start(job: &Job) -> Result<(Helper, ChildStdin)> {
        let slots = slots(&job.operation);
        let slot = slots.try_acquire().map_err(|_| {
            let detail = format!("this node already runs {HELPERS_MAX} file operations of this kind");
            Problem::new(ProblemKind::Busy, detail, "Try again later, or use another node.")
        })?;
        let line = serde_json::to_string(job).map_err(Problem::internal)? + "\n";
        let failed = |error| Problem::internal(format!("cannot run csvctl file-helper: {error}"));
        let csvctl = programs::beside("csvctl");
        let mut command = if std::ptr::eq(slots, &raw const TRANSFERS) {
            Scope::Helper("transfer").command(csvctl).into()
        } else {
            Command::new(csvctl)
        };
        command.arg("file-helper").stdin(Stdio::piped()).stdout(Stdio::piped()).kill_on_drop(true);
        let mut child = command.spawn().map_err(failed)?;
        let pipes = child.stdin.take().zip(child.stdout.take());
        let (mut input, output) = pipes.ok_or_else(|| failed(io::ErrorKind::BrokenPipe.into()))?;
        timeout(STALL_LIMIT, input.write_all(line.as_bytes())).await.map_err(stalled)?.map_err(failed)?;
        Ok((Helper { output: BufReader::new(output), _child: child, _slot: slot }, input))
    }

    async fn reply<T: DeserializeOwned>(&mut self, limit: Duration) -> Result<T> {
        let mut line = String::new();
        timeout(limit, self.output.read_line(&mut line))
            .await
            .map_err(stalled)?
            .map_err(Problem::internal)?;
        serde_json::from_str(&line).map_err(|_| no_reply("csvctl file-helper exited without a reply"))?
    }
}

/// Runs a job that transfers no data.
pub(crate) async fn run<T: DeserializeOwned>(job: Job, limit: Duration) -> Result<T> {
    Helper::start(&job).await?.0.reply(limit).await
}

/// The files of a volume that are open on this node. Even reading `/proc` can wait for the volume.
pub async fn open_files(config: &LocalConfig, volume: String, limit: Duration) -> Result<NodeOpenFiles> {
    let operation = Operation::OpenFiles { node: config.node.clone() };
    run(Job { mount_dir: config.mount_dir.clone(), volume, operation }, limit).await
}

/// Feeds a body to the helper. What arrives of a broken or stalled body is valid, and is kept.
pub(crate) async fn upload<T: DeserializeOwned>(job: Job, mut body: Streamed) -> Result<T> {
    let (mut helper, mut input) = Helper::start(&job).await?;
    while let Ok(Some(piece)) = timeout(STALL_LIMIT, body.next()).await {
        if timeout(STALL_LIMIT, input.write_all(&piece)).await.map_err(stalled)?.is_err() {
            // The helper's reply has the reason.
            break;
        }
    }
    drop(input);
    helper.reply(STALL_LIMIT).await
}

/// The size and content of a file. After a failure the body is shorter than that size, which aborts the response.
pub(crate) async fn download(job: Job) -> Result<(u64, Body)> {
    let (mut helper, _) = Helper::start(&job).await?;
    let size_bytes = helper.reply(STALL_LIMIT).await?;
    let (sender, receiver) = mpsc::channel(1);
    tokio::spawn(send_content(helper, sender));
    Ok((size_bytes, Body::from_stream(ReceiverStream::new(receiver).map(io::Result::Ok))))
}

async fn send_content(mut helper: Helper, sender: mpsc::Sender<Vec<u8>>) {
    loop {
        let mut piece = Vec::with_capacity(DOWNLOAD_PIECE_BYTES);
        let read = timeout(STALL_LIMIT, helper.output.read_buf(&mut piece)).await;
        if !matches!(read, Ok(Ok(1..))) || sender.send_timeout(piece, STALL_LIMIT).await.is_err() {
            return;
        }
    }
}

/// A request body that is not read into memory.
pub(crate) struct Streamed(Option<BodyDataStream>);

impl Streamed {
    pub(crate) fn new(body: Body) -> Streamed {
        Streamed(Some(body.into_data_stream()))
    }

    async fn next(&mut self) -> Option<Bytes> {
        self.0.as_mut()?.next().await?.ok()
    }
}

impl Drop for Streamed {
    /// Discards the rest, since a client that is still sending would get a broken pipe instead of the refusal.
    fn drop(&mut self) {
        if let Some(mut rest) = self.0.take() {
            tokio::spawn(timeout(STALL_LIMIT, async move { while let Some(Ok(_)) = rest.next().await {} }));
        }
    }
}
