//! Lets concurrent calls share one commit of the journal.

use parking_lot::Mutex;

/// Those who wait for the next commit of the journal. The calls of all sessions bound their number.
pub(super) struct GroupCommit<T> {
    waiting: Mutex<Vec<T>>,
    committing: Mutex<()>,
}

impl<T> Default for GroupCommit<T> {
    fn default() -> GroupCommit<T> {
        GroupCommit { waiting: Mutex::default(), committing: Mutex::default() }
    }
}

impl<T> GroupCommit<T> {
    /// Has `commit` run with a group that includes `waiter`: in this thread, or later in the one that commits now.
    pub(super) fn join(&self, waiter: T, commit: impl Fn(Vec<T>)) {
        self.waiting.lock().push(waiter);
        while let Some(turn) = self.committing.try_lock() {
            let group = std::mem::take(&mut *self.waiting.lock());
            if !group.is_empty() {
                commit(group);
            }
            // Who has come during this turn has not got one, so the queue is looked at after its end.
            drop(turn);
            if self.waiting.lock().is_empty() {
                return;
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn who_comes_during_a_commit_gets_the_next_one() {
        let (commits, groups) = (GroupCommit::default(), Mutex::new(Vec::new()));
        commits.join(1, |group| {
            if group == [1] {
                [2, 3].into_iter().for_each(|late| commits.join(late, |_| panic!("two commit at once")));
            }
            groups.lock().push(group);
        });
        assert_eq!(*groups.lock(), [vec![1], vec![2, 3]]);
    }

    #[test]
    fn nobody_is_left_waiting() {
        const THREADS: usize = 4;
        let (commits, answered) = (GroupCommit::default(), Mutex::new(0));
        for round in 1..=500 {
            std::thread::scope(|threads| {
                for _ in 0..THREADS {
                    threads.spawn(|| commits.join((), |group| *answered.lock() += group.len()));
                }
            });
            assert_eq!(*answered.lock(), round * THREADS);
        }
    }
}
