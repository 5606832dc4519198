//! The node's end: what gRPC writes into a pipe is written to the connection's file by an SMB worker, and
//! what another one reads there comes out of the pipe.

use super::stream::Frame;
use super::{PIECE_BYTES_MAX, PIPE_BYTES, path};
use anyhow::{Context, Result, bail};
use csv_smb::pool::{SmbError, SmbPool};
use std::sync::Arc;
use std::time::{Duration, Instant};
use tokio::io::{AsyncReadExt, AsyncWriteExt, DuplexStream, ReadHalf, WriteHalf};
use uuid::Uuid;

/// What a read asks for as long as answers fit in: most calls are small, and an answer is filled up to its
/// length.
const SMALL_BYTES: usize = 4 << 10;
/// How long a read or write is tried again before the connection counts as broken.
const PATIENCE: Duration = Duration::from_secs(6);
const RETRY_PAUSE: Duration = Duration::from_millis(20);

/// A new connection to the control service of the coordinator whose share the pool reaches. It ends when the
/// pipe is dropped.
///
/// # Errors
/// SMB cannot be used.
pub(crate) async fn open(pool: Arc<SmbPool>) -> Result<DuplexStream> {
    let path: Arc<str> = path(Uuid::new_v4()).into();
    let (asked, file) = (pool.clone(), path.clone());
    // It opens the file, and so tells the reason when that does not work.
    blocking(move || asked.size(&file)).await?;
    let (ours, theirs) = tokio::io::duplex(PIPE_BYTES);
    tokio::spawn(async move {
        let (from, to) = tokio::io::split(theirs);
        let ended = tokio::select! {
            ended = send(&pool, &path, from) => ended,
            ended = receive(&pool, &path, to) => ended,
        };
        if let Err(error) = ended {
            tracing::debug!(%error, "a control connection by SMB has ended");
        }
        let _closed = blocking(move || {
            pool.close_path(&path);
            Ok(())
        })
        .await;
    });
    Ok(ours)
}

async fn send(pool: &Arc<SmbPool>, path: &Arc<str>, mut pipe: ReadHalf<DuplexStream>) -> Result<()> {
    let mut at = 0;
    let mut data = vec![0; PIECE_BYTES_MAX];
    loop {
        let got = pipe.read(&mut data).await?;
        if got == 0 {
            return Ok(());
        }
        let (pool, path) = (pool.clone(), path.clone());
        data = blocking(move || {
            patiently(|| pool.write_at(&path, at, &data[..got]))?;
            Ok(data)
        })
        .await?;
        at += got as u64;
    }
}

async fn receive(pool: &Arc<SmbPool>, path: &Arc<str>, mut pipe: WriteHalf<DuplexStream>) -> Result<()> {
    let mut at = 0;
    let mut len = SMALL_BYTES;
    let mut answer = vec![0; PIECE_BYTES_MAX];
    loop {
        let (pool, path) = (pool.clone(), path.clone());
        let got;
        (answer, got) = blocking(move || {
            let got = patiently(|| pool.read_at(&path, at, &mut answer[..len]))?;
            Ok((answer, got))
        })
        .await?;
        let Some(Frame::Data(data)) = Frame::decode(&answer[..got]) else {
            bail!("the coordinator closed it")
        };
        pipe.write_all(data).await?;
        at += data.len() as u64;
        len = if data.len() == Frame::room(len) { PIECE_BYTES_MAX } else { SMALL_BYTES };
    }
}

/// Repeats what may be repeated at the same place.
fn patiently<T>(mut work: impl FnMut() -> Result<T, SmbError>) -> Result<T, SmbError> {
    let deadline = Instant::now() + PATIENCE;
    loop {
        match work() {
            Err(SmbError::Unknown { .. } | SmbError::Unavailable { .. } | SmbError::Busy { .. })
                if Instant::now() < deadline =>
            {
                std::thread::sleep(RETRY_PAUSE);
            }
            outcome => return outcome,
        }
    }
}

async fn blocking<T: Send + 'static>(
    work: impl FnOnce() -> Result<T, SmbError> + Send + 'static,
) -> Result<T> {
    Ok(tokio::task::spawn_blocking(work).await.context("a thread failed")??)
}
