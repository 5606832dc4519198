//! The local admin socket `<run_dir>/<volume>.sock`: one JSON request per line, one JSON answer per line
//! ([`csv_types::admin`]). Only root can connect (mode 0600). One thread per connection, a bounded number of them.

use super::App;
use crate::client::channel::Caller;
use crate::client::data::trim::{self, Trimmed};
use crate::client::session::IS_OFFLINE;
use anyhow::{Context, Result};
use csv_proto as proto;
use csv_types::admin::{Answer, LINE_BYTES_MAX, MapExtent, Request, VolumeState};
use csv_types::config::NodeConfig;
use csv_types::{ByteRange, snapshot};
use proto::call::Op;
use proto::reply::Body;
use rustix::io::Errno;
use std::io::{BufRead, BufReader, Read, Write};
use std::os::unix::fs::PermissionsExt;
use std::os::unix::net::{UnixListener, UnixStream};
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::{Duration, Instant};

const CONNECTIONS_MAX: usize = 64;
/// How long `state` waits for the coordinator before it shows this node alone.
const STATES_TIMEOUT: Duration = Duration::from_secs(3);
/// How long free space is given back before whoever waits hears how far it is.
const TRIM_PIECE: Duration = Duration::from_secs(1);

/// Starts serving.
///
/// # Errors
/// When the socket cannot be made, or another csvfs serves this volume on this node.
pub(crate) fn serve(app: &Arc<App>, path: &Path) -> Result<()> {
    if UnixStream::connect(path).is_ok() {
        anyhow::bail!(
            "another csvfs already serves this volume here (its socket {} responds)",
            path.display()
        );
    }
    let _ = std::fs::remove_file(path);
    let listener =
        UnixListener::bind(path).with_context(|| format!("cannot listen on {}", path.display()))?;
    std::fs::set_permissions(path, std::fs::Permissions::from_mode(0o600))
        .with_context(|| format!("cannot restrict access to {}", path.display()))?;
    let app = app.clone();
    let open = Arc::new(AtomicUsize::new(0));
    std::thread::Builder::new()
        .name("admin".into())
        .spawn(move || {
            for stream in listener.incoming().flatten() {
                if open.fetch_add(1, Ordering::AcqRel) >= CONNECTIONS_MAX {
                    open.fetch_sub(1, Ordering::AcqRel);
                    continue;
                }
                let (app, open) = (app.clone(), open.clone());
                std::thread::spawn(move || {
                    if let Err(error) = talk(&app, stream) {
                        tracing::debug!(%error, "admin connection");
                    }
                    open.fetch_sub(1, Ordering::AcqRel);
                });
            }
        })
        .context("cannot start a thread")?;
    Ok(())
}

/// Asks csvd for something.
///
/// # Errors
/// It does not run, does not answer within `limit`, or refuses.
pub(crate) fn ask_csvd(socket: &Path, request: &Request, limit: Duration) -> Result<Answer> {
    let mut stream = UnixStream::connect(socket).context("csvd is not running")?;
    stream.set_read_timeout(Some(limit))?;
    stream.set_write_timeout(Some(limit))?;
    let mut line = serde_json::to_vec(request)?;
    line.push(b'\n');
    stream.write_all(&line)?;
    let mut answer = String::new();
    BufReader::new(stream).read_line(&mut answer).context("csvd is not responding")?;
    let answer = serde_json::from_str(&answer).context("cannot parse the reply from csvd")?;
    if let Answer::Error { message } = answer { anyhow::bail!(message) } else { Ok(answer) }
}

fn talk(app: &Arc<App>, stream: UnixStream) -> Result<()> {
    let mut reader = BufReader::new(stream.try_clone()?);
    let mut writer = stream;
    loop {
        let mut line = Vec::new();
        let limit = u64::try_from(LINE_BYTES_MAX).unwrap_or(u64::MAX);
        if reader.by_ref().take(limit).read_until(b'\n', &mut line)? == 0 {
            return Ok(());
        }
        let answer = match serde_json::from_slice::<Request>(&line) {
            Ok(request) => answer(app, request),
            Err(error) => Answer::Error { message: format!("invalid request: {error}") },
        };
        let mut text = serde_json::to_vec(&answer)?;
        text.push(b'\n');
        writer.write_all(&text)?;
    }
}

fn answer(app: &Arc<App>, request: Request) -> Answer {
    match handle(app, request) {
        Ok(answer) => answer,
        Err(error) => Answer::Error { message: format!("{error:#}") },
    }
}

fn handle(app: &Arc<App>, request: Request) -> Result<Answer> {
    match request {
        Request::State { .. } => Ok(Answer::State { rows: states(app) }),
        Request::Redirect { on, node, .. } => {
            let node = node.map(|name| node_number(app, &name)).transpose()?;
            order(app, proto::AdminOrder { redirect: Some(on), maintenance: None, node })
        }
        Request::Maintenance { on, .. } => {
            order(app, proto::AdminOrder { redirect: None, maintenance: Some(on), node: None })
        }
        Request::Fault { fault, .. } => {
            let lun = app
                .client
                .modes
                .lun()
                .context("this node has no path to the LUN at all, so there is none to fail or heal")?;
            lun.set_fault(fault);
            Ok(Answer::Ok)
        }
        Request::Crash { .. } => app.crash(),
        Request::Map { path, .. } => map(app, &path),
        Request::Trim { from, .. } => trim(app, from),
        Request::Snapshot { what, job, task, span, limit, .. } => csv_sys::log::working_for(span, || {
            let envelope = snapshot::Envelope { request: what, job, task, span };
            snapshot(app, &envelope, limit.unwrap_or(snapshot::CALL_LIMIT))
        }),
        Request::Task { .. } => anyhow::bail!("questions about tasks must be sent to csvd"),
        Request::Renew { .. } => app.renew().map(|()| Answer::Ok),
        Request::Locks { .. } => {
            Ok(Answer::Locks { rows: app.client.files.lock_rows(&app.client.node_name), silent: Vec::new() })
        }
        Request::Events { after } => Ok(Answer::Events { events: app.client.events.after(after) }),
        Request::Role { order, .. } => app.role_order(order).map(|()| Answer::Ok),
        Request::RoleStatus { .. } => Ok(Answer::Role { status: app.role_status() }),
        Request::Fence { .. } => anyhow::bail!("csvfs does not fence nodes; send the request to csvd"),
        Request::News { .. } => anyhow::bail!("news requests must be sent to csvd"),
        Request::Stop => {
            app.stop_soon();
            Ok(Answer::Ok)
        }
    }
}

fn node_number(app: &App, name: &str) -> Result<u32> {
    let nodes = app.nodes.read();
    nodes.all.iter().find(|node| node.name == name).map(|node| node.id.0).with_context(|| {
        let known: Vec<_> = nodes.all.iter().map(|node| node.name.as_str()).collect();
        format!("there is no node \"{name}\"; nodes are {}", known.join(", "))
    })
}

fn order(app: &Arc<App>, order: proto::AdminOrder) -> Result<Answer> {
    app.client
        .chan
        .call(Default::default(), Op::AdminOrder(order))
        .map_err(|error| anyhow::anyhow!("the coordinator did not accept the command: {error}"))?;
    Ok(Answer::Ok)
}

fn states(app: &Arc<App>) -> Vec<VolumeState> {
    let own = app.client.state();
    let op = Op::ListStates(proto::ListStates {});
    let mut rows: Vec<VolumeState> =
        match app.client.chan.call_with(Default::default(), op, None, STATES_TIMEOUT).map(|reply| reply.body)
        {
            Ok(Some(Body::States(list))) => {
                list.state_json.iter().filter_map(|json| serde_json::from_str(json).ok()).collect()
            }
            Ok(_) | Err(_) => Vec::new(),
        };
    rows.retain(|row| row.node != own.node);
    rows.push(own);
    let nodes = app.nodes.read().clone();
    for node in &nodes.all {
        if !rows.iter().any(|row| row.node == node.name) {
            rows.push(unknown_row(app, node, nodes.owner == Some(node.id)));
        }
    }
    rows.sort_by(|a, b| a.node.cmp(&b.node));
    rows
}

fn unknown_row(app: &App, node: &NodeConfig, coordinator: bool) -> VolumeState {
    let why = if app.client.chan.is_offline() { IS_OFFLINE } else { "the node does not report" };
    VolumeState {
        node: node.name.clone(),
        volume: app.volume.name.clone(),
        role: if coordinator { "coordinator" } else { "data-server" }.to_owned(),
        mode: csv_types::Mode {
            kind: csv_types::ModeKind::Unavailable,
            reason: csv_types::Reason::CoordinatorUnreachable(why.into()),
        },
        since_unix_s: 0,
        epoch: csv_types::Epoch(0),
        control: Default::default(),
        control_reason: String::new(),
        io: Default::default(),
        load: Default::default(),
    }
}

fn trim(app: &Arc<App>, from: u64) -> Result<Answer> {
    let (client, who) = (&app.client, Caller::default());
    let size = match client.chan.call(who, Op::Statfs(proto::StatFs::default())).map(|reply| reply.body) {
        Ok(Some(Body::Statfs(stat))) => stat.blocks * u64::from(stat.frsize),
        Ok(_) | Err(_) => 0,
    };
    let until = Some(Instant::now() + TRIM_PIECE);
    match trim::trim(&client.chan, who, ByteRange::new(from, u64::MAX), 0, until) {
        Ok(Trimmed { bytes, next }) => Ok(Answer::Trimmed { bytes, next, size }),
        // The last piece ended with the file system.
        Err(Errno::INVAL) if from > 0 => Ok(Answer::Trimmed { bytes: 0, next: None, size }),
        Err(Errno::OPNOTSUPP) => anyhow::bail!(
            "the LUN of {} does not support discard, so no space can be reclaimed; enable thin provisioning \
             with discard (UNMAP) on the storage system",
            app.volume.name
        ),

        Err(error) => {
            anyhow::bail!("cannot discard free space: {error}; check the volume with csvctl volume state")
        }
    }
}

fn snapshot(app: &App, envelope: &snapshot::Envelope, limit: Duration) -> Result<Answer> {
    let call = proto::SnapshotCall {
        request_json: serde_json::to_vec(envelope)?.into(),
        read_only: envelope.request.is_read_only(),
    };
    match app
        .client
        .chan
        .call_with(Caller::default(), Op::Snapshot(call), None, limit)
        .map(|reply| reply.body)
    {
        Ok(Some(Body::Data(data))) => Ok(Answer::Snapshot { reply: serde_json::from_slice(&data.data)? }),
        Ok(_) => anyhow::bail!("unexpected reply from the coordinator"),
        Err(Errno::NOSYS) => {
            let text = format!(
                "the owner of {} runs a release that does not support this request; upgrade it first",
                app.volume.name
            );
            Ok(Answer::Snapshot {
                reply: snapshot::Reply::Refused(snapshot::RefusalKind::Unsupported.because(text)),
            })
        }
        Err(Errno::NOMEDIUM) => {
            let name = &app.volume.name;
            anyhow::bail!(
                "volume {name} is offline. Run `csvctl volume online {name}`, then repeat the request"
            )
        }
        Err(error) => anyhow::bail!(
            "the request to the coordinator of {} failed and may have been partly applied: {error}. Check `csvctl \
             volume state`, then repeat it",
            app.volume.name
        ),
    }
}

fn map(app: &Arc<App>, path: &str) -> Result<Answer> {
    // Each takes up to 80 bytes of the reply.
    const EXTENTS_MAX: usize = csv_types::admin::ANSWER_BYTES_MAX / 128;
    let (mut extents, mut offset) = (Vec::new(), Some(0));
    while offset.is_some() {
        let op = Op::MapFile(proto::MapFile { path: bytes::Bytes::copy_from_slice(path.as_bytes()), offset });
        let reply = app.client.chan.call(Default::default(), op);
        let reply = reply.map_err(|error| anyhow::anyhow!("{path} cannot be mapped: {error}"))?;
        let Some(Body::Map(page)) = reply.body else {
            anyhow::bail!("unexpected reply from the coordinator")
        };
        extents.extend(page.extents.iter().filter(|extent| !extent.zeros).map(|extent| MapExtent {
            file_offset: extent.file_offset,
            lun_offset: extent.lun_offset,
            len: extent.len,
        }));
        anyhow::ensure!(
            extents.len() <= EXTENTS_MAX,
            "{path} has more than {EXTENTS_MAX} extents, too many to list; `csvctl disk compact` reduces their number"
        );
        offset = page.next;
    }
    Ok(Answer::Map { extents })
}
