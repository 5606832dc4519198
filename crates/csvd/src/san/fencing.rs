//! This node's use of the reservations of a volume's LUN. On a LUN without them, a fence is a wait for the victim's lease.

use anyhow::{Context, Result};
use csv_cluster::agent::Outcome;
use csv_lun::reservation::{ErrorKind, Reservations};
use std::path::Path;

pub(crate) trait Fencing: Send {
    fn has_reservations(&self) -> bool;
    /// Switches to the paths that the LUN has now, after the previous ones have failed.
    fn reopen(&mut self, device: &Path);
    /// Reserves the LUN again if the reservation has ended with its holder's key, and keeps it persistent. Returns the holder's key.
    fn keep_reserved(&self, key: u64) -> Result<Option<u64>>;
    /// Registers this node's key in place of its `older` ones, and reserves the LUN. Returns a note for the administrator.
    fn register(&mut self, key: u64, older: &dyn Fn(u64) -> bool) -> Result<Option<String>>;
    fn unregister(&self, key: u64) -> Result<()>;
    /// `None` if that cannot be determined.
    fn has_key(&self, key: u64) -> Option<bool>;
    fn read_keys(&self) -> Result<Outcome>;
    /// Removes these keys, and reports whether their nodes' writes have ended.
    fn preempt(&self, own: u64, victims: &[u64]) -> Result<Outcome>;
}

enum LunFencing {
    Reservations(Reservations),
    Leases,
}

/// Finds out what the LUN supports, on its present paths.
pub(crate) fn open(device: &Path) -> Result<Box<dyn Fencing>> {
    match Reservations::open(device) {
        Ok(reservations) => Ok(Box::new(LunFencing::Reservations(reservations))),
        Err(error) if error.is_unsupported() => {
            tracing::warn!(device = %device.display(), %error, "no reservations");
            Ok(Box::new(LunFencing::Leases))
        }
        // It may have reservations, and continuing would mean writing without a key.
        Err(error) => Err(error).context("cannot read the LUN's reservations"),
    }
}

impl Fencing for LunFencing {
    fn has_reservations(&self) -> bool {
        matches!(self, Self::Reservations(_))
    }

    fn reopen(&mut self, device: &Path) {
        let Self::Reservations(reservations) = self else { return };
        match Reservations::open(device) {
            Ok(anew) => *reservations = anew,
            Err(error) => tracing::debug!(device = %device.display(), %error, "the former paths are kept"),
        }
    }

    fn keep_reserved(&self, key: u64) -> Result<Option<u64>> {
        let Self::Reservations(reservations) = self else { return Ok(None) };
        let holder = reservations.ensure_reserved(key).context("the LUN cannot be reserved")?;
        let device = reservations.path().display();
        match reservations.restore_persistence(key) {
            Ok(true) => {
                tracing::warn!(%device, "persistence of reservations (APTPL) was off and has been re-enabled")
            }
            Ok(false) => {}
            Err(error) => tracing::warn!(%device, %error, "cannot check whether reservations are persistent"),
        }
        Ok(Some(holder.key))
    }

    fn register(&mut self, key: u64, older: &dyn Fn(u64) -> bool) -> Result<Option<String>> {
        let Self::Reservations(reservations) = self else { return Ok(None) };
        unregister_older(reservations, older)?;
        let registered = match reservations.ensure_registered(key) {
            Err(error) if error.is_unsupported() => {
                *self = Self::Leases;
                return Ok(Some(format!(
                    "the LUN does not support reservations; nodes are fenced by timeout: {error}"
                )));
            }
            other => other.context("the node's key cannot be registered on the LUN")?,
        };
        reservations.ensure_reserved(key).context("the LUN cannot be reserved")?;
        let note = "the storage does not keep reservations across a power loss (no APTPL)";
        Ok((!registered.aptpl).then(|| note.to_owned()))
    }

    fn unregister(&self, key: u64) -> Result<()> {
        match self {
            Self::Reservations(reservations) if self.has_key(key) != Some(false) => {
                reservations.unregister(key).context("the node's key stays on the LUN")
            }
            Self::Reservations(_) | Self::Leases => Ok(()),
        }
    }

    fn has_key(&self, key: u64) -> Option<bool> {
        match self {
            Self::Reservations(reservations) => reservations.verify(key).ok(),
            Self::Leases => None,
        }
    }

    fn read_keys(&self) -> Result<Outcome> {
        let Self::Reservations(reservations) = self else { return Ok(Outcome::NoReservations) };
        match reservations.read_keys() {
            Ok(keys) => Ok(Outcome::Keys(keys.keys)),
            Err(error) if error.is_unsupported() => Ok(Outcome::Keys(Vec::new())),
            Err(error) => Err(error).context("the keys on the LUN cannot be read"),
        }
    }

    fn preempt(&self, own: u64, victims: &[u64]) -> Result<Outcome> {
        let Self::Reservations(reservations) = self else { return Ok(Outcome::NoReservations) };
        let report = match reservations.fence_during_io(own, victims) {
            Err(error) if error.kind() == ErrorKind::Fatal => return Ok(Outcome::Out(error.to_string())),
            other => other.context("fencing")?,
        };
        Ok(Outcome::Preempted { landed: !report.writes_may_land })
    }
}

/// Linux's target keeps one flag per node and LUN, and clears it when any registration of that node is removed, even an old session's. Only
/// a new registration sets it again; replacing the key does not. A key that holds the reservation stays, or that would end with it.
fn unregister_older(reservations: &Reservations, older: impl Fn(u64) -> bool) -> Result<()> {
    let keys = match reservations.read_keys() {
        Ok(keys) => keys.keys,
        Err(error) if error.is_unsupported() => return Ok(()),
        Err(error) => return Err(error).context("the keys on the LUN cannot be read"),
    };
    let mut mine: Vec<u64> = keys.into_iter().filter(|key| older(*key)).collect();
    mine.dedup();
    if mine.is_empty() {
        return Ok(());
    }
    let held = reservations.read_reservation().context("the LUN's reservation cannot be read")?;
    for key in mine.into_iter().filter(|key| held.is_none_or(|held| !held.is_held_by(*key))) {
        match reservations.unregister(key) {
            // That of another session.
            Err(error) if error.is_conflict() => {}
            // One hung path must not keep the others from being registered. The new key replaces the old one anyway.
            Err(error) if error.kind() == ErrorKind::Unknown => {
                tracing::warn!(%error, "an older key of this node may remain on a path");
            }
            other => other.context("an older key of this node stays on the LUN")?,
        }
    }
    Ok(())
}
