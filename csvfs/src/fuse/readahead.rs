//! The mount's readahead. `FUSE_INIT` can only lower the kernel's default of 128 KiB.

use rustix::fs::{AtFlags, CWD, StatxFlags, statx};
use std::path::Path;

/// The size of the largest request.
const READAHEAD_KIB: &str = "1024";

/// Call this after `FUSE_INIT` has been answered.
pub(super) fn raise(mount_point: &Path) -> std::io::Result<()> {
    let mount = statx(CWD, mount_point, AtFlags::STATX_DONT_SYNC, StatxFlags::empty())?;
    let write = |kind| {
        let path =
            format!("/sys/class/bdi/{}:{}{kind}/read_ahead_kb", mount.stx_dev_major, mount.stx_dev_minor);
        std::fs::write(path, READAHEAD_KIB)
    };
    write("-fuseblk").or_else(|_| write(""))
}
