//! Who has to be told that acknowledged data of a file may be lost: everybody who had it open then, once for
//! each open file, as Linux does for a local one. When nobody has been told yet, those who open it later are
//! told too. A guest's disk is told for as long as it is open (decision 043).

use rustix::io::Errno;
use std::collections::BTreeSet;

/// Of one file.
#[derive(Debug, Default)]
pub(crate) struct Losses {
    /// Open files that have not been told.
    untold: BTreeSet<u64>,
    /// Nobody has been told of the last loss.
    unseen: bool,
    /// Why the last loss happened, if an application can act on that.
    cause: Option<Errno>,
}

/// What there is to tell.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Tell {
    Nothing,
    /// A loss that nobody has heard of.
    New,
    /// One that others have been told of.
    Known,
}

impl Losses {
    /// Data was lost while the file was open as these.
    pub(crate) fn happened(&mut self, open: impl IntoIterator<Item = u64>) {
        self.untold.extend(open);
        (self.unseen, self.cause) = (true, None);
    }

    /// The last loss was caused by this error.
    pub(crate) fn explain(&mut self, errno: Errno) {
        self.cause = matches!(errno, Errno::NOSPC | Errno::DQUOT).then_some(errno);
    }

    /// The error that reports a loss.
    pub(crate) fn errno(&self) -> Errno {
        self.cause.unwrap_or(Errno::IO)
    }

    /// The file was opened.
    pub(crate) fn opened(&mut self, handle: u64) {
        if self.unseen {
            self.untold.insert(handle);
        }
    }

    /// This open file is closed for good.
    pub(crate) fn closed(&mut self, handle: u64) {
        self.untold.remove(&handle);
    }

    /// The open files that are still to be told.
    pub(crate) fn untold(&self) -> Vec<u64> {
        self.untold.iter().copied().collect()
    }

    /// As [`Losses::tell`], for an open file that is to be told again the next time.
    pub(crate) fn tell_again(&mut self, handle: u64) -> Tell {
        let tell = self.tell(handle);
        if tell != Tell::Nothing {
            self.untold.insert(handle);
        }
        tell
    }

    /// Is there something to tell to any open file?
    pub(crate) fn is_untold(&self) -> bool {
        !self.untold.is_empty()
    }

    /// Is there something to tell to this open file?
    pub(crate) fn concern(&self, handle: u64) -> bool {
        self.untold.contains(&handle) || handle == 0 && self.unseen
    }

    /// What there is to tell to this open file (0: it is not known which), which is told now.
    pub(crate) fn tell(&mut self, handle: u64) -> Tell {
        match (self.concern(handle), self.unseen) {
            (false, _) => Tell::Nothing,
            (true, new) => {
                self.untold.remove(&handle);
                self.unseen = false;
                if new { Tell::New } else { Tell::Known }
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_open_file_is_told_once() {
        let mut losses = Losses::default();
        losses.opened(1);
        assert_eq!(losses.tell(1), Tell::Nothing);
        losses.happened([1, 2, 3]);
        assert_eq!([losses.tell(1), losses.tell(1)], [Tell::New, Tell::Nothing]);
        losses.opened(4);
        assert_eq!(losses.tell(4), Tell::Nothing, "opened when it was known");
        assert_eq!([losses.tell(2), losses.tell(2)], [Tell::Known, Tell::Nothing]);
        losses.closed(3);
        assert_eq!(losses.tell(3), Tell::Nothing);
        losses.happened([1, 4]);
        assert_eq!([losses.tell(4), losses.tell(1), losses.tell(1)], [Tell::New, Tell::Known, Tell::Nothing]);
    }

    #[test]
    fn who_is_told_again_is_so_until_he_closes() {
        let mut losses = Losses::default();
        assert_eq!(losses.tell_again(1), Tell::Nothing);
        losses.happened([1]);
        assert_eq!([losses.tell_again(1), losses.tell_again(1)], [Tell::New, Tell::Known]);
        losses.opened(2);
        losses.closed(1);
        assert!(!losses.is_untold(), "the next guest has lost nothing");
    }

    #[test]
    fn who_opens_the_file_before_anybody_was_told_is_told() {
        let mut losses = Losses::default();
        losses.happened([]);
        losses.opened(7);
        losses.opened(8);
        assert_eq!([losses.tell(7), losses.tell(8)], [Tell::New, Tell::Known]);
        losses.happened([]);
        assert_eq!([losses.tell(0), losses.tell(0)], [Tell::New, Tell::Nothing]);
    }
}
