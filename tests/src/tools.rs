//! Programs that the suites run: csvctl, our own agent, and two test suites of others, which are built once into
//! `target/tools`.

use anyhow::{Context as _, bail};
use std::path::{Path, PathBuf};

/// The target directory of this build: the test binaries lie in `<target>/<profile>/deps`.
pub(crate) fn target_dir() -> anyhow::Result<PathBuf> {
    let exe = std::env::current_exe().context("finding the test's own path")?;
    // Cargo's CACHEDIR.TAG is no guide: it is missing when the console's build has made the directory.
    let dir = exe.ancestors().nth(3);
    dir.map(Path::to_owned).with_context(|| format!("no target directory above {}", exe.display()))
}

/// csvctl: `CSVCTL`, else the one that was built along with the suites.
///
/// # Errors
/// It is not there.
pub fn csvctl() -> anyhow::Result<PathBuf> {
    let path = match std::env::var_os("CSVCTL") {
        Some(path) => PathBuf::from(path),
        None => beside("csvctl")?,
    };
    if !path.is_file() {
        bail!("{} is not there; CSVCTL has to name a csvctl", path.display());
    }
    path.canonicalize().with_context(|| format!("resolving {}", path.display()))
}

/// The agent, which cargo builds along with the suites.
///
/// # Errors
/// It is not there.
pub fn agent() -> anyhow::Result<PathBuf> {
    beside("csv-test-agent")
}

/// A program that cargo builds along with the suites.
///
/// # Errors
/// It is not there.
pub fn beside(name: &str) -> anyhow::Result<PathBuf> {
    let exe = std::env::current_exe().context("finding the test's own path")?;
    let beside = exe.ancestors().skip(1).take(2).map(|dir| dir.join(name));
    let found = beside.into_iter().find(|path| path.is_file());
    found.with_context(|| {
        format!("{name} is not beside the test; build with `cargo build --workspace --all-targets`")
    })
}

/// A program that `scripts/deps.sh` has put into `target/tools`. Skips the test if it is missing.
///
/// # Errors
/// The target directory cannot be found.
pub fn installed(name: &str) -> anyhow::Result<PathBuf> {
    let program = target_dir()?.join("tools/bin").join(name);
    if !program.is_file() {
        csv_test_support::because(format!("{name} is not in target/tools; run the test through make"));
    }
    Ok(program)
}

/// Whether the running kernel has this version or a later one.
///
/// # Errors
/// The kernel's release cannot be read.
pub fn kernel_is_at_least(major: u32, minor: u32) -> anyhow::Result<bool> {
    let release = std::fs::read_to_string("/proc/sys/kernel/osrelease")?;
    let mut numbers = release.split('.').map_while(|number| number.parse::<u32>().ok());
    Ok((numbers.next(), numbers.next()) >= (Some(major), Some(minor)))
}
