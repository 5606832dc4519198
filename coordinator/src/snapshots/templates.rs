//! Protects the disks of templates. A file gets its mark while no node has it open, so only new opens need a check.

use crate::backing::{BackingFs, id_in};
use csv_proto::call::Op;
use rustix::io::Errno;

/// Refuses an operation with which the contents of a template's disk could be changed.
#[expect(clippy::wildcard_enum_match_arm, reason = "the other changes of contents need an open file")]
pub(crate) fn check_unchanged(fs: &BackingFs, op: &Op) -> Result<(), Errno> {
    let file = match op {
        Op::Open(op) if op.flags & (libc::O_ACCMODE | libc::O_TRUNC).cast_unsigned() != 0 => op.file,
        Op::Setattr(op) if op.size.is_some() => op.file,
        _ => None,
    };
    // The operation itself reports a file that cannot be accessed.
    match id_in(file).and_then(|file| fs.reflinks().is_template(file)) {
        Ok(true) => Err(Errno::PERM),
        Ok(false) | Err(_) => Ok(()),
    }
}
