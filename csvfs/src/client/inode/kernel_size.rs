//! What csvfs knows about the size that the kernel has for a file, and the order in which it may change. Pure.
//!
//! A SETATTR's reply sets that size whatever it was. So the size is not raised while the kernel has yet to apply one.

use std::time::Instant;

#[derive(Debug, Default)]
pub(crate) struct KernelSize {
    /// The kernel has at least this size. `None` before the first reply, which it always takes.
    confirmed: Option<u64>,
    last_shown: u64,
    shrinks: u64,
    raises: u32,
    /// The request of a SETATTR that the kernel has not applied yet.
    setattr: Option<u64>,
    truncated: Option<Instant>,
}

/// A raise in progress.
#[derive(Debug)]
#[must_use]
pub(crate) struct Raise {
    pub(super) size: u64,
    shrinks: u64,
}

impl KernelSize {
    /// A previous csvfs may have shown any size.
    pub(crate) fn inherit(&mut self) {
        self.confirmed = Some(0);
    }

    /// Call this before a reply with this size.
    pub(crate) fn shown(&mut self, size: u64) {
        self.confirmed.get_or_insert(size);
        self.may_shrink(size);
        self.last_shown = size;
    }

    /// The kernel may lower its size to this one.
    pub(crate) fn may_shrink(&mut self, size: u64) {
        self.confirmed = self.confirmed.map(|confirmed| confirmed.min(size));
        self.shrinks += u64::from(size < self.last_shown);
    }

    /// A local write ends here, so the kernel raises its size itself.
    pub(crate) fn written(&mut self, end: u64) {
        self.confirmed = self.confirmed.max(Some(end));
    }

    /// A local truncation is about to be answered.
    pub(crate) fn truncated(&mut self, size: u64, now: Instant) {
        (self.confirmed, self.truncated) = (Some(size), Some(now));
    }

    /// The size that was shown last, if that is smaller. Another node may have truncated the file since `size` was read.
    pub(crate) fn doubts(&self, size: u64) -> Option<u64> {
        Some(self.last_shown).filter(|last| *last < size && !self.has_at_least(size))
    }

    pub(crate) fn has_at_least(&self, size: u64) -> bool {
        self.confirmed.is_none_or(|confirmed| confirmed >= size)
    }

    /// `None` if the kernel has that much, or if a local truncation has overtaken the size that was requested at `asked`.
    pub(crate) fn begin_raise(&mut self, size: u64, asked: Instant) -> Option<Raise> {
        if self.has_at_least(size) || self.truncated > Some(asked) {
            return None;
        }
        self.raises += 1;
        Some(Raise { size, shrinks: self.shrinks })
    }

    pub(crate) fn end_raise(&mut self, Raise { size, shrinks }: Raise, has_succeeded: bool) {
        self.raises -= 1;
        if has_succeeded && shrinks == self.shrinks {
            self.confirmed = self.confirmed.max(Some(size));
        }
    }

    pub(crate) fn is_rising(&self) -> bool {
        self.raises > 0
    }

    pub(crate) fn setattr(&self) -> Option<u64> {
        self.setattr
    }

    /// The inode lock lets the kernel send a SETATTR only after it has applied the last.
    pub(crate) fn begin_setattr(&mut self, request: Option<u64>) {
        self.setattr = request;
    }

    pub(crate) fn end_setattr(&mut self, request: u64) {
        self.setattr.take_if(|pending| *pending == request);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::time::Duration;

    #[test]
    fn only_a_raise_or_a_local_write_confirms_a_larger_size() {
        let mut size = KernelSize::default();
        [100, 200].into_iter().for_each(|shown| size.shown(shown));
        assert!(size.has_at_least(100) && !size.has_at_least(101));
        let raise = size.begin_raise(200, Instant::now()).unwrap();
        size.shown(300);
        size.end_raise(raise, true);
        assert!(size.has_at_least(200) && !size.has_at_least(300));
        size.written(400);
        assert!(size.has_at_least(400));
    }

    #[test]
    fn a_size_is_in_doubt_once_a_smaller_one_was_shown() {
        let mut size = KernelSize::default();
        [100, 200].into_iter().for_each(|shown| size.shown(shown));
        assert_eq!(size.doubts(200), None);
        size.shown(150);
        assert_eq!([200, 150].map(|old| size.doubts(old)), [Some(150), None]);
    }

    #[test]
    fn a_truncation_voids_older_sizes() {
        let (mut size, asked) = (KernelSize::default(), Instant::now());
        [100, 200].into_iter().for_each(|shown| size.shown(shown));
        let raise = size.begin_raise(200, asked).unwrap();
        [150, 200].into_iter().for_each(|shown| size.shown(shown));
        size.end_raise(raise, true);
        assert!(!size.has_at_least(200), "by another node");
        size.truncated(0, asked + Duration::from_secs(1));
        assert!(size.begin_raise(200, asked).is_none());
        assert!(size.begin_raise(200, asked + Duration::from_secs(2)).is_some());
    }
}
