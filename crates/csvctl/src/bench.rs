//! `csvctl bench`: runs `csv-bench`, which is installed next to csvctl.

use anyhow::Context;
use std::convert::Infallible;
use std::ffi::OsString;
use std::os::unix::process::CommandExt;

#[derive(Debug, clap::Args)]
#[command(disable_help_flag = true)]
pub(crate) struct BenchArgs {
    /// Options of the benchmark; `--help` lists them.
    #[arg(trailing_var_arg = true, allow_hyphen_values = true)]
    options: Vec<OsString>,
}

pub(crate) fn run(args: BenchArgs, lab: Option<&str>, json: bool) -> anyhow::Result<Infallible> {
    let program = std::env::current_exe()?.with_file_name("csv-bench");
    let mut command = std::process::Command::new(&program);
    command.args(lab.into_iter().flat_map(|lab| ["--lab", lab])).args(json.then_some("--json"));
    Err(command.args(args.options).exec())
        .with_context(|| format!("cannot run {}; reinstall csvfs, or run `make build`", program.display()))
}
