//! Calls that are sent again, because the coordinator changed before it had answered them (safety rule 9). Each such call
//! was done, or it was not, and others may have changed the same thing since. What tells:
//!
//! * Removing and renaming name the file that is meant; a new file of that name is left alone.
//! * What a call has made carries the call's mark in its access time, which nothing else uses: the volume is mounted
//!   without access times. So of two nodes that make the same lock file only one is told that it has.
//! * Cutting a file or clearing a part of it is done again unless somebody has written since.
//! * Where an append begins is noted with the file, by the call's mark (`hidden::appends`): it goes to the same place. One that is not
//!   among the last ones is done again when the file still ends where the program saw its end. Times tell nothing here: they are
//!   those of the nodes that wrote last.
//! * Everything else gives the same when it is done twice.
//!
//! Where nothing tells, the caller gets EIO.

use crate::calls::{Call, Fail};
use crate::coordinator::Coordinator;
use crate::hidden::id_in;
use csv_proto::{Attr, SetAttr, Time};
use csv_types::FileId;
use rustix::io::Errno;

const S_IFMT: u32 = 0o170_000;
/// Clocks of two nodes may differ by this much.
const CLOCKS_DIFFER_MS: u64 = 2000;
/// A call's mark is less than this.
pub(crate) const NS_PER_MS: u32 = 1_000_000;

impl Call {
    /// Is this another file than the one that the call meant when it was sent first? Without `expect`, from an older node,
    /// that is one which was born since.
    pub(crate) fn means_another(&self, found: &Attr, expect: Option<csv_proto::FileId>) -> bool {
        self.resent
            && match expect {
                Some(expect) => found.file != Some(expect),
                None => unix_ms(found.btime) > self.first_sent_ms + CLOCKS_DIFFER_MS,
            }
    }

    /// Did this call make the file?
    pub(crate) fn has_made(&self, found: &Attr) -> bool {
        self.resent && found.atime.is_some_and(|atime| atime.ns % NS_PER_MS == self.mark_ns)
    }

    /// The access time of what this call makes out of a spare, whose birth is some time ago.
    pub(crate) fn mark_now(&self) -> Time {
        // The kernel's own times are never earlier than this clock.
        let now = rustix::time::clock_gettime(rustix::time::ClockId::RealtimeCoarse);
        marked(Time { s: now.tv_sec, ns: u32::try_from(now.tv_nsec).unwrap_or(0) }, self.mark_ns)
    }

    /// Before an operation that gives something else when it is done twice. `not_done`: something tells that it was not.
    ///
    /// # Errors
    /// EIO: it was sent before, and may have been done.
    pub(crate) fn refuse_again(&self, not_done: bool) -> Result<(), Fail> {
        if !self.resent || not_done {
            return Ok(());
        }
        Err(Fail::new(
            Errno::IO,
            "the coordinator changed during this operation; whether it was done is not known",
        ))
    }

    /// As `has_made`, for a name that was to be new. What has no mark was made by a coordinator of an older release, or one that
    /// died in between: then type, owner and time of birth have to do.
    pub(crate) fn may_have_made(&self, found: &Attr, kind: u32) -> bool {
        let unmarked = found.atime == found.btime
            && found.mode & S_IFMT == kind
            && found.uid == self.cred.uid
            && unix_ms(found.btime) + CLOCKS_DIFFER_MS >= self.first_sent_ms;
        self.has_made(found) || self.resent && unmarked
    }
}

impl Coordinator {
    /// Puts the call's mark on what it has just made.
    pub(crate) fn mark(&self, call: &Call, made: &Attr) -> Result<Attr, Errno> {
        let atime = made.btime.map(|birth| marked(birth, call.mark_ns));
        let file = id_in(made.file)?;
        self.fs.setattr(file, &SetAttr { atime, ..SetAttr::default() })
    }

    /// Before an operation that takes data away.
    ///
    /// # Errors
    /// EIO: it was sent before, and would take away what others have written since.
    pub(crate) async fn refuse_to_undo(&self, call: &Call, file: FileId) -> Result<(), Fail> {
        if !call.resent {
            return Ok(());
        }
        self.freshen(file, None).await?;
        if unix_ms(self.fs.attr(file)?.mtime) <= call.first_sent_ms + CLOCKS_DIFFER_MS {
            return Ok(());
        }
        let why = "the coordinator changed during this operation, and the file was written since; whether it was done is \
                   not known";
        Err(Fail::new(Errno::IO, why))
    }
}

/// The last time up to `birth` that ends in the mark: never in the future, where a program that sets the time to now would
/// see it go back.
fn marked(birth: Time, mark_ns: u32) -> Time {
    let ns = birth.ns - birth.ns % NS_PER_MS + mark_ns;
    if ns <= birth.ns {
        Time { ns, ..birth }
    } else if ns >= NS_PER_MS {
        Time { ns: ns - NS_PER_MS, ..birth }
    } else {
        Time { s: birth.s - 1, ns: ns + 999 * NS_PER_MS }
    }
}

fn unix_ms(time: Option<Time>) -> u64 {
    let time = time.unwrap_or_default();
    u64::try_from(time.s).unwrap_or(0) * 1000 + u64::from(time.ns) / 1_000_000
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_mark_is_less_than_a_millisecond_old() {
        let at = |s, ns| Time { s, ns };
        assert_eq!(marked(at(9, 5_000_700), 600), at(9, 5_000_600));
        assert_eq!(marked(at(9, 5_000_700), 800), at(9, 4_000_800));
        assert_eq!(marked(at(9, 700), 800), at(8, 999_000_800));
    }
}
