//! Holds the public surface of earlier releases. `compat/surface.py` collects and compares it.

use csv_tests::lab::Lab;
use csv_tests::lab_setup::Setup;
use csv_tests::{tools, wait};
use std::process::Command;
use std::time::Duration;

const DEADLINE: Duration = Duration::from_secs(900);

#[test]
fn the_surface_of_de46177_is_kept() -> anyhow::Result<()> {
    let lab = Lab::start(
        Setup::new("compat", &["--size", "512M", "--nodes", "2", "--all-paths", "--coordinator", "n2"])
            .fs("ext4", "the record was made on ext4, and holds that in its JSON output"),
    )?;
    let mut check = Command::new("python3");
    check
        .args(["compat/surface.py", "check", "compat/de46177.txt"])
        .arg(tools::csvctl()?)
        .args(["..", lab.name()]);
    wait::run(check.current_dir(env!("CARGO_MANIFEST_DIR")), DEADLINE)?.ok("surface.py").map(drop)
}

#[test]
fn csvctl_bench_has_the_options_of_0705def() -> anyhow::Result<()> {
    let help =
        wait::run(Command::new(tools::csvctl()?).args(["bench", "--help"]), DEADLINE)?.ok("csvctl bench")?;
    for option in
        ["--lab", "--quick", "--runtime", "--rounds", "--modes", "--jobs", "--html", "--out", "--json"]
    {
        anyhow::ensure!(help.contains(option), "{option} is missing:\n{help}");
    }
    Ok(())
}
