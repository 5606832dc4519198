//! The API's sockets and threads. It has a runtime of its own, so that no request holds up a heartbeat.

use crate::call::Api;
use crate::recorder::SAMPLE_EVERY;
use crate::router::Peer;
use crate::{Backend, notify, routes, web};
use anyhow::Context;
use axum::extract::connect_info::Connected;
use axum::serve::{IncomingStream, Listener};
use csv_api_client::model::Validation;
use csv_types::snapshot::FULL_PERCENT;
use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use std::sync::Arc;
use tokio::net::{UnixListener, UnixStream};

/// So many requests are worked on at once. csv-web bounds how many wait.
const HANDLERS_MAX: usize = 256;

/// The sockets for root and for csv-web. They are bound before the node starts, so that early clients wait instead of failing.
#[derive(Debug)]
pub struct Sockets([(std::os::unix::net::UnixListener, bool); 2]);

impl Sockets {
    pub fn bind(run_dir: &Path) -> anyhow::Result<Sockets> {
        let bind = |name| {
            listen(&run_dir.join(name))
                .with_context(|| format!("cannot listen on {name} in {}", run_dir.display()))
        };
        Ok(Sockets([(bind(csv_api_client::rest::SOCKET)?, false), (bind(web::SOCKET)?, true)]))
    }
}

/// Serves until the process ends. The caller has the node's `run_dir` to itself.
///
/// # Errors
/// A socket or a thread cannot be made.
pub fn start(node: Arc<dyn Backend>, sockets: Sockets) -> anyhow::Result<()> {
    *node.ledger().records.lock() = csv_cluster::db::record::RecordCheck::new(crate::records::kinds());
    let api = Arc::new(Api {
        node,
        access: Default::default(),
        guests: Arc::default(),
        images: Default::default(),
        saved: Default::default(),
        monitor: Arc::default(),
        recorder: Arc::default(),
        web: Default::default(),
        validation: Validation { at_unix_ms: None, checks: Vec::new() }.into(),
    });
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .max_blocking_threads(HANDLERS_MAX)
        .thread_name("api")
        .build()?;
    let router = routes::all().finish(api.clone());
    for (listener, is_for_web) in sockets.0 {
        let _entered = runtime.enter();
        let door = Door { listener: UnixListener::from_std(listener)?, is_for_web, api: api.clone() };
        runtime.spawn(
            axum::serve(door, router.clone().into_make_service_with_connect_info::<Peer>()).into_future(),
        );
    }
    spawn("api", &api, move |_| runtime.block_on(std::future::pending()))?;
    spawn("api-web", &api, |api| api.web.supervise(&*api.node))?;
    spawn("api-notify", &api, |api| notify::run(api))?;
    spawn("api-schedules", &api, |api| {
        csv_tasks::schedules::scheduler::run(&api.node, || full_volumes(api))
    })?;
    spawn("api-adoption", &api, |api| csv_tasks::adoption::run(&api.node))?;
    spawn("api-accounts", &api, |api| {
        loop {
            std::thread::sleep(crate::access::ACCOUNT_CHECK_EVERY);
            api.access.end_orphaned(&*api.node);
        }
    })?;
    spawn("api-provider", &api, |api| {
        loop {
            std::thread::sleep(crate::provider_sessions::CONFIRM_EVERY);
            api.access.confirm_with_provider(&*api.node);
        }
    })?;
    spawn("api-backing", &api, |api| csv_tasks::vms::backing::watch(&*api.node))?;
    spawn("api-hardware", &api, |api| crate::new_vm::record_hardware(api))?;
    spawn("api-proxmox", &api, |api| csv_tasks::vms::proxmox::record(&*api.node))?;
    spawn("api-sites", &api, |api| {
        let saved = |db: &_| api.saved.get(db, &api.node.config().mount_dir).keys().cloned().collect();
        csv_tasks::sites::reporter::run(&api.node, saved, |host, request| {
            if let Err(problem) = crate::handlers::handovers::serve(api, host, request) {
                tracing::warn!(%problem, host, "a requested failover was not begun");
            }
        })
    })?;
    spawn("api-history", &api, |api| api.recorder.run(&api.node))?;
    spawn("api-rows", &api, |api| refresh_rows(api))
}

fn spawn(name: &str, api: &Arc<Api>, work: impl FnOnce(&Arc<Api>) + Send + 'static) -> anyhow::Result<()> {
    let api = api.clone();
    let thread = std::thread::Builder::new().name(name.into()).spawn(move || {
        // csvd runs ahead of the guests for its heartbeats. This thread, and what it starts, has no such need.
        let _as_it_was = rustix::process::setpriority_process(None, 0);
        work(&api);
    });
    thread.map(drop).context("cannot start a thread")
}

fn full_volumes(api: &Api) -> Vec<(String, u64)> {
    let Ok(db) = api.node.db() else { return Vec::new() };
    let is_full = |rows: &[csv_types::admin::VolumeState]| {
        crate::monitor::space(rows).is_some_and(|space| {
            space.snapshots > Some(0) && space.free_bytes * 100 < space.size_bytes * (100 - FULL_PERCENT)
        })
    };
    api.monitor
        .rows(&api.node, &db)
        .into_iter()
        .filter(|(_, rows)| is_full(rows))
        .filter_map(|(name, rows)| Some((name, crate::monitor::space(&rows)?.size_bytes)))
        .collect()
}

/// A node on which nobody looks at anything asks nothing.
fn refresh_rows(api: &Api) -> ! {
    loop {
        std::thread::sleep(SAMPLE_EVERY);
        if (api.monitor.is_used() || web::Settings::of(&*api.node).enabled)
            && let Ok(db) = api.node.db()
        {
            api.monitor.rows(&api.node, &db);
        }
    }
}

fn listen(path: &Path) -> std::io::Result<std::os::unix::net::UnixListener> {
    let _stale = std::fs::remove_file(path);
    let listener = std::os::unix::net::UnixListener::bind(path)?;
    listener.set_nonblocking(true)?;
    std::fs::set_permissions(path, std::fs::Permissions::from_mode(0o600))?;
    Ok(listener)
}

/// A socket that reads nothing of anybody but the one whom it is for.
struct Door {
    listener: UnixListener,
    is_for_web: bool,
    api: Arc<Api>,
}

impl Door {
    fn peer(&self, stream: &UnixStream) -> Option<Peer> {
        let who = stream.peer_cred().ok()?;
        let pid = who.pid()?.cast_unsigned();
        if self.is_for_web {
            return self.api.web.is(pid).then_some(Peer::Web);
        }
        (who.uid() == rustix::process::geteuid().as_raw()).then(|| Peer::Root(crate::audit::root(pid)))
    }
}

impl Listener for Door {
    type Io = UnixStream;
    type Addr = Peer;

    async fn accept(&mut self) -> (UnixStream, Peer) {
        loop {
            let (stream, _) = Listener::accept(&mut self.listener).await;
            if let Some(peer) = self.peer(&stream) {
                return (stream, peer);
            }
        }
    }

    fn local_addr(&self) -> std::io::Result<Peer> {
        Err(std::io::ErrorKind::Unsupported.into())
    }
}

impl Connected<IncomingStream<'_, Door>> for Peer {
    fn connect_info(stream: IncomingStream<'_, Door>) -> Peer {
        stream.remote_addr().clone()
    }
}
