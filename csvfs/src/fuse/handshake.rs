//! FUSE_INIT, with which the kernel begins a connection, once. A csvfs that goes on with one plays it to
//! fuser as it was, and keeps fuser's answer to itself. The kernel works by the first answer: a csvfs that
//! would give other flags or limits cannot go on.

use super::abi;
use crate::restart_file::{Key, Kind, RestartFile, Value, value};
use anyhow::{Context, Result, bail};

const INIT: Key = Key(Kind::Init, [0; 4]);
const REPLY: Key = Key(Kind::InitReply, [0; 4]);
const QUIET: Key = Key(Kind::Quiet, [0; 4]);
/// Bytes of `fuse_init_in` and of `fuse_init_out`.
const BODY_BYTES: usize = 64;
/// `FUSE_HAS_RESEND`, in the second word of flags.
const HAS_RESEND: u32 = 1 << 7;
/// Where that word is in `fuse_init_in`.
const FLAGS_2_AT: usize = 16;

fn value_of(body: &[u8]) -> Value {
    let mut value = Value::default();
    for (word, bytes) in value.iter_mut().zip(body[..body.len().min(BODY_BYTES)].chunks_exact(8)) {
        *word = bytes.try_into().map_or(0, u64::from_ne_bytes);
    }
    value
}

/// The kernel has begun the connection with this. In a lab it may be taken for an older one.
pub(super) fn began(restart_file: &RestartFile, body: &[u8]) {
    let mut body = body.to_vec();
    if std::env::var_os("CSV_LAB_NO_RESEND").is_some() {
        body[FLAGS_2_AT] &= !HAS_RESEND.to_ne_bytes()[0];
    }
    restart_file.put(INIT, value_of(&body));
}

/// Does this kernel send requests again that a csvfs has read and not answered?
pub(super) fn sends_again(restart_file: &RestartFile) -> bool {
    let word = restart_file.get(INIT).map_or(0, |init| init[FLAGS_2_AT / 8]).to_ne_bytes();
    u32::from_ne_bytes([word[0], word[1], word[2], word[3]]) & HAS_RESEND != 0
}

/// The first word of flags in the answer by which the kernel works, if it has had one.
pub(super) fn agreed(restart_file: &RestartFile) -> Option<u32> {
    // They follow the two numbers of the version and `max_readahead`.
    let word = restart_file.get(REPLY)?[1].to_ne_bytes();
    Some(u32::from_ne_bytes([word[4], word[5], word[6], word[7]]))
}

/// Whether this reply to `FUSE_INIT` has `FUSE_AUTO_INVAL_DATA`.
pub(super) fn validates_reads(reply: &[u8]) -> bool {
    let flags = reply.get(abi::OUT_HEADER_BYTES + 12..).and_then(<[u8]>::first_chunk);
    flags.is_some_and(|flags| {
        u64::from(u32::from_ne_bytes(*flags)) & fuser::InitFlags::FUSE_AUTO_INVAL_DATA.bits() != 0
    })
}

/// Changes `max_pages` in a reply to `FUSE_INIT`. fuser derives it from `max_write`.
pub(super) fn set_max_pages(reply: &mut [u8], pages: u16) {
    if let Some(field) = reply.get_mut(abi::OUT_HEADER_BYTES + 28..).and_then(<[u8]>::first_chunk_mut) {
        *field = pages.to_ne_bytes();
    }
}

/// Every request is answered, and no more are taken.
pub(super) fn is_quiet(restart_file: &RestartFile) {
    restart_file.put(QUIET, value([1]));
}

/// Can a csvfs go on with the connection of this restart state file?
///
/// # Errors
/// It had not begun, or this kernel does not send requests again that were not answered.
pub(super) fn check(restart_file: &RestartFile) -> Result<()> {
    if restart_file.get(INIT).is_none() || restart_file.get(REPLY).is_none() {
        bail!("it had not finished initializing");
    }
    let was_quiet = restart_file.get(QUIET).is_some();
    restart_file.remove(QUIET);
    if !was_quiet && !sends_again(restart_file) {
        bail!("this kernel cannot resend unanswered requests; that requires Linux 6.9 or later");
    }
    Ok(())
}

/// The request with which the kernel began the connection.
///
/// # Errors
/// It is not recorded.
pub(super) fn first_request(restart_file: &RestartFile) -> Result<Vec<u8>> {
    let init = restart_file.get(INIT).context("the connection was not initialized")?;
    let mut message = abi::in_header(abi::INIT, BODY_BYTES).to_vec();
    message.extend(init.iter().take(BODY_BYTES / 8).flat_map(|word| word.to_ne_bytes()));
    Ok(message)
}

/// The fields of `fuse_init_out` that must stay the same: the major version, and the flags and limits from `max_readahead`
/// to `max_stack_depth`. The minor version only names the newest protocol that fuser knows, and rises with its releases;
/// fuser decodes requests by the kernel's version. Later fields count only with a flag.
fn flags_and_limits(reply: Value) -> Vec<u8> {
    const MINOR: std::ops::Range<usize> = 4..8;
    const END: usize = 40;
    let mut bytes: Vec<u8> = reply.iter().flat_map(|word| word.to_ne_bytes()).take(END).collect();
    bytes.drain(MINOR);
    bytes
}

/// fuser's first message, its answer. Is it for the kernel?
///
/// # Errors
/// The kernel had one with other flags or limits.
pub(super) fn answered(restart_file: &RestartFile, message: &[u8], goes_on: bool) -> Result<bool> {
    let answer = value_of(message.get(abi::OUT_HEADER_BYTES..).unwrap_or_default());
    if !goes_on {
        restart_file.put(REPLY, answer);
    } else if restart_file.get(REPLY).map(flags_and_limits) != Some(flags_and_limits(answer)) {
        bail!("this release uses different kernel features");
    }
    Ok(!goes_on)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_connection_goes_on_only_as_it_began() {
        let dir = tempfile::tempdir().unwrap();
        let restart_file = RestartFile::begin(&RestartFile::path(dir.path(), "v")).unwrap();
        let mut init = [7; BODY_BYTES];
        assert!(check(&restart_file).is_err());
        let answer = [&[0; abi::OUT_HEADER_BYTES][..], &[3; BODY_BYTES]].concat();
        assert!(answered(&restart_file, &answer, false).unwrap());
        init[FLAGS_2_AT] = 0;
        began(&restart_file, &init);
        assert!(check(&restart_file).is_err(), "a kernel before 6.9");
        is_quiet(&restart_file);
        check(&restart_file).unwrap();
        assert!(check(&restart_file).is_err(), "that was once");
        init[FLAGS_2_AT] = 0x80;
        began(&restart_file, &init);
        check(&restart_file).unwrap();
        assert!(!answered(&restart_file, &answer, true).unwrap(), "the kernel has had it");
        assert!(answered(&restart_file, &[4; 80], true).is_err());
    }

    #[test]
    fn a_newer_minor_version_is_accepted_but_no_other_flag_or_limit() {
        let dir = tempfile::tempdir().unwrap();
        let restart_file = RestartFile::begin(&RestartFile::path(dir.path(), "v")).unwrap();
        let first = [3; abi::OUT_HEADER_BYTES + BODY_BYTES];
        answered(&restart_file, &first, false).unwrap();
        for at in 0..BODY_BYTES {
            let mut next = first;
            next[abi::OUT_HEADER_BYTES + at] += 4;
            assert_eq!(answered(&restart_file, &next, true).is_ok(), matches!(at, 4..8 | 40..), "byte {at}");
        }
    }
}
