//! Defects of QEMU's mirror, and how a move avoids them.
//!
//! * 7.2 crashes if the guest writes between the creation of a write-blocking mirror and its first step. So a mirror always starts
//!   while the guest is paused.
//! * From 8.0, QEMU ignores the guest's writes while it scans the source for allocated clusters, and the copy lacks each cluster
//!   that is first written behind the scan. So the pause includes the scan. Raw images count as fully allocated. The fix is "mirror:
//!   Fix missed dirty bitmap writes during startup".
//! * From 10.1, a write-blocking mirror aborts on a small write of zeros. So those versions copy in the background. The fix is
//!   "check range when setting zero bitmap for sync write".
//!
//! QEMU 10.0.9, 10.1.5, 10.2.2 and 11.0 have none of these defects.

use super::live::{Mirror, Progress};
use super::plan::Plan;
use csv_resource_api::api::Failure;
use serde_json::Value;
use std::time::{Duration, Instant};

/// Well below the 30 s after which guests and their clients commonly time out.
const SCAN_LIMIT: Duration = Duration::from_secs(10);
const SCAN_POLL: Duration = Duration::from_millis(10);

/// How the guest's writes reach the copy.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum CopyMode {
    /// Every write goes to both files, so the copy converges under any load.
    WriteBlocking,
    Background,
}

/// What a version of QEMU needs.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Precautions {
    pub(super) pauses_for_scan: bool,
    pub(super) mode: CopyMode,
}

impl Precautions {
    /// In a lab, the file `qemu-version` in the node's run directory replaces QEMU's reply.
    pub(super) fn of(vm: &mut impl Mirror) -> Result<Precautions, Failure> {
        let version = vm.qemu_version()?;
        let pretended =
            || serde_json::from_slice(&std::fs::read(vm.run_dir().join("qemu-version")).ok()?).ok();
        Ok(Precautions::for_version(
            &csv_resource_api::has_test_hooks().then(pretended).flatten().unwrap_or(version),
        ))
    }

    /// Takes the reply to `query-version`. A version that cannot be read gets all precautions.
    fn for_version(version: &Value) -> Precautions {
        let part = |name: &str| version["qemu"][name].as_u64();
        let (pauses_for_scan, mode) = match part("major").zip(part("minor").zip(part("micro"))) {
            Some((..8 | 11.., _) | (10, (0, 9..) | (1, 5..) | (2, 2..))) => (false, CopyMode::WriteBlocking),
            Some((8 | 9, _) | (10, (0, _))) => (true, CopyMode::WriteBlocking),
            _ => (true, CopyMode::Background),
        };
        Precautions { pauses_for_scan, mode }
    }
}

/// QEMU reports a total only after the scan. Until then it reports 0, which libvirt replaces with 1.
fn has_scanned(progress: Progress) -> bool {
    progress.is_ready || progress.total_bytes > 1
}

pub(super) fn await_scan(vm: &mut impl Mirror, plan: &Plan) -> Result<(), Failure> {
    let began = Instant::now();
    while !has_scanned(vm.progress(plan)?) {
        if began.elapsed() > SCAN_LIMIT {
            return Err(Failure::new(format!(
                "this QEMU can lose writes while it scans a qcow2 image, and the scan needs a pause of more than {} s; \
                 stop the VM for the move, or upgrade QEMU to 10.0.9, 10.1.5, 10.2.2 or 11",
                SCAN_LIMIT.as_secs()
            )));
        }
        std::thread::sleep(SCAN_POLL);
    }
    if vm.is_running()? {
        return Err(Failure::new("the guest was resumed while QEMU scanned its image; repeat the move"));
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn only_versions_that_are_known_to_be_safe_skip_a_precaution() {
        let check = |versions: &[[u8; 3]], pauses_for_scan, mode| {
            for [major, minor, micro] in versions {
                let version = json!({ "qemu": { "major": major, "minor": minor, "micro": micro } });
                assert_eq!(
                    Precautions::for_version(&version),
                    Precautions { pauses_for_scan, mode },
                    "{version}"
                );
            }
        };
        check(&[[7, 2, 22], [10, 0, 9], [10, 1, 5], [10, 2, 2], [11, 0, 0]], false, CopyMode::WriteBlocking);
        check(&[[8, 0, 0], [9, 2, 4], [10, 0, 8]], true, CopyMode::WriteBlocking);
        check(&[[10, 1, 0], [10, 1, 4], [10, 2, 1]], true, CopyMode::Background);
        let all = Precautions { pauses_for_scan: true, mode: CopyMode::Background };
        assert_eq!(Precautions::for_version(&Value::Null), all);
    }
}
