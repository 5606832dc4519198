//! This node's incarnation. Taking a new one promises that no I/O of the previous one can still reach a LUN (`csv_cluster::db::node`). It
//! is kept in `<run_dir>`, so it survives a restart of csvd but not a boot.

use super::unix_ms;
use anyhow::{Context, Result};
use std::fs;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

const FILE: &str = "incarnation";

#[derive(Debug)]
pub(crate) struct Incarnation {
    path: PathBuf,
    number: AtomicU64,
    is_last: AtomicBool,
}

impl Incarnation {
    /// The one of this boot, or a new one.
    pub(crate) fn load(run_dir: &Path) -> Result<Incarnation> {
        let path = run_dir.join(FILE);
        let kept = fs::read_to_string(&path).ok().and_then(|text| text.trim().parse().ok());
        let incarnation =
            Incarnation { path, number: AtomicU64::new(kept.unwrap_or(0)), is_last: AtomicBool::new(false) };
        if kept.is_none() {
            incarnation.renew(0)?;
        }
        Ok(incarnation)
    }

    /// Whether this node has taken part in its cluster since the boot.
    pub(crate) fn exists(run_dir: &Path) -> bool {
        run_dir.join(FILE).exists()
    }

    pub(crate) fn get(&self) -> u64 {
        self.number.load(Ordering::Acquire)
    }

    /// This csvd is stopping or leaving the cluster. If it rejoined after being declared down, it could be given a vote just
    /// before it exits, and the remaining nodes could lose quorum.
    pub(crate) fn make_last(&self) {
        self.is_last.store(true, Ordering::Release);
    }

    /// Everything of this incarnation has ended, so the next csvd starts a new one even without a reboot. It would otherwise find itself
    /// stopping in a database that has missed the goodbye.
    pub(crate) fn retire(&self) -> Result<()> {
        self.store(unix_ms().max(self.get() + 1))
    }

    fn store(&self, number: u64) -> Result<()> {
        csv_sys::replace::atomically(&self.path, number.to_string(), csv_sys::replace::PUBLIC)
            .with_context(|| format!("cannot write {}", self.path.display()))
    }

    /// Takes a number above `known`. Nothing of the previous incarnation may be left. `None` after [`Incarnation::make_last`].
    pub(crate) fn renew(&self, known: u64) -> Result<Option<u64>> {
        if self.is_last.load(Ordering::Acquire) {
            return Ok(None);
        }
        // The clock may have been set back; the database refuses a number that does not grow.
        let next = unix_ms().max(known + 1).max(self.get() + 1);
        self.store(next)?;
        self.number.store(next, Ordering::Release);
        Ok(Some(next))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn it_survives_csvd_but_not_the_boot_and_always_grows() {
        let dir = tempfile::tempdir().unwrap();
        let first = Incarnation::load(dir.path()).unwrap();
        let again = Incarnation::load(dir.path()).unwrap();
        assert_eq!(first.get(), again.get());
        let far = first.get() + 1_000_000;
        assert_eq!(again.renew(far).unwrap(), Some(far + 1));
        fs::remove_file(dir.path().join("incarnation")).unwrap();
        let rebooted = Incarnation::load(dir.path()).unwrap();
        assert!((first.get()..far).contains(&rebooted.get()), "a boot starts from the clock");
        // The database knows a later one, as after the clock was set back.
        assert_eq!(rebooted.renew(far + 1).unwrap(), Some(far + 2));
        assert_eq!(rebooted.renew(0).unwrap(), Some(far + 3));
        assert_eq!(Incarnation::load(dir.path()).unwrap().get(), far + 3);
    }

    #[test]
    fn a_stopping_node_takes_no_new_incarnation() {
        let dir = tempfile::tempdir().unwrap();
        let stopping = Incarnation::load(dir.path()).unwrap();
        let number = stopping.get();
        stopping.make_last();
        assert_eq!(stopping.renew(number).unwrap(), None);
        assert_eq!(stopping.get(), number);
        let next_csvd = Incarnation::load(dir.path()).unwrap();
        assert!(next_csvd.renew(number).unwrap() > Some(number));
    }
}
