//! The console in Chromium, against a lab that lives. This file only makes the lab: the scenes are
//! Playwright's, in `console/tests`, and bring about their faults with csvctl.

use anyhow::{Context as _, ensure};
use csv_tests::groups::Groups;
use csv_tests::lab::Lab;
use csv_tests::lab_setup::Setup;
use csv_tests::vmguest::{Guest, Machine};
use std::path::Path;
use std::process::Command;

const MACHINE: &str = "web1";

/// Starts a guest with a screen and a serial line, which migrates slowly enough to be watched.
fn start_machine(lab: &Lab, guest: &Guest) -> anyhow::Result<()> {
    let mut resource = Machine::make(lab, guest, "n1", MACHINE)?.resource();
    let screen = format!("unix:{}", lab.dir().join("screen").display());
    let properties = [("serial", "socket"), ("vnc", screen.as_str()), ("migration_bandwidth_mib", "16")];
    resource.properties.extend(properties.map(|(key, value)| (key.to_owned(), value.to_owned())));
    let groups = Groups::of(lab, "n1");
    groups.add(MACHINE, &["--preferred", "n1,n2"])?;
    groups.add_resource(&resource)?;
    groups.online(MACHINE)?;
    Ok(())
}

#[test]
fn the_console_shows_and_steers_a_lab() -> anyhow::Result<()> {
    let console = Path::new(env!("CARGO_MANIFEST_DIR")).join("../console");
    let playwright = console.join("node_modules/.bin/playwright");
    ensure!(playwright.exists(), "run `npm --prefix console ci && npm --prefix console run build` first");
    csv_test_support::unless_installed("chromium");
    let guest = Guest::make()?;
    let setup = Setup::new("console", &["--size", "512M", "--disk", "512M:Volume2"])
        .fs("ext4", "the scenes need a volume without snapshots; they create Volume2 with XFS")
        .set("balance=off", "on a busy host the balancer would move the guest between two scenes");
    let lab = Lab::start(setup)?;
    start_machine(&lab, &guest)?;
    // Playwright has a deadline of its own, in playwright.config.ts.
    let status = Command::new(playwright)
        .arg("test")
        .current_dir(console)
        .env("CSV_TEST_CSVCTL", lab.csvctl())
        .env("CSV_TEST_LAB", lab.name())
        .env("CSV_TEST_LAB_DIR", lab.dir())
        .status()
        .context("starting Playwright")?;
    ensure!(status.success(), "a scene has failed; target/tmp/console-tests has a picture of it");
    lab.finish()
}
