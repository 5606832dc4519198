//! The FUSE session of `/ClusterStorage/<volume>`.
//!
//! ```text
//! /dev/fuse ── pump ──┬─ READ, WRITE: at once (in line or io_uring), or in a pool
//!                     ├─ locks: pool
//!                     ├─ LOOKUP, GETATTR, OPEN, CREATE ...: at once, or a call that answers when it ends ([`meta`])
//!                     ├─ FORGET, INTERRUPT: at once
//!                     └─ the rest ── socket pair ── fuser ── [`fs::CsvFs`] ── calls to the coordinator
//! ```

pub(crate) mod abi;
pub(crate) mod aside;
pub(crate) mod device;
mod ends;
mod flight;
pub(crate) mod fs;
mod handshake;
pub(crate) mod hidden;
mod hot;
mod lanes;
pub(crate) mod locks;
pub(crate) mod meta;
mod moved_dirs;
pub(crate) mod pump;
mod redirect;
mod signals;
mod sizes;
mod slow;
mod spin;
mod standby;
mod waiting;
mod zero_range;

use crate::app::LAST_EVENTS_WAIT;
use crate::client::VolumeClient;
use anyhow::{Context, Result};
use aside::Aside;
use csv_pool::Mailbox;
use device::{Device, IO_BYTES_MAX};
use fuser::{Session, SessionACL};
use hidden::Hidden;
use pump::Pump;
use rustix::net::{AddressFamily, RecvFlags, SocketFlags, SocketType, recv, socketpair, sockopt};
use std::os::fd::OwnedFd;
use std::sync::Arc;

/// Threads in which fuser's requests may wait for the coordinator.
const META_THREADS: usize = 64;
/// Room for requests that wait for one of those threads, in bytes.
const QUEUE_BYTES: usize = 8 << 20;

/// Serves the mount until it is taken away.
///
/// # Errors
/// When a thread cannot be started or the kernel refuses the handshake.
pub(crate) fn serve(device: Arc<Device>, client: Arc<VolumeClient>, hidden: Arc<Hidden>) -> Result<()> {
    let flags = SocketFlags::CLOEXEC;
    let (ours, theirs) = socketpair(AddressFamily::UNIX, SocketType::SEQPACKET, flags, None)
        .context("cannot create a socket pair")?;
    for end in [&ours, &theirs] {
        sockopt::set_socket_send_buffer_size_force(end, QUEUE_BYTES)
            .context("cannot enlarge a socket buffer")?;
    }
    let ours = Arc::new(ours);
    device.tell(&client);
    if device.goes_on() {
        handshake::play(&device.book, &ours)?;
    }
    let replies = {
        let (ours, device, client) = (ours.clone(), device.clone(), client.clone());
        let pass = move || pass_replies(&ours, &device, &client);
        std::thread::Builder::new().name("fuse-replies".into()).spawn(pass)
    };
    replies.context("cannot start a thread")?;
    let aside = Arc::new(Aside::start(&client.mount_point, &*device)?);
    drop_stale_pages(&aside, &client);
    sizes::follow(&client, &aside);
    let pump = Pump::new(device, client.clone(), hidden.clone(), ours.clone());
    let pump = std::thread::Builder::new()
        .name("fuse-pump".into())
        .spawn(move || pump.run())
        .context("cannot start a thread")?;
    let mut config = fuser::Config::default();
    config.n_threads = Some(META_THREADS);
    let fs = fs::CsvFs::new(client, hidden);
    let session = Session::from_fd(fs, theirs, SessionACL::All, config).context("FUSE handshake failed")?;
    let session = std::thread::Builder::new()
        .name("fuse-meta".into())
        .spawn(move || session.run())
        .context("cannot start a thread")?;
    // The connection is over when the pump is; fuser's threads end when their socket is shut.
    let _ = pump.join();
    let _ = rustix::net::shutdown(&ours, rustix::net::Shutdown::Both);
    let _ = session.join();
    Ok(())
}

/// Files waiting for their pages to be dropped, at most; more are left as they are.
const STALE_PAGES_MAX: usize = 1024;

/// A thread of its own, because the kernel may have to write dirty pages back first, through this very mount.
fn drop_stale_pages(aside: &Arc<Aside>, client: &Arc<VolumeClient>) {
    let (aside, weak) = (Arc::downgrade(aside), Arc::downgrade(client));
    client.report_stale_pages(Mailbox::new("stale-pages", STALE_PAGES_MAX, move |files| {
        for (nodeid, range) in files.try_iter() {
            let (Some(aside), Some(client)) = (aside.upgrade(), weak.upgrade()) else { return };
            let Some(inode) = client.inodes.get(nodeid) else { continue };
            let moment = inode.mapped.lock().now();
            aside.drop_pages(nodeid, range);
            client.pages_dropped(&inode, range, moment);
        }
    }));
}

/// Hands fuser's replies and notifications to the kernel.
fn pass_replies(socket: &OwnedFd, device: &Device, client: &VolumeClient) {
    let mut buf = vec![0; IO_BYTES_MAX + 4096];
    let mut has_begun = false;
    loop {
        match recv(socket, &mut buf[..], RecvFlags::empty()) {
            Ok((0, _)) => return,
            Ok((size, _)) if !std::mem::replace(&mut has_begun, true) => {
                match handshake::answered(&device.book, &buf[..size], device.goes_on()) {
                    Ok(true) => device.send_raw(&buf[..size]),
                    Ok(false) => {}
                    Err(why) => {
                        let text = format!("applications lose access to their open files: {why:#}");
                        client.events.report("files-lost", text);
                        // csvd ends the connection before it starts the next one.
                        device.book.end();
                        client.events.flush(LAST_EVENTS_WAIT);
                        std::process::exit(1);
                    }
                }
            }
            Ok((size, _)) => device.send_raw(&buf[..size]),
            Err(rustix::io::Errno::INTR) => {}
            Err(error) => {
                tracing::debug!(%error, "fuser's socket is closed");
                return;
            }
        }
    }
}
