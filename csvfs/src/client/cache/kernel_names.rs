//! Which directories have names that the kernel keeps, and until when (decision 051).
//!
//! The kernel cannot be told to drop a name without its directory's lock, which a program may hold while it waits for another
//! node. So names are granted for a short time only, and are never taken back. Instead nobody gets through their directory until they
//! have run out: the kernel checks the permissions of a directory before it uses a name in it, and that question is held back.
//!
//! ```text
//!           another node changes it             its names have run out              CALM without a change
//! granting ──────────────────────────> stale ──────────────────────────> restless ──────────────────────────> granting
//!                                     (programs wait)                   (every name is asked for)
//! ```
//!
//! The time of a name begins when the thread that asked for it runs again, which on a busy machine is later than the answer. That
//! thread's next request proves that it has.

use csv_types::FileId;
use std::collections::{HashMap, HashSet};
use std::time::{Duration, Instant};

/// The kernel keeps a name, or attributes, for so long.
pub(crate) const KEEP: Duration = Duration::from_millis(100);
/// The kernel rounds [`KEEP`] up to its ticks, of 10 ms at most, and keeps a name through the last one.
pub(crate) const KEPT_MAX: Duration = Duration::from_millis(125);
/// A thread that was answered and is not heard again is presumed to have run after so long.
const UNHEARD_MAX: Duration = Duration::from_secs(1);
/// So long after an answer the kernel keeps nothing of it.
pub(super) const FORGOTTEN: Duration = UNHEARD_MAX.saturating_add(KEPT_MAX);
/// A directory that another node has changed is likely to be changed again, and each time would have programs wait.
const CALM: Duration = Duration::from_secs(10);
/// With so many directories, or threads, no more names are granted.
const RECORDS_MAX: usize = 16_384;

#[derive(Debug)]
struct Directory {
    /// The names of threads that were heard again have run out by then.
    kept_until: Instant,
    /// The kernel may have names that are wrong.
    is_stale: bool,
    restless_until: Instant,
}

/// See the module.
#[derive(Debug, Default)]
pub(super) struct KernelNames {
    dirs: HashMap<FileId, Directory>,
    /// In which directory each thread was granted a name, and when.
    unheard: HashMap<u32, (FileId, Instant)>,
    /// Directories into which a rename has taken a name, and until when the kernel may have that.
    moved_into: HashMap<FileId, Instant>,
    /// Until then every directory is stale.
    unknown_until: Option<Instant>,
    tidied_at: Option<Instant>,
}

impl KernelNames {
    /// A previous csvfs has granted names, and nobody knows which.
    pub(super) fn inherit(&mut self, now: Instant) {
        self.unknown_until = Some(now + KEPT_MAX);
    }

    /// May the kernel keep a name that `thread` has asked for? Then that is noted. Thread 0 is one that csvfs cannot see.
    pub(super) fn expose(&mut self, now: Instant, dir: FileId, thread: u32) -> bool {
        self.tidy(now);
        let is_full = self.dirs.len().max(self.unheard.len()) >= RECORDS_MAX;
        if thread == 0 || is_full || self.stale_for(now, dir).is_some() || self.is_restless(now, dir) {
            return false;
        }
        self.heard(now, thread);
        self.dir(now, dir).is_stale = false;
        self.unheard.insert(thread, (dir, now));
        true
    }

    /// A thread waits for the answer to a new request, so it has taken the one before.
    pub(super) fn heard(&mut self, now: Instant, thread: u32) {
        if let Some((dir, exposed_at)) = self.unheard.remove(&thread) {
            self.keep_until(now, dir, (now + KEPT_MAX).min(exposed_at + FORGOTTEN));
        }
    }

    /// The lease on a directory's names has ended, since another node changes them. Returns the directories that are stale for
    /// that: a name may have been wrong already when a rename took it elsewhere.
    pub(super) fn changed(&mut self, now: Instant, dir: FileId) -> Vec<FileId> {
        self.tidy(now);
        let mut stale = vec![dir];
        if self.kept_until(dir).is_some_and(|until| now < until) {
            stale.extend(self.moved_into.drain().filter(|(_, until)| now < *until).map(|(dir, _)| dir));
        }
        for dir in &stale {
            if self.dirs.len() < RECORDS_MAX || self.dirs.contains_key(dir) {
                let dir = self.dir(now, *dir);
                (dir.is_stale, dir.restless_until) = (true, now + CALM);
            }
        }
        stale
    }

    /// All leases have ended.
    pub(super) fn all_stale(&mut self) {
        self.dirs.values_mut().for_each(|dir| dir.is_stale = true);
    }

    /// A rename takes a name to another directory with the rest of its time. `is_leased`: this node is told of changes there.
    pub(super) fn moved(&mut self, now: Instant, from: FileId, to: FileId, is_leased: bool) {
        let Some(until) = self.kept_until(from).filter(|until| from != to && now < *until) else { return };
        let was_stale = [from, to].into_iter().any(|dir| self.stale_for(now, dir).is_some());
        self.keep_until(now, to, until);
        self.moved_into.entry(to).and_modify(|known| *known = until.max(*known)).or_insert(until);
        self.dir(now, to).is_stale = was_stale || !is_leased;
        if !is_leased {
            // Else each of many such renames would have programs wait.
            self.dir(now, from).restless_until = now + CALM;
        }
    }

    /// For how long, at most, the kernel may have wrong names in a directory.
    pub(super) fn stale_for(&self, now: Instant, dir: FileId) -> Option<Duration> {
        let own = self.dirs.get(&dir).filter(|known| known.is_stale).and_then(|_| self.kept_until(dir));
        own.max(self.unknown_until).filter(|until| now < *until).map(|until| until - now)
    }

    /// Has another node changed the directory lately?
    pub(super) fn is_restless(&self, now: Instant, dir: FileId) -> bool {
        self.dirs.get(&dir).is_some_and(|known| now < known.restless_until)
    }

    fn kept_until(&self, dir: FileId) -> Option<Instant> {
        let unheard = self.unheard.values().filter(|(of, _)| *of == dir).map(|(_, at)| *at + FORGOTTEN);
        unheard.chain(self.dirs.get(&dir).map(|known| known.kept_until)).max()
    }

    fn keep_until(&mut self, now: Instant, dir: FileId, until: Instant) {
        let dir = self.dir(now, dir);
        dir.kept_until = dir.kept_until.max(until);
    }

    fn dir(&mut self, now: Instant, dir: FileId) -> &mut Directory {
        self.dirs.entry(dir).or_insert(Directory { kept_until: now, is_stale: false, restless_until: now })
    }

    fn tidy(&mut self, now: Instant) {
        if self.tidied_at.is_some_and(|at| now < at + FORGOTTEN) {
            return;
        }
        self.tidied_at = Some(now);
        self.unheard.retain(|_, (_, at)| now < *at + FORGOTTEN);
        self.moved_into.retain(|_, until| now < *until);
        let awaited: HashSet<FileId> = self.unheard.values().map(|(dir, _)| *dir).collect();
        self.dirs.retain(|id, dir| now < dir.kept_until.max(dir.restless_until) || awaited.contains(id));
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    fn dir(ino: u64) -> FileId {
        FileId { ino, generation: 1 }
    }

    #[test]
    fn a_change_has_programs_wait_once_and_only_there() {
        let (mut names, now) = (KernelNames::default(), Instant::now());
        assert!(names.expose(now, dir(1), 7) && names.expose(now, dir(2), 7));
        names.changed(now, dir(1));
        assert_eq!((names.stale_for(now, dir(1)), names.stale_for(now, dir(2))), (Some(KEPT_MAX), None));
        let later = now + KEPT_MAX;
        assert!(!names.expose(later, dir(1), 7));
        names.changed(later, dir(1));
        assert_eq!(names.stale_for(later, dir(1)), None);
        assert!(names.expose(later + CALM, dir(1), 7));
        assert_eq!(names.stale_for(later + CALM, dir(1)), None);
    }

    #[test]
    fn records_are_bounded_and_come_free() {
        let (mut names, now) = (KernelNames::default(), Instant::now());
        let exposed = (0..2 * RECORDS_MAX as u64).filter(|ino| names.expose(now, dir(*ino), 7)).count();
        assert_eq!(exposed, RECORDS_MAX);
        assert!(names.expose(now + FORGOTTEN, dir(0), 7));
    }

    /// A name as the kernel has it.
    #[derive(Debug)]
    struct Dentry {
        dir: FileId,
        /// News of a change there may come after the name has left.
        exposed_in: FileId,
        until: Instant,
        is_wrong: bool,
    }

    proptest! {
        #[test]
        fn no_wrong_name_can_be_reached(
            steps in prop::collection::vec((0..7, 0..3_u64, 0..3_u64, 1..4_u32, 0..1000_u64), 0..200),
        ) {
            let (mut names, mut now) = (KernelNames::default(), Instant::now());
            let (mut kernel, mut runs_at) = (Vec::<Dentry>::new(), [now; 4]);
            for (what, one, other, thread, ms) in steps {
                let (one, other, time) = (dir(one), dir(other), Duration::from_millis(ms));
                let runs = runs_at[thread as usize] <= now;
                match what {
                    0 if runs && names.expose(now, one, thread) => {
                        runs_at[thread as usize] = now + time;
                        kernel.push(Dentry { dir: one, exposed_in: one, until: now + time + KEPT_MAX, is_wrong: false });
                    }
                    1 if runs => names.heard(now, thread),
                    2 => {
                        names.changed(now, one);
                        kernel.iter_mut().for_each(|name| name.is_wrong |= name.dir == one || name.exposed_in == one);
                    }
                    3 if one != other => {
                        let is_leased = ms % 2 == 0;
                        names.moved(now, one, other, is_leased);
                        if let Some(name) = kernel.iter_mut().find(|name| name.dir == one) {
                            (name.dir, name.is_wrong) = (other, name.is_wrong || !is_leased);
                        }
                    }
                    4 => {
                        names.all_stale();
                        kernel.iter_mut().for_each(|name| name.is_wrong = true);
                    }
                    5 if thread == 1 => now += CALM,
                    _ => now += time / 2,
                }
                kernel.retain(|name| now < name.until);
                for name in kernel.iter().filter(|name| name.is_wrong) {
                    prop_assert!(names.stale_for(now, name.dir).is_some(), "{name:?}");
                }
            }
        }
    }
}
