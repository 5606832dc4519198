//! Removes this node's keys from the LUNs when it stops.

use super::Volumes;
use crate::san::multipath;
use anyhow::Result;
use csv_types::VolumeId;

/// What happens to a reservation that this node's key holds.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Reservation {
    /// The key stays until the owner preempts it (decision 011). Otherwise the reservation would end, and fenced nodes could write.
    Stays,
    /// There is no cluster any more.
    Ends,
}

impl Volumes {
    /// Returns the volumes and generations whose keys were removed. A key stays where the file system is still mounted, so that its writes
    /// succeed, and on the volumes `to_fence`, so that another node aborts this one's writes (decision 018).
    pub(crate) fn return_keys(&self, to_fence: &[String], reservation: Reservation) -> Vec<(String, u32)> {
        let mut back = Vec::new();
        for (name, generation, key) in
            self.node.memberships().into_iter().filter(|(name, ..)| !to_fence.contains(name))
        {
            let id = self.node.db.read().volumes.get(&name).map(|volume| volume.id);
            let id = id.unwrap_or(VolumeId(uuid::Uuid::nil()));
            let found = self.scanner.find(&self.node.config, &[(name.clone(), id)]);
            let Some(device) = found.get(&name) else { continue };
            match unregister(device, key, reservation) {
                Ok(true) => back.push((name, generation)),
                Ok(false) => {
                    let text =
                        "this node's key holds the LUN's reservation; the volume's owner will remove it";
                    self.node.event(&name, "reservation", text.to_owned());
                }
                Err(error) => {
                    tracing::warn!(volume = name, "cannot remove the key, which stays on the LUN: {error:#}")
                }
            }
        }
        back
    }
}

/// False when the key stays for its reservation.
fn unregister(device: &std::path::Path, key: u64, reservation: Reservation) -> Result<bool> {
    if let Some(user) = csv_lun::is_mounted(device)? {
        anyhow::bail!("{} is still in use: {user}", device.display());
    }
    multipath::forget_key(device);
    let lun = csv_lun::reservation::Reservations::open(device)?;
    if reservation == Reservation::Stays
        && lun.read_reservation()?.is_some_and(|holder| holder.is_held_by(key))
    {
        return Ok(false);
    }
    lun.unregister(key)?;
    Ok(true)
}
