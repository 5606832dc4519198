//! The coordinator's end: what smbd reads and writes in a connection's file goes through a pipe to the
//! control service.
//!
//! A connection begins with a read or write at offset 0. It ends when nobody has used its file for
//! [`SILENT_MAX`]: a node that lives always waits in a read. What is done with a file whose connection is
//! over is answered as over, never refused, because smbd makes one and the same error of all refusals.

use super::stream::{Found, Frame, Kept, Taken};
use super::{PIPE_BYTES, POLL};
use parking_lot::Mutex;
use std::collections::HashMap;
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};
use tokio::io::{AsyncReadExt, AsyncWriteExt, DuplexStream, ReadHalf, WriteHalf};
use tokio::runtime::Handle;
use tokio::sync::mpsc;
use uuid::Uuid;

/// Longer than a node needs to notice that a worker hangs, and to start another one.
pub(crate) const SILENT_MAX: Duration = Duration::from_secs(10);
/// Connections at once; a node has one, and for a moment two.
pub(super) const WIRES_MAX: usize = 256;

/// See the module.
#[derive(Debug)]
pub(crate) struct Wires {
    runtime: Handle,
    service: mpsc::Sender<DuplexStream>,
    silent_max: Duration,
    open: Mutex<HashMap<Uuid, Arc<Wire>>>,
}

#[derive(Debug)]
struct Wire {
    used: Mutex<Instant>,
    up: tokio::sync::Mutex<Up>,
    down: tokio::sync::Mutex<Down>,
}

/// From the node to the service.
#[derive(Debug)]
struct Up {
    taken: Taken,
    pipe: WriteHalf<DuplexStream>,
}

/// From the service to the node.
#[derive(Debug)]
struct Down {
    kept: Kept,
    pipe: ReadHalf<DuplexStream>,
    over: bool,
}

impl Wires {
    /// Connections go to `service`, and end when they are silent for so long.
    pub(crate) fn new(runtime: Handle, service: mpsc::Sender<DuplexStream>, silent_max: Duration) -> Wires {
        Wires { runtime, service, silent_max, open: Mutex::default() }
    }

    /// Takes a write; `done` is run when it is in the stream. Does not block.
    pub(crate) fn write(
        self: &Arc<Self>,
        wire: Uuid,
        offset: u64,
        data: Vec<u8>,
        done: impl FnOnce() + Send + 'static,
    ) {
        let found = self.find(wire, offset);
        let wires = self.clone();
        self.runtime.spawn(async move {
            if let Some(found) = found
                && !found.write(offset, &data).await
            {
                tracing::warn!(%wire, offset, "data is missing from a control connection over SMB; closing it");
                wires.open.lock().remove(&wire);
            }
            done();
        });
    }

    /// Answers a read of `len` bytes by `done`, when there is something or after [`POLL`]. Does not block.
    pub(crate) fn read(
        self: &Arc<Self>,
        wire: Uuid,
        offset: u64,
        len: usize,
        done: impl FnOnce(Vec<u8>) + Send + 'static,
    ) {
        let found = self.find(wire, offset);
        self.runtime.spawn(async move {
            done(match found {
                Some(found) => found.read(offset, len).await,
                None => Frame::Over.encode(len),
            });
        });
    }

    fn find(self: &Arc<Self>, wire: Uuid, offset: u64) -> Option<Arc<Wire>> {
        let mut open = self.open.lock();
        if let Some(found) = open.get(&wire) {
            *found.used.lock() = Instant::now();
            return Some(found.clone());
        }
        if offset > 0 {
            return None;
        }
        if open.len() >= WIRES_MAX {
            tracing::warn!("{WIRES_MAX} control connections over SMB are already open; refusing another");
            return None;
        }
        let (ours, theirs) = tokio::io::duplex(PIPE_BYTES);
        if let Err(error) = self.service.try_send(theirs) {
            tracing::warn!(%error, "the control service is not accepting connections over SMB");
            return None;
        }
        let (from, to) = tokio::io::split(ours);
        let made = Arc::new(Wire {
            used: Mutex::new(Instant::now()),
            up: tokio::sync::Mutex::new(Up { taken: Taken::default(), pipe: to }),
            down: tokio::sync::Mutex::new(Down { kept: Kept::default(), pipe: from, over: false }),
        });
        open.insert(wire, made.clone());
        self.runtime.spawn(self.clone().end_when_silent(wire, Arc::downgrade(&made)));
        Some(made)
    }

    async fn end_when_silent(self: Arc<Self>, wire: Uuid, found: Weak<Wire>) {
        while let Some(silent) = found.upgrade().map(|found| found.used.lock().elapsed()) {
            if silent >= self.silent_max {
                self.open.lock().remove(&wire);
                return;
            }
            tokio::time::sleep(self.silent_max - silent).await;
        }
    }
}

impl Wire {
    /// False when bytes before these are missing.
    async fn write(&self, offset: u64, data: &[u8]) -> bool {
        // Held until the bytes are in the pipe, so that a repetition is answered no earlier.
        let up = &mut *self.up.lock().await;
        let Some(new) = up.taken.take(offset, data) else { return false };
        // When the service has closed the connection, the node finds that out by its next read.
        let _closed = up.pipe.write_all(new).await;
        true
    }

    async fn read(&self, offset: u64, len: usize) -> Vec<u8> {
        let down = &mut *self.down.lock().await;
        if let Found::Bytes([]) = down.kept.follows(offset)
            && !down.over
        {
            let mut data = vec![0; Frame::room(len)];
            match tokio::time::timeout(POLL, down.pipe.read(&mut data)).await {
                Ok(Ok(got)) if got > 0 => down.kept.push(&data[..got]),
                Ok(_) => down.over = true,
                Err(_) => {}
            }
        }
        match down.kept.follows(offset) {
            Found::Bytes([]) if down.over => Frame::Over,
            Found::Bytes(data) => Frame::Data(data),
            Found::Acknowledged => Frame::Data(&[]),
            Found::Ahead => Frame::Over,
        }
        .encode(len)
    }
}
