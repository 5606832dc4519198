//! Ends a test that cannot run on this machine.
//!
//! Rust's test harness has no such outcome, and a test that returns early counts as passed. These functions panic instead, with a
//! message that `scripts/report-tests.py` reports as a skip. Any other runner shows a failure with that reason.

use std::fmt::Display;
use std::fs::File;

const CAP_SYS_ADMIN: u32 = 21;

/// Skips the test. Call it on the test's own thread.
#[track_caller]
pub fn because(reason: impl Display) -> ! {
    panic!("SKIPPED: {reason}")
}

/// Skips the test unless it may create mounts, namespaces and loop devices. Root in an unprivileged container may not.
#[track_caller]
pub fn unless_privileged() {
    // scripts/run-tests.sh passes on what scripts/check-host.sh has found.
    if let Ok(obstacle) = std::env::var("CSV_TEST_NO_LAB") {
        because(obstacle);
    }
    let status = std::fs::read_to_string("/proc/self/status").unwrap_or_default();
    if !is_admin(&status) {
        because("needs root with CAP_SYS_ADMIN");
    }
    for device in ["/dev/loop-control", "/dev/fuse"] {
        if let Err(error) = File::options().write(true).open(device) {
            because(format!("cannot open {device}: {error}"));
        }
    }
}

/// Skips the test unless the program is in the `PATH`.
#[track_caller]
pub fn unless_installed(program: &str) {
    let path = std::env::var_os("PATH").unwrap_or_default();
    if !std::env::split_paths(&path).any(|dir| dir.join(program).is_file()) {
        because(format!("{program} is not installed"));
    }
}

fn is_admin(status: &str) -> bool {
    let mask =
        status.lines().find_map(|line| u64::from_str_radix(line.strip_prefix("CapEff:")?.trim(), 16).ok());
    mask.is_some_and(|mask| mask & (1 << CAP_SYS_ADMIN) != 0)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn root_in_a_default_container_is_not_privileged() {
        assert!(is_admin("CapPrm:\t0\nCapEff:\t000001ffffffffff\n"));
        assert!(!is_admin("CapPrm:\t000001ffffffffff\nCapEff:\t00000000a80425fb\n"));
    }

    #[test]
    #[should_panic(expected = "SKIPPED: no-such-program is not installed")]
    fn only_a_missing_program_skips() {
        unless_installed("sh");
        unless_installed("no-such-program");
    }
}
