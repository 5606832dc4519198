//! Grants directories and spares. Each reply leaves under the lock that enters its objects, so that no recall can overtake it.

use super::{DIRECTORY_DELEGATIONS_LEVEL, Delegator, OpenLog};
use crate::backing::{Inheritance, Listing, id_in};
use crate::request::{Call, Done, Fail};
use crate::snapshots::{Catalog, Reservations};
use crate::state::{Core, Delegated, Reading};
use csv_proto::change_log::LogId;
use csv_proto::{DirectoryGet, DirectoryGrant, GrantedEntry, Reply, Spares, SparesGet, reply::Body};
use csv_types::FileId;
use rustix::io::Errno;
use std::sync::atomic::Ordering;

/// With less free space, no directory is granted, so that calls report a full volume or subvolume themselves.
pub(super) const ROOM_BYTES: u64 = 192 << 20;
const ROOM_INODES: u64 = 4096;
/// Of one log, and of those with spares and a credit.
const CLASSES_MAX: usize = 256;
const STOCKS_MAX: usize = 4;
/// What the credits of a log take from that space.
pub(super) const CREDITS_BYTES: u64 = STOCKS_MAX as u64 * csv_proto::change_log::CREDIT_BYTES;
const SPARES_MAX: u32 = 512;

impl Delegator {
    pub(super) fn has_room(&self, dir: FileId, bytes: u64) -> bool {
        self.fs.projects().statfs(dir).is_ok_and(|space| {
            space.bavail.saturating_mul(space.frsize.into()) >= bytes && space.ffree >= ROOM_INODES
        })
    }

    pub(super) fn grant(&self, call: &Call, id: LogId, get: DirectoryGet) -> Result<Done, Fail> {
        if self.feature_level.load(Ordering::Relaxed) < DIRECTORY_DELEGATIONS_LEVEL
            || self.state.options.read_only
        {
            return Err(Errno::NOSYS.into());
        }
        let reading = self.state.lock().directories.begin_reading();
        let outcome = self.try_grant(call, id, get, reading);
        self.state.lock().directories.end_reading();
        if outcome? { Ok(Done::Sent) } else { Err(Errno::AGAIN.into()) }
    }

    fn try_grant(&self, call: &Call, id: LogId, get: DirectoryGet, reading: Reading) -> Result<bool, Errno> {
        let (node, dir) = (call.at.node, id_in(get.dir)?);
        let is_plain = |file| !Reservations(&self.snapshots).covers(file) && !call.uncommitted.contains(file);
        // Every path begins at the root, so its holder could delay all lookups.
        if dir == self.fs.root()
            || !self.state.lock().may_delegate_directory(node, dir, reading)
            || !self.has_room(dir, ROOM_BYTES)
            || Catalog(&self.snapshots).contains(dir)?
        {
            return Ok(false);
        }
        let Some(Listing { attr, inheritance, mut entries }) = self.fs.change_logs().list(dir)? else {
            return Ok(false);
        };
        let Some(log) = self.open_for(call, id, get.last_change)? else { return Ok(false) };
        let has_default_acl = inheritance.has_default_acl();
        let Some(class) = log.class_of(inheritance).filter(|_| is_plain(dir)) else { return Ok(false) };
        let keep = |entries: &mut [GrantedEntry], is_kept: &mut dyn FnMut(FileId) -> bool| {
            for entry in entries {
                entry.attr = entry.attr.filter(|_| id_in(entry.file).is_ok_and(&mut *is_kept));
            }
        };
        keep(&mut entries, &mut |file| is_plain(file));
        self.fs.change_logs().commit_premises()?;
        let core = &mut *self.state.lock();
        if !core.may_delegate_directory(node, dir, reading) || !may_take(core, call, id, entries.len() + 1) {
            return Ok(false);
        }
        core.directories.insert(node, dir, Delegated::Directory);
        keep(&mut entries, &mut |file| {
            core.may_delegate_file(node, file, reading)
                .then(|| core.directories.insert(node, file, Delegated::File))
                .is_some()
        });
        let grant =
            DirectoryGrant { attr: Some(attr), class, has_default_acl, entries, log: log.extents.clone() };
        core.sessions.reply(call.at, Reply { body: Some(Body::Directory(grant)), ..Reply::default() }, false);
        Ok(true)
    }

    pub(super) fn make_spares(&self, call: &Call, id: LogId, get: SparesGet) -> Result<Done, Fail> {
        let (node, count) = (call.at.node, get.count.min(SPARES_MAX));
        let log = self.open_log(node).filter(|log| log.id == id).ok_or(Errno::STALE)?;
        let spares = {
            let classes = &mut *log.classes.lock();
            let stocks = classes.iter().filter(|(_, stock)| stock.is_some()).count();
            let (inheritance, stock) = classes.get_mut(get.class as usize).ok_or(Errno::STALE)?;
            let stock = match stock {
                Some(stock) => stock,
                None if stocks >= STOCKS_MAX => return Err(Errno::AGAIN.into()),
                None => stock.insert(self.fs.change_logs().new_stock(node, get.class, inheritance)?),
            };
            stock.make(&self.fs, get.directories, count)?
        };
        self.fs.commit()?;
        let core = &mut *self.state.lock();
        if !may_take(core, call, id, spares.len()) {
            return Err(Errno::AGAIN.into());
        }
        for file in spares.iter().filter_map(|spare| id_in(spare.attr?.file).ok()) {
            core.directories.insert(node, file, Delegated::Unnamed);
        }
        core.sessions.reply(
            call.at,
            Reply { body: Some(Body::Spares(Spares { spares })), ..Reply::default() },
            false,
        );
        Ok(Done::Sent)
    }
}

fn may_take(core: &mut Core, call: &Call, id: LogId, count: usize) -> bool {
    core.sessions.of_call(call.at).is_some() && core.directories.room(call.at.node, id) >= count
}

impl OpenLog {
    fn class_of(&self, inheritance: Inheritance) -> Option<u32> {
        let mut classes = self.classes.lock();
        let at = classes.iter().position(|(known, _)| *known == inheritance).unwrap_or(classes.len());
        if at == classes.len() && at < CLASSES_MAX {
            classes.push((inheritance, None));
        }
        u32::try_from(at).ok().filter(|_| at < CLASSES_MAX)
    }
}
