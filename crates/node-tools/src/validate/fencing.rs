//! Reports the [fence test](crate::fence_test) of a LUN that holds no volume of this cluster.

use super::report::{Run, Verdict, failed, passed, skipped, warning};
use crate::fence_test::{self, Finding, Form, Outcome};
use csv_cluster::db::ClusterDb;
use csv_lun::probe::probe_before_format;
use csv_lun::{Lun, LunOptions};
use csv_types::config::LocalConfig;
use std::path::Path;

/// What the fence test may do.
#[derive(Debug, Clone, Copy)]
pub(super) struct Fencing<'a> {
    pub(super) config: &'a LocalConfig,
    pub(super) db: Option<&'a ClusterDb>,
    /// The administrator allows writes to empty LUNs.
    pub(super) has_consent: bool,
}

impl Fencing<'_> {
    pub(super) fn check(self, run: &mut Run, area: &str, device: &Path) {
        run.begin(&format!("{area}: fencing"));
        match self.findings(device) {
            Err(verdict) => run.add(area, "second node", verdict),
            Ok(findings) => {
                for Finding { name, outcome, text } in findings {
                    let verdict = match outcome {
                        Outcome::Passed => passed(text),
                        Outcome::Incomplete => {
                            warning(text, "restore the missing node or path, then run the test again")
                        }
                        Outcome::Unsettled => failed(text, "do not format the LUN until the test passes"),
                        Outcome::Failed => failed(
                            text,
                            "do not use this LUN for a volume; give this report to the array's vendor",
                        ),
                    };
                    run.add(area, name, verdict);
                }
            }
        }
    }

    fn findings(self, device: &Path) -> Result<Vec<Finding>, Verdict> {
        let not_tested = |why: &str, next| {
            skipped(format!("not tested whether the array rejects a fenced node's writes: {why}"), next)
        };
        let Some(db) = self.db.filter(|db| db.nodes.len() > 1) else {
            return Err(not_tested(
                "that needs a second node",
                "when the nodes have joined, repeat with --test-fencing",
            ));
        };
        if !self.has_consent {
            return Err(not_tested(
                "that writes to the LUN",
                "repeat with --test-fencing, on an empty LUN of this array",
            ));
        }
        let next = "repeat with an empty LUN of this array that no host uses";
        let found = Lun::open(device, LunOptions::default()).and_then(|lun| probe_before_format(&lun));
        let found = found.map_err(|error| not_tested(&error.to_string(), next))?;
        if !found.is_blank() {
            return Err(not_tested(&format!("the LUN holds {}", found.describe()), next));
        }
        fence_test::run(self.config, db, device, Form::Full)
            .map_err(|error| not_tested(&format!("{error:#}"), next))
    }
}
