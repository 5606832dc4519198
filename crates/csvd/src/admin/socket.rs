//! The admin socket, for csvctl and csvfs. Each connection has a thread; one beyond the limit is closed immediately.

use super::volume_requests::VolumeRequests;
use super::{Current, Dispatch, audit};
use crate::node::{Callback, Events};
use anyhow::Context;
use csv_api_client::client::read_line;
use csv_api_server::audit::{HERE, root};
use csv_node_tools::node::refusal_line;
use csv_requests::request::{Answered, Asked, ClusterReply};
use csv_types::admin::{Answer, LINE_BYTES_MAX, Request};
use nix::sys::socket::getsockopt;
use nix::sys::socket::sockopt::PeerCredentials;
use serde_json::Value;
use std::io::{BufReader, Write};
use std::os::unix::fs::PermissionsExt;
use std::os::unix::net::{UnixListener, UnixStream};
use std::path::Path;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::mpsc::SyncSender;
use std::sync::{Arc, RwLock};
use std::time::Duration;
use std::{fs, thread};

const CONNECTIONS_MAX: usize = 32;
const IDLE_LIMIT: Duration = Duration::from_secs(300);

const WRITE_LIMIT: Duration = Duration::from_secs(10);

pub(crate) struct Server {
    events: Events,
    volumes: Current<Arc<VolumeRequests>>,
    dispatch: Dispatch,
    stop: Callback,
    connections: AtomicUsize,
    /// Read-locked from the arrival of a `Stop` until its reply is written.
    stops: RwLock<()>,
}

/// Creates the socket, for root only, and replaces a stale one. The caller holds the daemon's lock.
pub(crate) fn listen(path: &Path) -> anyhow::Result<UnixListener> {
    let _ = fs::remove_file(path);
    let listener =
        UnixListener::bind(path).with_context(|| format!("cannot listen on {}", path.display()))?;
    fs::set_permissions(path, fs::Permissions::from_mode(0o600))
        .with_context(|| format!("cannot restrict access to {}", path.display()))?;
    Ok(listener)
}

impl Server {
    pub(crate) fn new(
        events: Events,
        volumes: Current<Arc<VolumeRequests>>,
        dispatch: Dispatch,
        stop: Callback,
    ) -> Server {
        Server { events, volumes, dispatch, stop, connections: AtomicUsize::new(0), stops: RwLock::default() }
    }

    /// Waits until every `Stop` has its reply. A shutdown of the cluster can end csvd while one is under way.
    pub(crate) fn finish(&self) {
        drop(self.stops.write());
    }

    /// Accepts connections until the process exits. `stopped` is notified after a `Stop`.
    pub(crate) fn serve(self: &Arc<Server>, listener: &UnixListener, stopped: &SyncSender<()>) {
        for stream in listener.incoming() {
            let stream = match stream {
                Ok(stream) => stream,
                Err(e) => {
                    // Out of file descriptors, most likely; do not spin on it.
                    tracing::warn!(error = %e, "cannot accept on the admin socket");
                    thread::sleep(Duration::from_millis(100));
                    continue;
                }
            };
            if self.connections.fetch_add(1, Ordering::Relaxed) >= CONNECTIONS_MAX {
                self.connections.fetch_sub(1, Ordering::Relaxed);
                continue;
            }
            let (node, stopped) = (Arc::clone(self), stopped.clone());
            thread::spawn(move || {
                if let Err(e) = node.converse(stream, &stopped) {
                    tracing::debug!(error = %e, "admin connection ended");
                }
                node.connections.fetch_sub(1, Ordering::Relaxed);
            });
        }
    }

    fn converse(&self, stream: UnixStream, stopped: &SyncSender<()>) -> std::io::Result<()> {
        stream.set_read_timeout(Some(IDLE_LIMIT))?;
        stream.set_write_timeout(Some(WRITE_LIMIT))?;
        let pid = getsockopt(&stream, PeerCredentials)?.pid().cast_unsigned();
        let mut stream = BufReader::new(stream);
        while let Some(line) = read_line(&mut stream, LINE_BYTES_MAX)? {
            let request = serde_json::from_str(&line);
            let stop = matches!(request, Ok(Request::Stop)).then(|| self.stops.read());
            let mut line = match request {
                Ok(request) => serde_json::to_vec(&self.answer(pid, &request)),
                Err(error) => match self.about_cluster(pid, &line, error) {
                    Ok(answered) => serde_json::to_vec(&answered),
                    Err(error) => refusal_line(&error),
                },
            }?;
            line.push(b'\n');
            let sent = stream.get_mut().write_all(&line);
            if stop.is_some() {
                let _ = stopped.try_send(());
            }
            sent?;
        }
        Ok(())
    }

    /// Answers a line that is no request about a volume, for the reason `not_a_volume`.
    fn about_cluster(
        &self,
        pid: u32,
        line: &str,
        not_a_volume: serde_json::Error,
    ) -> anyhow::Result<Answered<ClusterReply>> {
        let asked = serde_json::from_str::<Value>(line).ok().filter(|asked| asked["request"] == "cluster");
        let Asked { what } =
            asked.ok_or(not_a_volume).and_then(serde_json::from_value).context("cannot parse the request")?;
        self.note_order(pid, audit::admit(&what)?);
        Ok(Answered { data: (self.dispatch)(what)? })
    }

    /// Records a request of process `pid` in the audit trail. That comes first, because some requests end csvd or its cluster.
    fn note_order(&self, pid: u32, order: Option<String>) {
        if let Some(order) = order {
            self.events.add("", "ordered", format!("{} from {}: {order}", root(pid), HERE));
        }
    }

    fn answer(&self, pid: u32, request: &Request) -> Answer {
        let admitted = audit::admit_volume(request).map(|order| self.note_order(pid, order));
        let done = admitted.and_then(|()| self.execute(request));
        done.unwrap_or_else(|error| Answer::Error { message: format!("{error:#}") })
    }

    pub(crate) fn execute(&self, request: &Request) -> anyhow::Result<Answer> {
        if let Request::Events { after } = request {
            (self.volumes)().iter().for_each(|requests| requests.volumes.collect_events());
            Ok(Answer::Events { events: self.events.after(*after) })
        } else if let Request::Stop = request {
            (self.stop)();
            Ok(Answer::Ok)
        } else {
            (self.volumes)()?.execute(request)
        }
    }
}
