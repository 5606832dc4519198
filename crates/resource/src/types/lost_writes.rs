//! Whether the storage has lost what a guest wrote, as the csvfs of its images says (decision 043).

use super::run::Bounded;
use crate::api::Failure;
use std::path::PathBuf;
use std::time::Duration;

/// Looks whether a guest that stands at a failed request may go on. When an image does not answer it may: its flushes fail as before.
///
/// # Errors
/// What it wrote and had not flushed may be lost. That is a power cut to it, which only a start anew tells it of.
pub(crate) fn check_nothing_lost(hanging: &mut Bounded, images: Vec<PathBuf>) -> Result<(), Failure> {
    const ASK_LIMIT: Duration = Duration::from_secs(5);
    let is_lost = |image: &PathBuf| csv_lun::disk::has_lost_data(image).unwrap_or(false);
    let lost =
        hanging.call(ASK_LIMIT, "checking the guest's images", move || Ok(images.into_iter().find(is_lost)));
    let Ok(Some(image)) = lost else { return Ok(()) };
    Err(Failure::new(format!(
        "data that the guest had written to {} and not yet flushed may be lost, as in a power failure; \
         see `csvctl events --local` for the cause",
        image.display()
    )))
}
