//! Who has written under which exclusive lock.
//!
//! A grant alone proves nothing: one that reaches a node after it was fenced is void, and the node's writes then fail.

use super::history::Moment;
use std::collections::BTreeMap;

/// For each lock, the last write that has succeeded under it. The moment at which a lock was granted stands for the grant.
#[derive(Debug, Default)]
pub struct Locks(BTreeMap<u32, Write>);

#[derive(Debug)]
struct Write {
    who: String,
    grant: Moment,
    sent: Moment,
}

impl Locks {
    /// A worker changed what the lock guards, by a write that it sent at `sent`.
    ///
    /// # Errors
    /// Another worker has written under a grant that overlaps this one.
    pub fn wrote(&mut self, lock: u32, who: &str, grant: Moment, sent: Moment) -> Result<(), String> {
        match self.0.insert(lock, Write { who: who.to_owned(), grant, sent }) {
            Some(other) if other.grant != grant && other.grant < sent && grant < other.sent => Err(format!(
                "two hold lock {lock}: {who} wrote at {sent} under a grant of {grant}, and {} at {} under one of {}",
                other.who, other.sent, other.grant
            )),
            _ => Ok(()),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_write_after_the_next_grant_is_a_fault() {
        let mut locks = Locks::default();
        locks.wrote(1, "a", 10, 11).unwrap();
        locks.wrote(1, "b", 20, 22).unwrap();
        locks.wrote(1, "a", 10, 19).unwrap();
        locks.wrote(1, "b", 20, 23).unwrap();
        locks.wrote(1, "a", 10, 21).unwrap_err();
        locks.wrote(1, "b", 20, 24).unwrap_err();
        locks.wrote(2, "a", 10, 21).unwrap();
    }
}
