//! A csvfs that is to take the place of another one, which still serves: it gets ready, and waits for csvd's word. Its standard output is
//! a socket for that (`crates/csvd/src/supervisor/successor.rs`).

use crate::link::way;
use crate::restart_file::RestartFile;
use anyhow::{Context, Result};
use csv_types::admin::SUCCESSOR_READY;
use csv_types::config::Config;
use std::fs::File;
use std::io::{self, Read, Write};
use std::os::fd::AsFd;
use std::os::unix::net::UnixStream;

/// Returns when the other one has ended. False: this one is not needed, or could not serve.
///
/// # Errors
/// Its standard output is no socket, or csvd has ended.
pub(crate) fn wait(config: Result<Config>, volume: &str) -> Result<bool> {
    let mut csvd = UnixStream::from(io::stdout().as_fd().try_clone_to_owned().context("no socket")?);
    // Programs that csvfs starts would keep it open.
    rustix::stdio::dup2_stdout(io::stderr()).context("no standard output")?;
    let checked = config.and_then(|config| check(&config, volume));
    // What an update has just installed may not be in memory.
    io::copy(&mut File::open("/proc/self/exe")?, &mut io::sink())?;
    if let Err(why) = checked {
        writeln!(csvd, "{}", format!("{why:#}").replace('\n', " ")).context("csvd has exited")?;
        return Ok(false);
    }
    writeln!(csvd, "{SUCCESSOR_READY}").context("csvd has exited")?;
    Ok(csvd.read(&mut [0])? == 1)
}

/// Tries what can be tried while the other one serves. A fault that showed only afterwards would leave programs without their volume.
fn check(config: &Config, volume: &str) -> Result<()> {
    RestartFile::check(&RestartFile::path(&config.local.run_dir, volume))?;
    let volume =
        config.volume(volume).with_context(|| format!("its configuration has no volume {volume}"))?;
    let own = (config.me().id, config.control_addr(config.me(), volume));
    crate::app::net_runtime()?.block_on(way::try_port(own, &config.local.secrets_dir))
}
