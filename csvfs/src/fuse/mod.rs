//! The FUSE session of `/ClusterStorage/<volume>`.
//!
//! ```text
//! /dev/fuse ── request loop ──┬─ READ, WRITE: at once (in line or io_uring), or in a pool
//!                     ├─ locks: pool
//!                     ├─ LOOKUP, GETATTR, OPEN, CREATE ...: at once, or a call that answers when it ends ([`meta`])
//!                     ├─ FORGET, INTERRUPT: at once
//!                     └─ the rest ── pool ── socket pair ── fuser ── [`fs::CsvFs`] ── calls to the coordinator
//! ```

pub(crate) mod abi;
mod abort;
pub(crate) mod aside;
pub(crate) mod device;
mod ends;
mod flight;
mod forward;
pub(crate) mod fs;
mod handshake;
pub(crate) mod hidden;
mod hot;
pub(crate) mod locks;
pub(crate) mod meta;
mod moved_dirs;
mod prefault;
mod redirect;
pub(crate) mod request_loop;
mod session;
mod signals;
mod sizes;
mod slow;
mod sparse;
mod spin;
mod standby;
mod waiting;
mod workers;
mod zero_range;

use crate::client::VolumeClient;
use anyhow::Result;
use aside::Aside;
use device::Device;
use forward::Forwarder;
use hidden::Hidden;
use parking_lot::Mutex;
use request_loop::RequestLoop;
use std::sync::Arc;

/// Serves the mount until it is taken away. The calling thread runs the request loop.
///
/// # Errors
/// When the helper process cannot be started or the handshake fails.
pub(crate) fn serve(device: Arc<Device>, client: Arc<VolumeClient>, hidden: Arc<Hidden>) -> Result<()> {
    device.tell(&client);
    let fuser =
        Forwarder::new(device.clone(), client.clone(), fs::CsvFs::new(client.clone(), hidden.clone()))?;
    let aside = Arc::new(Aside::start(&client.mount_point, &*device)?);
    let weak = Arc::downgrade(&aside);
    client.kernel.connect(move |nodeid, range| {
        weak.upgrade().into_iter().for_each(|aside| aside.drop_pages(nodeid, range))
    });
    connect_page_rights(&client, &device);
    sizes::follow(&client, &aside);
    RequestLoop::new(device, client, hidden, fuser.clone()).run();
    fuser.drain();
    Ok(())
}

/// Handovers get their own helper process. The other one may wait for a page whose read waits for another node's handover.
fn connect_page_rights(client: &VolumeClient, device: &Arc<Device>) {
    let (mount_point, device, helper) =
        (client.mount_point.clone(), Arc::downgrade(device), Mutex::new(None));
    client.page_rights.connect(move |inode| {
        let mut helper = helper.lock();
        let start = || {
            Aside::start(&mount_point, &*device.upgrade()?)
                .inspect_err(|error| tracing::warn!("{error:#}"))
                .ok()
        };
        let Some(aside) = helper.take().or_else(start) else { return false };
        let Some(is_drained) = aside.drain(inode.nodeid, inode.file) else { return false };
        // A file that has been removed may no longer open.
        if !is_drained {
            aside.drop_pages(inode.nodeid, csv_types::ByteRange::ALL);
        }
        *helper = Some(aside);
        true
    });
}
