//! Streams the data of an upload to csvd. It is the only body that is not read whole, and none of it is read before csvd has accepted
//! the client's credential. csvd gets the bytes in this process's own framing.

use crate::csvd::Csvd;
use crate::listen::CLIENT_LIMIT;
use crate::site::{Asked, Result};
use axum::body::{Body, Bytes, HttpBody};
use axum::http::{Method, request::Parts};
use axum::response::Response;
use csv_api_client::model::ProblemKind;
use csv_api_client::model::{Problem, Session};
use std::convert::Infallible;
use std::pin::Pin;
use std::time::{Duration, Instant};
use tokio::sync::{Semaphore, mpsc};
use tokio::time::timeout;
use tokio_stream::{StreamExt, wrappers::ReceiverStream};

/// Each holds about five pieces, which bounds the memory of all uploads to 24 MiB.
const UPLOADS_MAX: usize = 16;
/// TLS records are merged into pieces of this size, to wake csvd less often.
const PIECE_BYTES: usize = 256 << 10;
/// On a slow link smaller pieces are sent, so that csvd sees progress.
const PIECE_AGE_MAX: Duration = Duration::from_secs(1);

pub(crate) fn is_upload(head: &Parts) -> bool {
    let segments: Vec<&str> = head.uri.path().splitn(7, '/').collect();
    head.method == Method::PUT && matches!(segments[..], ["", "v1", "volumes", _, "uploads", _])
}

pub(crate) async fn pass(csvd: &Csvd, asked: &Asked, mut body: Body) -> Result<Response> {
    csvd.session::<Session>(Method::GET, asked.from, asked.token()?, &()).await?;
    let response = forward(csvd, asked, &mut body).await;
    // A browser reads a refusal only after it has sent its whole body.
    tokio::spawn(timeout(CLIENT_LIMIT, async move { while next(&mut body).await.is_some() {} }));
    response
}

async fn forward(csvd: &Csvd, asked: &Asked, body: &mut Body) -> Result<Response> {
    static UPLOADS: Semaphore = Semaphore::const_new(UPLOADS_MAX);
    let _slot = UPLOADS.try_acquire().map_err(|_| {
        let detail = format!("this node already receives {UPLOADS_MAX} uploads");
        Problem::new(ProblemKind::Busy, detail, "Try again later, or use another node.")
    })?;
    let (sender, receiver) = mpsc::channel(1);
    let pieces = Body::from_stream(ReceiverStream::new(receiver).map(Ok::<Bytes, Infallible>));
    let mut response = std::pin::pin!(csvd.pass_with(asked, pieces));
    tokio::select! {
        refusal = &mut response => refusal,
        _ = feed(body, sender) => response.await,
    }
}

async fn feed(body: &mut Body, sender: mpsc::Sender<Bytes>) -> Option<()> {
    let (mut piece, mut begun) = (Vec::new(), Instant::now());
    while let Some(data) = next(body).await {
        if piece.len() + data.len() > PIECE_BYTES || begun.elapsed() > PIECE_AGE_MAX {
            sender.send(std::mem::replace(&mut piece, Vec::with_capacity(PIECE_BYTES)).into()).await.ok()?;
            begun = Instant::now();
        }
        piece.extend_from_slice(&data);
    }
    sender.send(piece.into()).await.ok()
}

/// `None` also if the client stalls or disconnects. csvd then keeps what has arrived, for a resume.
async fn next(body: &mut Body) -> Option<Bytes> {
    let frame = std::future::poll_fn(|cx| Pin::new(&mut *body).poll_frame(cx));
    timeout(CLIENT_LIMIT, frame).await.ok()??.ok()?.into_data().ok()
}
