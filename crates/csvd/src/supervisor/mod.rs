//! Supervises one volume's csvfs: adopts or starts it, restarts it with a backoff, and stops it on an [`Order`].
//!
//! One thread runs `supervise`. A start needs the agent's `permit`. A csvfs outlives csvd, and the next csvd finds it by its socket, even
//! if the pid file was never written. One that does not respond for long is killed ([`unresponsive`]).

mod fuse_connection;
pub(crate) mod launcher;
pub(crate) mod mount_point;
mod pending_writes;
pub(crate) mod process;
mod successor;
pub(crate) mod unresponsive;

use crate::node::Events;
use csv_api_client::client::{self, Client, ClientError};
use csv_types::admin::{Answer, Request, RoleStatus};
use csv_types::mount_point::MountPoint;
use fuse_connection::{Connection, Given};
use parking_lot::{Condvar, Mutex};
use pending_writes::PendingWrites;
use process::{Process, Woken, is_csvfs};
use rustix::event::{EventfdFlags, eventfd};
use rustix::fd::OwnedFd;
use rustix::process::{Pid, Signal};
use std::fs;
use std::os::unix::net::UnixStream;
use std::path::PathBuf;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};
use successor::Successor;
use unresponsive::{CHECK_EVERY, HUNG_LIMIT, MustStop, SILENT_LIMIT, Silence};

/// Wait before a csvfs that ended early is started again; doubles from there.
const BACKOFF_MIN: Duration = Duration::from_millis(100);
const BACKOFF_MAX: Duration = Duration::from_secs(10);
/// A csvfs that ran this long is started again immediately: applications wait for it.
const HEALTHY_AFTER: Duration = Duration::from_secs(2);
/// A csvfs that was killed and is held in the kernel for so long waits for its own mount.
const HELD_LIMIT: Duration = Duration::from_secs(30);
/// Time for a clean stop before SIGKILL.
const STOP_LIMIT: Duration = Duration::from_secs(20);
/// Time for a csvfs found by its pid file to open its socket.
const ADOPT_LIMIT: Duration = Duration::from_secs(10);
/// csvfs announces its events. Polling covers a lost announcement.
const EVENTS_EVERY: Duration = Duration::from_secs(5);
/// A csvfs that has responded within this time is not polled.
const LIVES_FOR: Duration = Duration::from_secs(3);
const QUERY_LIMIT: Duration = Duration::from_secs(2);

/// What the supervisor has to do.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) enum Order {
    #[default]
    Run,
    /// Do not start it again (power cut).
    StayDead,
    /// End it cleanly, then end.
    Stop,
    /// The same for a volume that is not in the cluster any more: its mount point goes too.
    Remove,
}

impl Order {
    fn ends(self) -> bool {
        matches!(self, Order::Stop | Order::Remove)
    }
}

#[derive(Debug, Default)]
struct Status {
    order: Order,
    pid: Option<i32>,
    /// It is known whether an earlier csvd's csvfs runs.
    is_known: bool,
    /// csvfs may be started, once.
    permit: bool,
    ended: bool,
}

/// How far csvfs's events have been fetched.
#[derive(Debug, Default)]
struct Cursor {
    pid: Option<i32>,
    after: u64,
    fetched: Option<Instant>,
}

#[derive(Debug)]
pub(crate) struct VolumePaths {
    pub(crate) program: PathBuf,
    pub(crate) config: PathBuf,
    pub(crate) run_dir: PathBuf,
    pub(crate) mount_point: MountPoint,
}

pub(crate) struct Supervisor {
    pub(crate) name: String,
    paths: VolumePaths,
    wake: OwnedFd,
    status: Mutex<Status>,
    changed: Condvar,
    cursor: Mutex<Cursor>,
    /// A connection to csvfs, with its process.
    kept: Mutex<Option<(i32, Client)>>,
    /// Which process of csvfs has answered last, and when.
    answered: Mutex<Option<(i32, Instant)>>,
    /// csvfs has events that were not fetched.
    has_events: AtomicBool,
    /// Called when the process starts or exits.
    listener: Mutex<Option<Box<dyn Fn() + Send>>>,
    must_stop: MustStop,
    connection: Connection,
    /// It is ready to take the place of the csvfs that runs.
    successor: Mutex<Option<Successor>>,
}

impl Supervisor {
    pub(crate) fn new(name: String, paths: VolumePaths, must_stop: MustStop) -> std::io::Result<Supervisor> {
        let restart_file = paths.run_dir.join(format!("{name}.book"));
        let connection = Connection::new(paths.mount_point.clone(), restart_file);
        Ok(Supervisor {
            name,
            paths,
            connection,
            wake: eventfd(0, EventfdFlags::CLOEXEC | EventfdFlags::NONBLOCK)?,
            status: Mutex::default(),
            changed: Condvar::new(),
            cursor: Mutex::default(),
            kept: Mutex::default(),
            answered: Mutex::default(),
            has_events: AtomicBool::new(false),
            listener: Mutex::default(),
            must_stop,
            successor: Mutex::default(),
        })
    }

    fn socket(&self) -> PathBuf {
        self.paths.run_dir.join(format!("{}.sock", self.name))
    }

    fn pid_file(&self) -> PathBuf {
        self.paths.run_dir.join(format!("{}.pid", self.name))
    }

    /// Gives an order; the supervisor acts on it immediately.
    pub(crate) fn order(&self, order: Order) {
        self.status.lock().order = order;
        self.changed.notify_all();
        // Fails only when the counter is full, and then it is readable anyway.
        let _ = rustix::io::write(&self.wake, &1u64.to_ne_bytes());
    }

    /// Waits until the supervisor has ended csvfs after `Order::Stop` or `Order::Remove`.
    pub(crate) fn wait_ended(&self) {
        self.changed.wait_while(&mut self.status.lock(), |status| !status.ended);
    }

    /// Whether csvfs has exited with no I/O in flight. It removes its socket last of all; one that was killed, or whose path has failed, leaves it.
    pub(crate) fn has_exited_cleanly(&self) -> bool {
        !self.socket().exists()
    }

    pub(crate) fn pid(&self) -> Option<i32> {
        self.status.lock().pid
    }

    pub(crate) fn on_change(&self, listener: Box<dyn Fn() + Send>) {
        *self.listener.lock() = Some(listener);
    }

    fn set_pid(&self, pid: Option<i32>) {
        {
            let mut status = self.status.lock();
            status.pid = pid;
            status.permit = false;
            status.is_known |= pid.is_some();
        }
        self.changed.notify_all();
        self.notify();
    }

    /// Passes a request on to csvfs.
    pub(crate) fn ask(&self, request: &Request, limit: Duration) -> Result<Answer, ClientError> {
        client::call(&self.socket(), request, limit)
    }

    /// For frequent requests, which share one connection unless it is busy.
    pub(crate) fn query(&self, request: &Request) -> Result<Answer, ClientError> {
        let Some(mut kept) = self.kept.try_lock() else { return self.ask(request, QUERY_LIMIT) };
        let pid = self.pid();
        let mut client = match kept.take().filter(|(of, _)| Some(*of) == pid) {
            Some((_, client)) => client,
            None => Client::connect(&self.socket(), QUERY_LIMIT)?,
        };
        let answer = client.call(request);
        if matches!(answer, Ok(_) | Err(ClientError::Refused(_))) {
            *kept = pid.map(|pid| (pid, client));
            *self.answered.lock() = pid.map(|pid| (pid, Instant::now()));
        }
        answer
    }

    /// `None` if csvfs does not respond.
    pub(crate) fn role_status(&self) -> Option<RoleStatus> {
        let Ok(Answer::Role { status }) = self.query(&Request::RoleStatus { volume: self.name.clone() })
        else {
            return None;
        };
        Some(status)
    }

    pub(crate) fn note_new_events(&self) {
        self.has_events.store(true, Ordering::Release);
    }

    /// Fetches csvfs's new events into the log, if there can be any.
    pub(crate) fn collect_if_due(&self, log: &Events) {
        let is_due = {
            let cursor = self.cursor.lock();
            cursor.pid != self.pid() || cursor.fetched.is_none_or(|at| at.elapsed() >= EVENTS_EVERY)
        };
        if is_due || self.has_events.load(Ordering::Acquire) {
            self.collect_events(log);
        }
    }

    /// Fetches csvfs's new events into the log.
    pub(crate) fn collect_events(&self, log: &Events) {
        let mut cursor = self.cursor.lock();
        let pid = self.pid();
        if pid.is_none() {
            return;
        }
        let new_process = cursor.pid != pid;
        if new_process {
            *cursor = Cursor { pid, ..Cursor::default() };
        }
        self.has_events.store(false, Ordering::Release);
        cursor.fetched = Some(Instant::now());
        if let Ok(Answer::Events { events }) = self.query(&Request::Events { after: cursor.after }) {
            cursor.after = events.last().map_or(cursor.after, |event| event.seq);
            log.import(events, new_process);
        }
    }

    /// The supervisor; returns after `Order::Stop` or `Order::Remove`.
    pub(crate) fn supervise(&self, log: &Events) {
        let mut backoff = BACKOFF_MIN;
        loop {
            match self.wait_for_order(None) {
                Order::Run => {}
                Order::StayDead => {
                    self.wait_for_order(Some(Order::StayDead));
                    continue;
                }
                Order::Stop | Order::Remove => break,
            }
            let adopted = self.adopt(log);
            if adopted.is_none() {
                self.end_direct_tables(log);
                self.wait_for_writes(&PendingWrites::of(&self.paths.config, &self.name), log);
                if !self.wait_permitted() {
                    continue;
                }
            }
            let started = Instant::now();
            let why = match adopted.map_or_else(|| self.spawn(log), Ok) {
                Ok(process) => self.watch(process, log),
                Err(e) => format!("could not be started: {e:#}"),
            };
            backoff = if started.elapsed() >= HEALTHY_AFTER { Duration::ZERO } else { backoff };
            let next = match self.status.lock().order {
                Order::Run => {
                    // A renewal says nothing about a request that kills csvfs, however soon it follows the last one.
                    let lived = if self.has_successor() { Duration::MAX } else { started.elapsed() };
                    if self.connection.left(lived) {
                        let text = format!(
                            "no other csvfs of {} can take over the open files; applications lose access to them",
                            self.name
                        );
                        log.add(&self.name, "files-lost", text);
                    }
                    match &*self.successor.lock() {
                        Some(_) => "its replacement is ready".to_owned(),
                        None if backoff.is_zero() => "starting its replacement".to_owned(),
                        None => format!("next start in {} ms", backoff.as_millis()),
                    }
                }
                Order::StayDead => {
                    self.connection.end();
                    "it stays down".to_owned()
                }
                Order::Stop | Order::Remove => break,
            };
            log.add(&self.name, "csvfs-ended", format!("csvfs of {} {why}; {next}", self.name));
            if self.has_successor() {
                continue;
            }
            self.pause(backoff);
            backoff = (backoff * 2).clamp(BACKOFF_MIN, BACKOFF_MAX);
        }
        self.dismiss_successor();
        self.connection.end();
        let _ = fs::remove_file(self.pid_file());
        if self.status.lock().order == Order::Remove {
            mount_point::remove(&self.paths.mount_point.path());
        }
        self.status.lock().ended = true;
        self.changed.notify_all();
    }

    /// The present order; with `unlike`, waits until it is another one.
    fn wait_for_order(&self, unlike: Option<Order>) -> Order {
        let mut status = self.status.lock();
        self.changed.wait_while(&mut status, |status| Some(status.order) == unlike);
        status.order
    }

    /// Waits until csvfs may be started. Returns false if the order has changed.
    fn wait_permitted(&self) -> bool {
        self.status.lock().is_known = true;
        self.notify();
        let mut status = self.status.lock();
        self.changed.wait_while(&mut status, |status| status.order == Order::Run && !status.permit);
        status.order == Order::Run && std::mem::take(&mut status.permit)
    }

    /// csvfs may be started now, if it does not run. Holds for one start.
    pub(crate) fn permit(&self) {
        let mut status = self.status.lock();
        if status.is_known && status.pid.is_none() {
            status.permit = true;
            self.changed.notify_all();
        }
    }

    /// Whether it is certain that csvfs does not run.
    pub(crate) fn is_absent(&self) -> bool {
        let status = self.status.lock();
        status.is_known && status.pid.is_none()
    }

    fn notify(&self) {
        if let Some(notify) = &*self.listener.lock() {
            notify();
        }
    }

    /// Waits out the back-off; ends early at an order.
    fn pause(&self, time: Duration) {
        self.changed.wait_while_for(&mut self.status.lock(), |status| status.order == Order::Run, time);
    }

    /// Stays with the process until it ends, by itself or by order. Returns how it ended.
    fn watch(&self, mut process: Process, log: &Events) -> String {
        let writes = PendingWrites::of(&self.paths.config, &self.name);
        self.set_pid(Some(process.pid()));
        if let Err(e) = self.write_pid_file(process.pid()) {
            tracing::warn!(volume = self.name, error = %e, "cannot write the pid file");
        }
        let (mut silence, mut hung) = (Silence::default(), Silence::default());
        let mut held: Option<Instant> = None;
        loop {
            match process.wait(Some(&self.wake), Some(CHECK_EVERY)) {
                Ok(Woken::Order) => {
                    let _ = rustix::io::read(&self.wake, &mut [0u8; 8]);
                    if self.status.lock().order.ends() {
                        self.end(&process);
                        break;
                    }
                }
                Ok(Woken::Timeout) if !self.has_answered() && process.is_held_dead() => {
                    // The file system of a coordinator may take its time to be unmounted.
                    let survives = self.status.lock().order == Order::Run;
                    if held.get_or_insert_with(Instant::now).elapsed() >= HELD_LIMIT || !survives {
                        mount_point::end_connection(&self.paths.mount_point.path());
                    }
                }
                Ok(Woken::Timeout) => {
                    self.connection.follow(&process);
                    self.end_silent(&process, (&mut silence, &mut hung), log);
                }
                Ok(Woken::Exited) => break,
                Err(e) => {
                    tracing::error!(volume = self.name, error = %e, "cannot wait for csvfs; killing it");
                    process.signal(Signal::KILL);
                    break;
                }
            }
        }
        // Before the process is reaped: so long its number cannot be given to another group.
        process.kill_group();
        self.end_direct_tables(log);
        self.wait_for_writes(&writes, log);
        let outcome = process.outcome();
        self.set_pid(None);
        outcome
    }

    /// A node that stops does not wait: it keeps its key and is fenced, and its next csvd waits again.
    fn wait_for_writes(&self, writes: &PendingWrites, log: &Events) {
        writes.wait(|| self.status.lock().order.ends(), |text| log.add(&self.name, "writes-pending", text));
    }

    /// The kernel goes on writing for attached disks when csvfs has ended. Until that is over csvfs does not count as gone, so the node
    /// gets no new key and the volume is not closed.
    fn end_direct_tables(&self, log: &Events) {
        let mut pause = BACKOFF_MIN;
        while let Err(error) = csv_lun::disk::fall_back_all(&self.name) {
            if pause == BACKOFF_MIN {
                let text = format!(
                    "attached disks of {} may still write to its LUN ({error}); csvfs will not start until \
                     they have stopped; run `csvctl disk detach` if necessary",
                    self.name
                );
                log.add(&self.name, "disk-stuck", text);
            }
            std::thread::sleep(pause);
            pause = (pause * 2).min(BACKOFF_MAX);
        }
    }

    /// Kills a csvfs that has been unresponsive for too long.
    fn end_silent(&self, process: &Process, (silence, hung): (&mut Silence, &mut Silence), log: &Events) {
        let why = (self.must_stop)();
        let answers = why.is_none() && self.has_answered() || self.answers();
        let now = Instant::now();
        let has_to_stop = silence.check(now, SILENT_LIMIT, why.is_some(), || answers);
        let hangs = hung.check(now, HUNG_LIMIT, true, || answers);
        let why = match why {
            Some(why) if has_to_stop => format!(", and I/O must stop on this node ({why})"),
            _ if hangs => format!(" for {} s", HUNG_LIMIT.as_secs()),
            _ => return,
        };
        let text = format!("csvfs of {} is not responding{why}; killing it", self.name);
        log.add(&self.name, "csvfs-silent", text);
        process.signal(Signal::KILL);
    }

    fn answers(&self) -> bool {
        self.query(&Request::RoleStatus { volume: self.name.clone() }).is_ok()
    }

    fn has_answered(&self) -> bool {
        let answered = *self.answered.lock();
        answered.is_some_and(|(pid, at)| Some(pid) == self.pid() && at.elapsed() < LIVES_FOR)
    }

    fn end(&self, process: &Process) {
        self.connection.leave();
        process.signal(Signal::TERM);
        if !matches!(process.wait(None, Some(STOP_LIMIT)), Ok(Woken::Exited)) {
            tracing::warn!(volume = self.name, "csvfs did not exit within 20 s of SIGTERM; killing it");
            process.signal(Signal::KILL);
            if !matches!(process.wait(None, Some(CHECK_EVERY)), Ok(Woken::Exited)) && process.is_held_dead() {
                mount_point::end_connection(&self.paths.mount_point.path());
            }
            if !matches!(process.wait(None, Some(STOP_LIMIT)), Ok(Woken::Exited)) {
                tracing::error!(volume = self.name, "csvfs cannot be killed; it hangs in the kernel");
            }
        }
    }

    fn write_pid_file(&self, pid: i32) -> std::io::Result<()> {
        csv_sys::replace::atomically(&self.pid_file(), format!("{pid}\n"), csv_sys::replace::PUBLIC)
    }

    /// Starts the csvfs that is installed now next to the one that runs, whose place it takes as soon as that one ends. Returns when it is
    /// ready. Where no files can outlive csvfs there is none.
    pub(crate) fn start_successor(&self) -> anyhow::Result<()> {
        let Some(device) = self.connection.share() else { return Ok(()) };
        let config = self.paths.config.to_string_lossy();
        let successor = Successor::start(&self.paths.program, &self.args(&config), device)?;
        *self.successor.lock() = Some(successor);
        Ok(())
    }

    pub(crate) fn has_successor(&self) -> bool {
        self.successor.lock().is_some()
    }

    /// The csvfs that runs stays.
    pub(crate) fn dismiss_successor(&self) {
        let successor = self.successor.lock().take();
        drop(successor);
    }

    fn args<'a>(&'a self, config: &'a str) -> [&'a str; 4] {
        ["--config", config, "--volume", &self.name]
    }

    fn spawn(&self, log: &Events) -> anyhow::Result<Process> {
        let successor = self.successor.lock().take();
        let Given { device, survives } = self.connection.give();
        // A stat of a surviving mount would block until the next csvfs runs.
        if !survives && let Some(hidden) = mount_point::prepare(&self.paths.mount_point.path())? {
            log.add(&self.name, "files-hidden", hidden);
        }
        let config = self.paths.config.to_string_lossy();
        let process = match successor.filter(|_| survives).and_then(Successor::begin) {
            Some(process) => process,
            None => Process::spawn(&self.paths.program, &self.args(&config), device, None)?,
        };
        let text = format!("csvfs of {} started as process {}", self.name, process.pid());
        log.add(&self.name, "csvfs-started", text);
        Ok(process)
    }

    /// A csvfs that an earlier csvd started. One that lives but does not listen is killed.
    fn adopt(&self, log: &Events) -> Option<Process> {
        if let Some(process) = self.listener() {
            let text = format!("csvfs of {} is already running as process {}", self.name, process.pid());
            log.add(&self.name, "csvfs-adopted", text);
            self.connection.follow(&process);
            return Some(process);
        }
        let number = fs::read_to_string(self.pid_file()).ok()?.trim().parse().ok()?;
        let pid = Pid::from_raw(number).filter(|&pid| is_csvfs(pid, &self.name))?;
        let process = Process::adopt(pid).ok()?;
        let deadline = Instant::now() + ADOPT_LIMIT;
        while Instant::now() < deadline {
            // A socket that is not there yet cannot be waited for; the process's end can.
            match process.wait(None, Some(Duration::from_millis(100))) {
                Ok(Woken::Timeout) => {}
                Ok(Woken::Exited | Woken::Order) | Err(_) => return None,
            }
            if let Some(process) = self.listener() {
                self.connection.follow(&process);
                return Some(process);
            }
        }
        let text = format!("csvfs of {} (process {number}) was not listening and was killed", self.name);
        log.add(&self.name, "csvfs-stuck", text);
        process.signal(Signal::KILL);
        let _ = process.wait(None, Some(STOP_LIMIT));
        None
    }

    fn listener(&self) -> Option<Process> {
        let stream = UnixStream::connect(self.socket()).ok()?;
        let peer = rustix::net::sockopt::socket_peercred(&stream).ok()?;
        Process::adopt(peer.pid).ok()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::os::unix::fs::PermissionsExt;
    use std::path::Path;
    use std::sync::Arc;

    const LIMIT: Duration = Duration::from_secs(30);

    /// A csvfs that never listens: enough to be supervised.
    fn volume(dir: &Path) -> Arc<Supervisor> {
        volume_that(dir, Box::new(|| None))
    }

    fn volume_that(dir: &Path, must_stop: MustStop) -> Arc<Supervisor> {
        let program = dir.join("csvfs");
        fs::write(&program, "#!/bin/sh\nexec sleep 600\n").unwrap();
        fs::set_permissions(&program, fs::Permissions::from_mode(0o755)).unwrap();
        let paths = VolumePaths {
            program,
            config: dir.join("csv.toml"),
            run_dir: dir.to_owned(),
            mount_point: MountPoint::new(dir, "mount"),
        };
        let volume = Arc::new(Supervisor::new("Volume1".into(), paths, must_stop).unwrap());
        // As an agent whose node may use the LUN.
        let agent = Arc::downgrade(&volume);
        volume.on_change(Box::new(move || {
            if let Some(volume) = agent.upgrade() {
                volume.permit();
            }
        }));
        volume
    }

    fn wait_pid(volume: &Supervisor, wanted: impl Fn(Option<i32>) -> bool) -> Option<i32> {
        let mut status = volume.status.lock();
        let result = volume.changed.wait_while_for(&mut status, |status| !wanted(status.pid), LIMIT);
        assert!(!result.timed_out(), "pid stays {:?}", status.pid);
        status.pid
    }

    fn kill(pid: Option<i32>) {
        Process::adopt(pid.and_then(Pid::from_raw).unwrap()).unwrap().signal(Signal::KILL);
    }

    #[test]
    fn a_dead_csvfs_is_started_again_until_told_otherwise() {
        let dir = tempfile::tempdir().unwrap();
        let volume = volume(dir.path());
        let log = Events::open(dir.path());
        let (supervisor, its_log) = (Arc::clone(&volume), log.clone());
        let thread = std::thread::spawn(move || supervisor.supervise(&its_log));

        let first = wait_pid(&volume, |pid| pid.is_some());
        kill(first);
        let second = wait_pid(&volume, |pid| pid.is_some() && pid != first);
        volume.order(Order::StayDead);
        kill(second);
        let stays_down = || log.after(0).iter().any(|event| event.message.ends_with("stays down"));
        let deadline = Instant::now() + LIMIT;
        while !stays_down() {
            assert!(Instant::now() < deadline, "no event of the power cut");
            std::thread::yield_now();
        }
        volume.order(Order::Remove);
        volume.wait_ended();
        thread.join().unwrap();

        let kinds: Vec<String> = log.after(0).into_iter().map(|event| event.kind).collect();
        assert_eq!(kinds, ["csvfs-started", "csvfs-ended", "csvfs-started", "csvfs-ended"]);
        assert!(!volume.pid_file().exists());
    }

    #[test]
    fn a_csvfs_that_does_not_answer_is_killed_while_the_node_is_cut_off() {
        let dir = tempfile::tempdir().unwrap();
        let cut_off = Arc::new(std::sync::atomic::AtomicBool::new(false));
        let is_cut_off = Arc::clone(&cut_off);
        let why =
            move || is_cut_off.load(std::sync::atomic::Ordering::SeqCst).then(|| "no quorum".to_owned());
        let volume = volume_that(dir.path(), Box::new(why));
        let log = Events::open(dir.path());
        let (supervisor, its_log) = (Arc::clone(&volume), log.clone());
        let thread = std::thread::spawn(move || supervisor.supervise(&its_log));
        let first = wait_pid(&volume, |pid| pid.is_some());
        cut_off.store(true, std::sync::atomic::Ordering::SeqCst);
        wait_pid(&volume, |pid| pid.is_some() && pid != first);
        volume.order(Order::Remove);
        volume.wait_ended();
        thread.join().unwrap();
        let events = log.after(0);
        let silent = events.iter().find(|event| event.kind == "csvfs-silent").unwrap();
        assert!(silent.message.contains("no quorum"), "{}", silent.message);
        assert!(events.iter().any(|event| event.message.contains("signal 9")));
    }

    #[test]
    fn stop_ends_a_running_csvfs() {
        let dir = tempfile::tempdir().unwrap();
        let volume = volume(dir.path());
        let log = Events::open(dir.path());
        let supervisor = Arc::clone(&volume);
        let thread = std::thread::spawn(move || supervisor.supervise(&log));
        let pid = wait_pid(&volume, |pid| pid.is_some());
        let process = Process::adopt(pid.and_then(Pid::from_raw).unwrap()).unwrap();
        volume.order(Order::Remove);
        volume.wait_ended();
        thread.join().unwrap();
        assert_eq!(process.wait(None, Some(Duration::ZERO)).unwrap(), Woken::Exited);
    }
}
