//! The size and time of a file that this node has most recently told the coordinator.
//!
//! Until they are told, the node shows its own values instead of the coordinator's. A reply that was requested before that
//! moment may arrive after it and still carry the older values, which would make a completed write seem undone.

use csv_proto::{Attr, Time};

/// The metadata cache's change number at the time of a request.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Asked(pub(crate) u64);

/// See the module. Each value comes with the moment from which the coordinator's replies include it.
#[derive(Debug, Default, Clone, Copy)]
pub(crate) struct Told {
    size: Option<(Asked, u64)>,
    time: Option<(Asked, Time)>,
}

impl Told {
    /// Replies to requests from `now` on include these values.
    pub(crate) fn note(&mut self, now: Asked, size: Option<u64>, time: Option<Time>) {
        self.size = size.map(|size| (now, size)).or(self.size);
        self.time = time.map(|time| (now, time)).or(self.time);
    }

    /// Adds to a reply what was told after its request.
    pub(crate) fn complete(&self, asked: Asked, attr: &mut Attr) {
        if let Some((_, size)) = self.size.filter(|(told, _)| asked < *told) {
            attr.size = size;
        }
        if let Some((_, time)) = self.time.filter(|(told, _)| asked < *told) {
            attr.mtime = later(attr.mtime, Some(time));
            attr.ctime = later(attr.ctime, Some(time));
        }
    }
}

pub(crate) fn later(a: Option<Time>, b: Option<Time>) -> Option<Time> {
    let key = |time: &Option<Time>| time.map(|time| (time.s, time.ns));
    if key(&a) < key(&b) { b } else { a }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::client::cache::meta::MetaCache;
    use csv_types::FileId;

    fn moments<const N: usize>() -> [Asked; N] {
        let cache = MetaCache::default();
        std::array::from_fn(|_| {
            cache.changed(FileId { ino: 12, generation: 1 });
            cache.ask()
        })
    }

    fn shown(told: &Told, asked: Asked) -> (u64, i64) {
        let mut attr = Attr { size: 50, mtime: Some(Time { s: 5, ns: 0 }), ..Attr::default() };
        told.complete(asked, &mut attr);
        (attr.size, attr.mtime.unwrap().s)
    }

    #[test]
    fn a_reply_that_a_commit_has_overtaken_shows_the_write() {
        let ([before, commit], mut told) = (moments(), Told::default());
        told.note(commit, Some(100), Some(Time { s: 9, ns: 0 }));
        assert_eq!(shown(&told, before), (100, 9));
    }

    #[test]
    fn a_later_reply_may_shorten_the_file_and_set_its_time_back() {
        let ([commit, after], mut told) = (moments(), Told::default());
        told.note(commit, Some(100), Some(Time { s: 9, ns: 0 }));
        assert_eq!((shown(&told, commit), shown(&told, after)), ((50, 5), (50, 5)));
    }

    #[test]
    fn size_and_time_are_told_separately() {
        let ([first, second, third], mut told) = (moments(), Told::default());
        told.note(second, None, Some(Time { s: 9, ns: 0 }));
        told.note(third, Some(100), None);
        assert_eq!((shown(&told, first), shown(&told, second)), ((100, 9), (100, 5)));
    }
}
