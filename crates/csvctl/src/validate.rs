//! `csvctl cluster validate`. The exit status is 1 if a check has failed.

use crate::output;
use crate::target::Target;
use anyhow::Context;
use csv_api_client::model::ClusterStatus;
use csv_node_tools::validate::{self, Report};
use std::path::PathBuf;
use std::process::ExitCode;

/// Arguments of `csvctl cluster validate`.
#[derive(Debug, clap::Args)]
pub(crate) struct ValidateArgs {
    /// Also check this LUN; may be repeated. In a cluster, the LUNs of its volumes are always checked.
    #[arg(long = "lun", value_name = "DEVICE")]
    luns: Vec<PathBuf>,
    /// Test on all nodes and paths that the array rejects a fenced node's writes. This writes to the LUNs given with --lun,
    /// which must be empty.
    #[arg(long, requires = "luns")]
    test_fencing: bool,
    /// Also write the report to this HTML file.
    #[arg(long, value_name = "FILE")]
    html: Option<PathBuf>,
}

pub(crate) fn run(args: &ValidateArgs, target: &Target, json: bool) -> anyhow::Result<ExitCode> {
    let report = if target.is_remote() && args.luns.is_empty() {
        let api = target.api(json)?;
        api.order("POST", "/v1/validation", &())?;
        let checks = api.get::<serde_json::Value>("/v1/validation")?["checks"].take();
        let ClusterStatus { node, name, .. } = api.get("/v1/status")?;
        Report { node, cluster: name, checks: serde_json::from_value(checks)? }
    } else {
        target.enter_named()?;
        validate::run(&target.config, &args.luns, args.test_fencing)?
    };
    if let Some(path) = &args.html {
        std::fs::write(path, report.html()).with_context(|| format!("cannot write {}", path.display()))?;
    }
    output::result(json, &serde_json::to_value(&report.checks)?, report.text().trim_end());
    Ok(if report.has_failed() { ExitCode::FAILURE } else { ExitCode::SUCCESS })
}
