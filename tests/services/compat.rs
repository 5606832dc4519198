//! Holds the public surface of earlier releases. `compat/surface.py` collects and compares it. `compat/stored.sh` does the same
//! for their stored data.

use anyhow::Context;
use csv_tests::lab::Lab;
use csv_tests::lab_setup::Setup;
use csv_tests::{tools, wait};
use std::process::Command;
use std::time::Duration;

const DEADLINE: Duration = Duration::from_secs(900);

fn setup() -> Setup {
    Setup::new("compat", &["--size", "512M", "--nodes", "2", "--all-paths", "--coordinator", "n2"])
}

fn run(check: &mut Command) -> anyhow::Result<()> {
    wait::run(check.current_dir(env!("CARGO_MANIFEST_DIR")), DEADLINE)?.ok("the check").map(drop)
}

fn surface_is_kept(record: &str, setup: Setup) -> anyhow::Result<()> {
    let lab = Lab::start(setup)?;
    run(Command::new("python3")
        .args(["compat/surface.py", "check", record])
        .arg(lab.csvctl())
        .args(["..", lab.name()]))?;
    lab.finish()
}

#[test]
fn the_surface_of_de46177_is_kept() -> anyhow::Result<()> {
    let reason = "the record was made on ext4, and holds that in its JSON output";
    surface_is_kept("compat/de46177.txt", setup().fs("ext4", reason))
}

#[test]
fn the_surface_of_69eb7c3d_is_kept() -> anyhow::Result<()> {
    surface_is_kept("compat/69eb7c3d.txt", setup())
}

#[test]
fn the_surface_of_3e6d0e9f_is_kept() -> anyhow::Result<()> {
    surface_is_kept("compat/3e6d0e9f.txt", setup())
}

#[test]
fn the_surface_of_f544aae6_is_kept() -> anyhow::Result<()> {
    surface_is_kept("compat/f544aae6.txt", setup())
}

/// One after the other, because all samples have the same addresses.
#[test]
fn the_stored_data_of_every_level_opens() -> anyhow::Result<()> {
    csv_test_support::unless_privileged();
    for (level, release) in
        [("2", "7fcfdc8"), ("4", "de46177"), ("7", "69eb7c3d"), ("10", "3e6d0e9f"), ("11", "f544aae6")]
    {
        let sample = format!("compat/{release}.tar.xz");
        run(Command::new("bash").args(["compat/stored.sh", "check", level, &sample]).arg(tools::csvctl()?))
            .with_context(|| sample)?;
    }
    Ok(())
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
