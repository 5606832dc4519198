//! How QEMU submits the I/O of a raw image file.
//!
//! With `aio=native`, `io_submit` blocks QEMU's main loop while a flush is pending, because FUSE holds the inode's lock for an fsync.
//! io_uring never blocks and is as fast. QEMU's threads are the slower choice where it is missing.

use super::config::QEMU;
use std::process::Command;
use std::sync::LazyLock;

const PROBE_LIMIT: std::time::Duration = std::time::Duration::from_secs(30);

/// The value of `aio` for the QEMU executable `program`. Only the distribution's is probed, because the probe runs as root.
pub(super) fn for_files(program: &str) -> &'static str {
    static HAS_IO_URING: LazyLock<bool> = LazyLock::new(|| probe(QEMU));
    // 1 leaves it to privileged processes, which the probe is and a VM is not.
    let is_allowed =
        !std::fs::read_to_string("/proc/sys/kernel/io_uring_disabled").is_ok_and(|value| value.trim() != "0");
    if is_allowed && program == QEMU && *HAS_IO_URING { "io_uring" } else { "threads" }
}

fn probe(program: &str) -> bool {
    let arguments = "-no-user-config -nodefaults -display none -machine none -monitor stdio \
        -blockdev driver=file,node-name=probe,filename=/proc/self/exe,read-only=on,locking=off,aio=io_uring";
    let mut qemu = Command::new(super::process::installed_name(program));
    csv_sys::child::Running::start(qemu.args(arguments.split(' ')), b"quit\n")
        .and_then(|qemu| qemu.finish(Some(PROBE_LIMIT), || false))
        .is_ok_and(|output| output.success())
}

#[cfg(test)]
mod tests {
    #[test]
    fn a_qemu_without_io_uring_uses_threads() {
        assert_eq!([super::probe("true"), super::probe("false")], [true, false]);
        assert_eq!(super::for_files("true"), "threads");
    }
}
