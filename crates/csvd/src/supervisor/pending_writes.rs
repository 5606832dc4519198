//! Waits for the writes of a csvfs that has exited.
//!
//! They continue in the kernel and would land on newer data. Until they have completed, the supervisor does not
//! count csvfs as gone: no successor starts, and the node gets no new reservation key.

use csv_types::config::Config;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

const POLL_EVERY: Duration = Duration::from_millis(2);
/// A longer wait is reported.
const QUIET_FOR: Duration = Duration::from_secs(1);

/// The writes that a csvfs may leave behind.
#[derive(Debug)]
pub(crate) struct PendingWrites {
    lun: Option<PathBuf>,
}

impl PendingWrites {
    /// Those of a csvfs that has this configuration file.
    pub(crate) fn of(config: &Path, volume: &str) -> PendingWrites {
        let config = std::fs::read_to_string(config).ok().and_then(|text| Config::parse(&text).ok());
        PendingWrites { lun: config.and_then(|config| config.volume(volume)?.lun.clone()) }
    }

    /// Returns when none is left or `is_cancelled`. `report` gets the reason for a long wait, once.
    pub(crate) fn wait(&self, is_cancelled: impl Fn() -> bool, report: impl FnOnce(String)) {
        let Some(lun) = &self.lun else { return };
        let (started, mut report) = (Instant::now(), Some(report));
        while !is_cancelled() {
            let why = match csv_lun::has_pending_writes(lun) {
                Ok(false) => return,
                Ok(true) => "has writes in flight".to_owned(),
                Err(error) => format!("cannot be checked for writes in flight ({error})"),
            };
            if let Some(report) = report.take_if(|_| started.elapsed() >= QUIET_FOR) {
                report(format!(
                    "{} {why} from the previous csvfs; the next one starts when they have completed. If this lasts, check \
                     the paths to the LUN",
                    lun.display()
                ));
            }
            std::thread::sleep(if report.is_some() { POLL_EVERY } else { POLL_EVERY * 25 });
        }
    }
}
