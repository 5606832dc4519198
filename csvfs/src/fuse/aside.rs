//! A process beside csvfs for the system calls that wait for csvfs's own mount.
//!
//! A thread that waits so cannot be killed before it is answered. In csvfs itself it would keep a killed process alive, with the LUN and
//! the file system that it has open, and the next csvfs could not begin, whose answer it waits for.
//!
//! Each job has a thread and a socket of its own, so that none waits behind another and a caller can abandon it. The process receives
//! those sockets on its standard input, and ends with that. /dev/fuse is its standard output.

use super::aside_jobs::{Job, KernelAttr, Outcome};
use super::device::Device;
use crate::client::inode::Inode;
use anyhow::{Context, Result};
use csv_sys::pool::Pool;
use csv_sys::proc::Process;
use csv_types::ByteRange;
use csv_types::mount_point::MountPoint;
use parking_lot::Mutex;
use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::net::{
    AddressFamily, RecvAncillaryBuffer, RecvAncillaryMessage, RecvFlags, SendAncillaryBuffer,
    SendAncillaryMessage, SendFlags, SocketFlags, SocketType, recvmsg, sendmsg, socketpair,
};
use std::io::{IoSlice, IoSliceMut, Read, Write};
use std::mem::MaybeUninit;
use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::net::UnixStream;
use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::sync::atomic::{AtomicU32, Ordering};
use std::sync::{Arc, Weak};
use std::time::Duration;

/// First argument of such a process; the mount point follows.
pub(crate) const ARGUMENT: &str = "--aside";
/// The name of the threads that run [`Job::WriteBack`] and [`Job::CountDirty`].
const WRITE_BACK_THREAD: &str = "write-back";
/// More than the callers' threads can start and abandon.
const THREADS_MAX: usize = 16_384;

/// csvfs's side of the process, which it starts again if it has ended.
#[derive(Debug)]
pub(super) struct Aside {
    helper: Mutex<Helper>,
    pid: AtomicU32,
    mount_point: MountPoint,
    device: Weak<Device>,
}

#[derive(Debug)]
struct Helper {
    socket: OwnedFd,
    process: Child,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum HelperThread {
    /// It runs a job that writeback or a handover waits for.
    WriteBack,
    Other,
}

/// A job that was started. Dropping this abandons it.
#[derive(Debug)]
pub(super) struct Running(UnixStream);

impl Helper {
    fn start(mount_point: &MountPoint, device: &Device) -> Result<Helper> {
        let (socket, theirs) =
            socketpair(AddressFamily::UNIX, SocketType::SEQPACKET, SocketFlags::CLOEXEC, None)?;
        let process = Command::new("/proc/self/exe")
            .arg(ARGUMENT)
            .arg(mount_point.original())
            .stdin(Stdio::from(theirs))
            .stdout(Stdio::from(device.as_fd().try_clone_to_owned()?))
            .spawn()
            .context("cannot start a csvfs helper process")?;
        Ok(Helper { socket, process })
    }

    fn pass(&self, job: &UnixStream) -> rustix::io::Result<usize> {
        let (mut space, fds) = ([MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(1))], [job.as_fd()]);
        let mut control = SendAncillaryBuffer::new(&mut space);
        control.push(SendAncillaryMessage::ScmRights(&fds));
        sendmsg(&self.socket, &[IoSlice::new(&[0])], &mut control, SendFlags::NOSIGNAL)
    }
}

impl Drop for Helper {
    fn drop(&mut self) {
        let _ = self.process.kill();
        let _ = self.process.wait();
    }
}

impl Aside {
    /// Starts the process.
    ///
    /// # Errors
    /// When there can be none.
    pub(super) fn new(mount_point: &MountPoint, device: &Arc<Device>) -> Result<Aside> {
        let helper = Helper::start(mount_point, device)?;
        Ok(Aside {
            pid: helper.process.id().into(),
            helper: Mutex::new(helper),
            mount_point: mount_point.clone(),
            device: Arc::downgrade(device),
        })
    }

    pub(super) fn start(&self, job: &Job) -> Option<Running> {
        self.try_start(job)
            .inspect_err(|error| tracing::warn!("cannot use the csvfs helper process: {error:#}"))
            .ok()
    }

    fn try_start(&self, job: &Job) -> Result<Running> {
        let (mut socket, theirs) = UnixStream::pair()?;
        let mut helper = self.helper.lock();
        if helper.pass(&theirs) == Err(rustix::io::Errno::PIPE) {
            let device = self.device.upgrade().context("the volume is unmounted")?;
            *helper = Helper::start(&self.mount_point, &device)?;
            self.pid.store(helper.process.id(), Ordering::Relaxed);
            helper.pass(&theirs)?;
        }
        drop((helper, theirs));
        socket.write_all(&serde_json::to_vec(job)?)?;
        socket.shutdown(std::net::Shutdown::Write)?;
        Ok(Running(socket))
    }

    /// Runs a job to its end. `None` if the process has ended first.
    pub(super) fn run(&self, job: &Job) -> Option<Outcome> {
        self.start(job)?.outcome()
    }

    /// See [`Job::ReadAttr`].
    pub(super) fn read_attr(&self, inode: &Inode) -> Option<KernelAttr> {
        let Outcome::Attr(attr) = self.run(&Job::ReadAttr(inode.into()))? else { return None };
        Some(attr)
    }

    pub(super) fn is_dirty(&self, inode: &Inode, range: ByteRange) -> bool {
        matches!(self.run(&Job::CountDirty { node: inode.into(), range }), Some(Outcome::Count(1..)))
    }

    /// `None` if the thread belongs to another process.
    pub(super) fn thread(&self, thread: u32) -> Option<HelperThread> {
        match Process(self.pid.load(Ordering::Relaxed)).text(&format!("task/{thread}/comm")).as_str() {
            "" => None,
            name if name.starts_with(WRITE_BACK_THREAD) => Some(HelperThread::WriteBack),
            _ => Some(HelperThread::Other),
        }
    }
}

impl Running {
    /// Waits for the end of the job. `None` if the process has ended first.
    pub(super) fn outcome(&self) -> Option<Outcome> {
        let mut bytes = Vec::new();
        (&self.0).read_to_end(&mut bytes).ok()?;
        serde_json::from_slice(&bytes).ok()
    }

    /// One of these jobs that ends within `limit`.
    pub(super) fn first(all: &[Running], limit: Duration) -> Option<&Running> {
        let mut fds = Vec::from_iter(all.iter().map(|job| PollFd::new(&job.0, PollFlags::IN)));
        poll(&mut fds, Timespec::try_from(limit).ok().as_ref()).ok()?;
        all.iter().zip(&fds).find(|(_, fd)| !fd.revents().is_empty()).map(|(job, _)| job)
    }
}

/// What the process does.
///
/// # Errors
/// Its socket fails.
pub(crate) fn run(original: &Path) -> Result<()> {
    let mount_point = MountPoint::from_original(original.to_owned());
    let (writebacks, others) = (Pool::new(WRITE_BACK_THREAD, THREADS_MAX), Pool::new("aside", THREADS_MAX));
    loop {
        let mut space = [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(1))];
        let mut control = RecvAncillaryBuffer::new(&mut space);
        if recvmsg(std::io::stdin(), &mut [IoSliceMut::new(&mut [0])], &mut control, RecvFlags::empty())?
            .bytes
            == 0
        {
            return Ok(());
        }
        let Some(RecvAncillaryMessage::ScmRights(mut fds)) = control.drain().next() else { continue };
        let Some(mut socket) = fds.next().map(UnixStream::from) else { continue };
        let Ok(job) = serde_json::from_reader::<_, Job>(std::io::BufReader::new(&socket)) else { continue };
        let (pool, path) = (
            if matches!(job, Job::WriteBack { .. } | Job::CountDirty { .. }) { &writebacks } else { &others },
            mount_point.path(),
        );
        csv_sys::pool::retry_failed_starts();
        pool.run(move || {
            let _may_be_abandoned =
                socket.write_all(&serde_json::to_vec(&job.run(&path)).unwrap_or_default());
        });
    }
}
