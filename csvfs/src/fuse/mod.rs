//! The FUSE session of `/ClusterStorage/<volume>`.
//!
//! ```text
//! /dev/fuse ── pump ──┬─ READ, WRITE: at once (in line or io_uring), or in a pool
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
mod lanes;
pub(crate) mod locks;
pub(crate) mod meta;
mod moved_dirs;
mod prefault;
pub(crate) mod pump;
mod redirect;
mod session;
mod signals;
mod sizes;
mod slow;
mod sparse;
mod spin;
mod standby;
mod waiting;
mod zero_range;

use crate::client::VolumeClient;
use anyhow::Result;
use aside::Aside;
use device::Device;
use forward::Forwarder;
use hidden::Hidden;
use pump::Pump;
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
    sizes::follow(&client, &aside);
    Pump::new(device, client, hidden, fuser.clone()).run();
    fuser.drain();
    Ok(())
}
