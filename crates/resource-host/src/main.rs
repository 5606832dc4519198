//! `csv-rhs`: a resource host; see `csv_resource_host::host`. Started by csvd with a listening socket as standard input.

use std::process::ExitCode;

fn main() -> ExitCode {
    let mut args = std::env::args_os().skip(1);
    let first = args.next();
    if first.as_deref() == Some(csv_resource_host::types::LAUNCH.as_ref()) {
        // Only comes back when it could not become the program.
        eprintln!("csv-rhs: {}", csv_resource_host::types::launch(args));
        return ExitCode::from(127);
    }
    csv_sys::log::init("CSV_LOG", "info");
    // csvd has a higher priority, which its resources are not to have.
    if let Err(error) = rustix::process::setpriority_process(None, 0) {
        tracing::warn!(%error, "resources inherit the scheduling priority of csvd");
    }
    // Nor is a resource that leaks to be spared when memory is short, at the cost of everything else on the node.
    if let Err(error) = std::fs::write("/proc/self/oom_score_adj", "0") {
        tracing::warn!(%error, "resources inherit the out-of-memory protection of csvd");
    }
    let name = first.unwrap_or_default().to_string_lossy().into_owned();
    match csv_resource_host::host::run(&name) {
        Ok(()) => ExitCode::SUCCESS,
        Err(e) => {
            tracing::error!(host = name, "{e:#}");
            ExitCode::FAILURE
        }
    }
}
