//! The kernel's multipath devices (drivers/md/dm-mpath.c), without multipathd, which answers late just when paths have failed.

use crate::sys::mapper::Mapped;
use std::collections::BTreeSet;
use std::io;

/// The word of a table by which I/O waits while there is no path.
const QUEUES: &str = "queue_if_no_path";

/// Has the device with this UUID of the device-mapper fail while it has no path. What it has queued ends with an error at once.
/// False when it did so already.
///
/// # Errors
/// There is no such device; `EBUSY` while its table is being replaced.
pub fn fail_if_no_path(uuid: &str) -> io::Result<bool> {
    let device = Mapped { uuid: uuid.to_owned() };
    let queues = device.target_parameters()?.split(' ').any(|word| word == QUEUES);
    if queues {
        device.message("fail_if_no_path")?;
    }
    Ok(queues)
}

/// The paths, as `major:minor`, on which the device with this UUID currently sends no I/O.
///
/// # Errors
/// There is no such device.
pub fn failed_paths(uuid: &str) -> io::Result<BTreeSet<String>> {
    Ok(failed_in(&Mapped { uuid: uuid.to_owned() }.target_status()?))
}

/// In the status line every path is followed by `A` (active) or `F` (failed).
fn failed_in(status: &str) -> BTreeSet<String> {
    let words: Vec<&str> = status.split_whitespace().collect();
    words.windows(2).filter(|pair| pair[1] == "F").map(|pair| pair[0].to_owned()).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn failed_paths_are_read_from_the_status_line() {
        let status = "2 0 0 0 2 1 A 0 2 2 8:16 A 0 0 1 8:0 F 3 0 1 E 0 1 2 65:32 F 1 0 1 ";
        assert_eq!(Vec::from_iter(failed_in(status)), ["65:32", "8:0"]);
        assert!(failed_in("").is_empty());
    }
}
