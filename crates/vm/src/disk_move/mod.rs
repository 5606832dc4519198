//! Moves a file of a VM to another volume, while the guest runs or while it is stopped (decision 065).
//!
//! The commit point is on the source volume: one rename replaces the image with a symbolic link to its copy. Every start opens the
//! current file from then on, whichever path its configuration has. The configuration follows later, and then the link is removed.
//!
//! | module | job |
//! | --- | --- |
//! | `plan` | the files of a move, its commit, and its revocation |
//! | `live` | mirroring under a running guest, for both types of VM |
//! | `defects` | precautions against defects of QEMU's mirror |
//!
//! The API records the move, drives it, and cleans up after any failure.

mod defects;
mod live;
mod plan;

pub(crate) use defects::CopyMode;
pub(crate) use live::{
    Job, Mirror, VOLUME_LIMIT, VolumeWork, is_switching, refuse_during, run, settle, settle_switch,
};
pub use live::{Progress, Step};
pub use plan::{Outcome, Plan};
pub(crate) use plan::{moved_to, settle_before_start};

/// In a lab, waits at a step of a move while the file `hold-STEP` is in the node's run directory, so that a test can inject a crash
/// there. `held-STEP` shows that the step was reached.
pub fn reached(run_dir: &std::path::Path, step: &str) {
    while csv_resource_api::has_test_hooks() && run_dir.join(format!("hold-{step}")).exists() {
        let _ = std::fs::write(run_dir.join(format!("held-{step}")), "");
        std::thread::sleep(std::time::Duration::from_millis(20));
    }
}

/// Stands in the place of a disk's name for the UEFI variables of a VM.
pub const NVRAM: &str = "nvram";
/// The name under which the TPM state of a libvirt guest is moved.
pub const TPM: &str = "tpm";
/// The same for the definition of a libvirt guest.
pub const DEFINITION: &str = "definition";
