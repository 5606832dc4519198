//! What one node does to the LUN during a fence test.
//!
//! No step but the first acts on a LUN unless all of its keys belong to this run. A late or misdirected step therefore cannot
//! touch a volume. A write that already hangs could, so the tester reports it and the LUN is not formatted.

use anyhow::{Result, bail, ensure};
use csv_lun::reservation::Reservations;
use csv_lun::{AlignedBuf, Lun, LunError, LunOptions, array, is_mounted};
use csv_requests::fence_test::{Action, KEY_PREFIX, Reply, Step, Write};
use csv_types::LunOffset;
use csv_types::config::LocalConfig;
use std::path::{Path, PathBuf};

/// The only block that the test writes.
const BLOCK_AT: LunOffset = LunOffset(512 << 10);
pub(super) const BLOCK_BYTES: usize = 4096;

/// Performs the step on this node. Blocks for as long as the storage does.
///
/// # Errors
/// The LUN is in use or not visible, or a command fails.
pub fn perform(step: &Step, config: &LocalConfig) -> Result<Reply> {
    let (device, own) = (step.device.as_path(), step.run.key(step.side));
    let other = step.run.key(step.side.other());
    match &step.action {
        Action::Find => return find(step, config).map(Reply::Device),
        Action::Begin => begin(device, own)?,
        Action::Register => drop(open(step)?.ensure_registered(own)?),
        Action::Fence => {
            let fenced = open(step)?.fence(own, &[other]);
            return Ok(fenced.map_or_else(|error| Reply::NotFenced(error.to_string()), |_| Reply::Done));
        }
        Action::Write(fill) => {
            let attempt = |path: PathBuf| {
                // The run may have ended while the previous path hung.
                open(step)?;
                Ok(match write_block(&path, own, &[*fill; BLOCK_BYTES]) {
                    Ok(()) => (path, Write::Accepted),
                    Err(error) if Lun::is_conflict(&error) => (path, Write::Rejected),
                    Err(error) => (path, Write::Failed(error.to_string())),
                })
            };
            return array::paths(device).into_iter().map(attempt).collect::<Result<_>>().map(Reply::Writes);
        }
        Action::Read => {
            open(step)?;
            let mut block = AlignedBuf::new(BLOCK_BYTES);
            Lun::open(device, LunOptions::default())?.read_at(&mut block, BLOCK_BYTES, BLOCK_AT)?;
            return Ok(Reply::Block(block[..BLOCK_BYTES].to_vec()));
        }
        Action::End(block) => {
            let lun = open(step)?;
            lun.ensure_registered(own)?;
            // Unlike the clear, this aborts what the peer still has in flight.
            _ = lun.fence(own, &[other]);
            let restored =
                block.as_slice().try_into().map_or(Ok(()), |block| write_block(device, own, block));
            lun.clear(own)?;
            restored?;
        }
    }
    Ok(Reply::Done)
}

fn open(step: &Step) -> Result<Reservations> {
    let lun = open_unused(&step.device)?;
    ensure!(step.run.owns(&lun.read_keys()?.keys), "another host or test has changed the keys of the LUN");
    Ok(lun)
}

fn find(step: &Step, config: &LocalConfig) -> Result<PathBuf> {
    let has_keys = |device: &&PathBuf| {
        Reservations::open(device)
            .and_then(|lun| lun.read_keys())
            .is_ok_and(|found| step.run.owns(&found.keys))
    };
    if let Some(device) = config.luns.values().find(has_keys) {
        return Ok(device.clone());
    }
    let scanned = if config.scan_luns { crate::facts::luns() } else { Vec::new() };
    let found =
        scanned.iter().find(|lun| lun.registrations.as_ref().is_some_and(|found| step.run.owns(&found.keys)));
    found.and_then(crate::facts::Lun::device).ok_or_else(|| anyhow::anyhow!("it does not see the LUN"))
}

fn open_unused(device: &Path) -> Result<Reservations> {
    if let Some(user) = is_mounted(device)? {
        bail!("{} is in use: {user}", device.display());
    }
    Ok(Reservations::open(device)?)
}

fn begin(device: &Path, own: u64) -> Result<()> {
    let lun = open_unused(device)?;
    let keys = lun.read_keys()?.keys;
    if let Some(key) = keys.iter().find(|key| *key >> 32 != KEY_PREFIX) {
        bail!("the LUN is in use: the key {key:#x} is registered on it");
    }
    if !keys.is_empty() {
        lun.register_ignore(own)?;
        lun.clear(own)?;
    }
    lun.ensure_registered(own)?;
    lun.ensure_reserved(own).inspect_err(|_| drop(lun.unregister(own)))?;
    Ok(())
}

fn write_block(path: &Path, key: u64, bytes: &[u8; BLOCK_BYTES]) -> Result<(), LunError> {
    let lun = Lun::open(path, LunOptions::default())?;
    lun.set_reservation_key(Some(key));
    let mut block = AlignedBuf::new(BLOCK_BYTES);
    block[..BLOCK_BYTES].copy_from_slice(bytes);
    lun.write_at(&block, BLOCK_BYTES, BLOCK_AT)
}

#[cfg(test)]
mod tests {
    use super::*;
    use csv_requests::fence_test::{RunId, Side};

    #[test]
    fn only_a_lun_with_the_keys_of_this_run_is_touched() {
        let dir = tempfile::tempdir_in("/var/tmp").unwrap();
        let device = dir.path().join("lun");
        std::fs::write(&device, vec![9; 1 << 20]).unwrap();
        let step = |run, action| {
            perform(
                &Step { run: RunId(run), side: Side::Tester, device: device.clone(), action },
                &LocalConfig::default(),
            )
        };
        assert!(step(2, Action::Write(1)).is_err(), "no test has begun");
        step(2, Action::Begin).unwrap();
        // The first run was interrupted.
        step(4, Action::Begin).unwrap();
        assert!(step(2, Action::Write(1)).is_err() && step(2, Action::Register).is_err());
        assert_eq!(
            step(4, Action::Write(1)).unwrap(),
            Reply::Writes(vec![(device.clone(), Write::Accepted)])
        );
        step(4, Action::End(vec![9; BLOCK_BYTES])).unwrap();
        assert!(std::fs::read(&device).unwrap() == vec![9; 1 << 20]);
        let lun = Reservations::open(&device).unwrap();
        assert!(lun.read_keys().unwrap().keys.is_empty());
        lun.register_ignore(7).unwrap();
        assert!(step(6, Action::Begin).unwrap_err().to_string().contains("0x7"));
    }
}
