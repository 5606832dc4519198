//! This node's part in the reservations of a volume's LUN. A LUN without reservations has none of it: fencing then means
//! to wait until the lease of whoever is to be fenced is over.

use anyhow::{Context, Result};
use csv_cluster::agent::Outcome;
use csv_lun::reservation::{ErrorKind, Reservations};
use std::path::Path;

/// See the module.
#[derive(Debug)]
pub(crate) enum Fencing {
    /// With this handle.
    Reservations(Reservations),
    /// The LUN cannot.
    Leases,
}

impl Fencing {
    /// Looks what the LUN can do, by the paths that it has now.
    pub(crate) fn open(device: &Path) -> Result<Fencing> {
        match Reservations::open(device) {
            Ok(reservations) => Ok(Fencing::Reservations(reservations)),
            Err(error) if error.is_unsupported() => {
                tracing::warn!(device = %device.display(), %error, "no reservations");
                Ok(Fencing::Leases)
            }
            // It may have them: to go on without would be to write without a key.
            Err(error) => Err(error).context("cannot read the LUN's reservations"),
        }
    }

    /// Goes on by the paths that the LUN has now, where the former ones have failed.
    pub(crate) fn open_anew(&mut self, device: &Path) {
        let Fencing::Reservations(reservations) = self else { return };
        match Reservations::open(device) {
            Ok(anew) => *reservations = anew,
            Err(error) => tracing::debug!(device = %device.display(), %error, "the former paths are kept"),
        }
    }

    /// Reserves the LUN again if the reservation has ended with its holder's key, and keeps it persistent: a node of
    /// an earlier release turns that off when it unregisters. Returns the holder's key.
    pub(crate) fn keep_reserved(&self, key: u64) -> Result<Option<u64>> {
        let Fencing::Reservations(reservations) = self else { return Ok(None) };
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

    /// Registers this node's key, and sees to it that nodes without one cannot write. `older`: is it an earlier one of this
    /// node?
    pub(crate) fn register(&mut self, key: u64, older: impl Fn(u64) -> bool) -> Result<Option<String>> {
        let Fencing::Reservations(reservations) = self else { return Ok(None) };
        unregister_older(reservations, older)?;
        let registered = match reservations.ensure_registered(key) {
            Err(error) if error.is_unsupported() => {
                *self = Fencing::Leases;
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

    /// Takes this node's key back, if it is there.
    pub(crate) fn unregister(&self, key: u64) -> Result<()> {
        match self {
            Fencing::Reservations(reservations) if self.has_key(key) != Some(false) => {
                reservations.unregister(key).context("the node's key stays on the LUN")
            }
            Fencing::Reservations(_) | Fencing::Leases => Ok(()),
        }
    }

    /// Is this key registered? `None` when that cannot be seen.
    pub(crate) fn has_key(&self, key: u64) -> Option<bool> {
        match self {
            Fencing::Reservations(reservations) => reservations.verify(key).ok(),
            Fencing::Leases => None,
        }
    }

    /// Is it registered?
    pub(crate) fn look_for(&self, key: u64) -> Outcome {
        match self {
            Fencing::Reservations(_) => Outcome::Key(self.has_key(key) == Some(true)),
            Fencing::Leases => Outcome::NoReservations,
        }
    }

    /// All keys; none where they cannot be read.
    pub(crate) fn read_keys(&self) -> Result<Outcome> {
        let Fencing::Reservations(reservations) = self else { return Ok(Outcome::NoReservations) };
        match reservations.read_keys() {
            Ok(keys) => Ok(Outcome::Keys(keys.keys)),
            Err(error) if error.is_unsupported() => Ok(Outcome::Keys(Vec::new())),
            Err(error) => Err(error).context("the keys on the LUN cannot be read"),
        }
    }

    /// Takes these keys off the LUN, and says whether all is over that their nodes had under way.
    pub(crate) fn preempt(&self, own: u64, victims: &[u64]) -> Result<Outcome> {
        let Fencing::Reservations(reservations) = self else { return Ok(Outcome::NoReservations) };
        let report = match reservations.fence_during_io(own, victims) {
            Err(error) if error.kind() == ErrorKind::Fatal => return Ok(Outcome::Out(error.to_string())),
            other => other.context("fencing")?,
        };
        Ok(Outcome::Preempted { landed: !report.writes_may_land })
    }
}

/// Linux's own target notes once per node and LUN that somebody is registered, and forgets it when any registration of that
/// node is taken away, be it that of a session from before a restart. Then a new key in place of the present one changes
/// nothing; a registration that is made anew does. Not where the key holds the reservation, which would go with it.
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
