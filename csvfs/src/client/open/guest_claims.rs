//! Recognises guest disks, claims them at the coordinator, and stops those that it refuses.

use super::lock_rows::{Holder, holder};
use super::lost_locks::Lost;
use super::{OpenFiles, OpenHandle};
use crate::client::cache::kernel::KernelCache;
use crate::client::channel::{Caller, Channel};
use crate::client::inode::{FileIo, Inode, InodeTable};
use crate::client::state::Base;
use crate::client::state::lease::SessionLease;
use crate::events::Events;
use crate::programs;
use csv_lun::disk::{NO_OTHER_WRITES, WRITES};
use csv_proto as proto;
use csv_types::{ByteRange, FileId};
use proto::call::Op;
use rustix::io::Errno;
use std::sync::Arc;

#[derive(Debug)]
pub(crate) struct GuestClaims {
    chan: Arc<Channel>,
    inodes: Arc<InodeTable>,
    events: Arc<Events>,
    lease: Arc<SessionLease>,
    files: Arc<OpenFiles>,
    kernel: Arc<KernelCache>,
}

impl GuestClaims {
    pub(crate) fn new(base: &Base, files: &Arc<OpenFiles>, kernel: &Arc<KernelCache>) -> Arc<GuestClaims> {
        let (chan, inodes, events, lease) =
            (base.chan.clone(), base.inodes.clone(), base.events.clone(), base.lease.clone());
        Arc::new(GuestClaims { chan, inodes, events, lease, files: files.clone(), kernel: kernel.clone() })
    }

    /// The call that registers an open handle again.
    pub(crate) fn request(&self, handle: u64, open: OpenHandle) -> proto::Open {
        let guest = self.chan.guests.get(handle).filter(|candidate| candidate.is_guest);
        // QEMU's `share-rw=on`.
        let is_shared = || {
            self.files.locks.holds_byte(handle, WRITES)
                && !self.files.locks.holds_byte(handle, NO_OTHER_WRITES)
        };
        proto::Open {
            file: Some(open.file.into()),
            flags: open.flags & !(libc::O_CREAT | libc::O_EXCL | libc::O_TRUNC).cast_unsigned(),
            handle,
            guest_disk: guest.is_some(),
            was_away: guest.is_some_and(|guest| guest.was_away) && !is_shared(),
            uncommitted_size: self.inodes.by_file(open.file).and_then(|inode| inode.io.lock().stranded_size),
            ..proto::Open::default()
        }
    }

    /// Takes the coordinator's reply to a [`GuestClaims::request`] for a guest disk.
    pub(crate) fn answered(&self, request: &proto::Open, file: FileId, reply: Result<&proto::Reply, Errno>) {
        match reply {
            Ok(reply) => {
                self.chan.guests.update(request.handle, |guest| guest.was_away = false);
                if let (Some(proto::reply::Body::Count(_)), Some(inode)) =
                    (&reply.body, self.inodes.by_file(file))
                {
                    let mut io = inode.io.lock();
                    io.stranded_size = None;
                    let unaffected =
                        self.files.open_as(file).into_iter().filter(|handle| !io.losses.concern(*handle));
                    unaffected.for_each(|handle| self.files.loss_reported(handle));
                }
            }
            Err(_) if request.was_away => self.displace(request.handle, file),
            Err(_) => {}
        }
    }

    /// Claims a handle that another program has opened and passed to QEMU or a loop device. Runs before each write that has no
    /// layout, which includes the first one after a lost session.
    pub(crate) fn examine_writer(&self, caller: Caller) -> Result<(), Errno> {
        let is_confirmed = self
            .chan
            .guests
            .get(caller.handle)
            .is_some_and(|candidate| candidate.is_guest && !candidate.was_away);
        if !is_confirmed && self.writes_for_guest(caller) { self.claim(caller) } else { Ok(()) }
    }

    /// True if the handle is a guest disk, or this write shows it to be one.
    pub(crate) fn writes_for_guest(&self, caller: Caller) -> bool {
        let Some(candidate) = self.chan.guests.get(caller.handle) else { return false };
        if candidate.is_guest || candidate.examined == Some(caller.pid) {
            return candidate.is_guest;
        }
        let is_guest = programs::is_qemu(caller.pid) || programs::is_loop_worker(caller.pid);
        if !is_guest {
            self.chan.guests.update(caller.handle, |candidate| candidate.examined = Some(caller.pid));
        }
        is_guest
    }

    /// Claims a handle that has taken the lock by which QEMU and attached disks announce their writes.
    pub(crate) fn examine_locker(&self, caller: Caller) -> Result<(), Errno> {
        let is_unclaimed = self.chan.guests.get(caller.handle).is_some_and(|candidate| !candidate.is_guest);
        if is_unclaimed && self.files.locks.holds_byte(caller.handle, WRITES) {
            self.claim(caller)
        } else {
            Ok(())
        }
    }

    fn claim(&self, caller: Caller) -> Result<(), Errno> {
        let open = self.files.handles.lock().get(&caller.handle).copied().ok_or(Errno::BADF)?;
        self.chan.guests.update(caller.handle, |candidate| candidate.is_guest = true);
        let request = proto::Open { uncommitted_size: None, ..self.request(caller.handle, open) };
        match self.chan.call(caller, Op::Open(proto::Open { is_open: true, ..request })) {
            // A reply from before a lost session confirms nothing.
            Ok(_) if !request.was_away || self.lease.is_reclaiming() => Ok(()),
            Ok(reply) => {
                self.answered(&request, open.file, Ok(&reply));
                Ok(())
            }
            Err(Errno::STALE) => {
                self.answered(&request, open.file, Err(Errno::STALE));
                Err(Errno::IO)
            }
            Err(errno) => Err(errno),
        }
    }

    /// Keeps the size of a guest disk whose layout is being dropped, for the next session. Returns false for other files.
    pub(crate) fn strand_size(&self, file: FileId, io: &mut FileIo, size: u64) -> bool {
        let handles = self.files.open_as(file);
        if !handles.iter().any(|handle| self.chan.guests.contains(*handle)) {
            return false;
        }
        io.stranded_size = Some(size);
        // The next csvfs would not know the size.
        self.files.record_loss(&handles);
        true
    }

    /// A size that no reclaim has restored is lost.
    pub(crate) fn give_up_size(&self, inode: &Inode) {
        let mut io = inode.io.lock();
        if io.stranded_size.take().is_some() {
            self.files.has_lost(inode.file, &mut io);
        }
    }

    fn displace(&self, handle: u64, file: FileId) {
        let mut lockers = Vec::new();
        let mut is_new = false;
        // Under the table's lock, so that a handle that is being closed leaves nothing behind.
        self.chan.guests.update(handle, |guest| {
            is_new = !std::mem::replace(&mut guest.is_displaced, true);
            if is_new {
                lockers = self.files.locks.lose_through(handle);
                let processes = lockers.iter().copied().collect();
                self.files.lost.add(Lost {
                    file,
                    flock: true,
                    owner: 0,
                    handles: [handle].into(),
                    processes,
                });
            }
        });
        if !is_new {
            return;
        }
        self.chan.refuse_handle(handle);
        let Holder { pid, program, path } =
            holder(&programs::open_files(&self.files.mount_point.path()), file, &lockers);
        let text = format!(
            "process {pid} ({program}) has lost the guest disk {path}: another node may have opened it for writing while this node \
             was cut off. All its I/O to the disk fails with EIO; stop that guest or loop device"
        );
        self.events.report("lock-lost", text);
        if let Some(inode) = self.inodes.by_file(file) {
            self.kernel.invalidate(&inode, ByteRange::ALL);
        }
    }
}
