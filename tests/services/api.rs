//! The REST API and csv-web, as programs of others meet them: curl, Python's requests, Ansible, schemathesis,
//! promtool, a mail server and a provider of OpenID Connect. Most of those are Python, and so are the cases
//! in `api/`; this file gives them their labs. `PYTEST_ADDOPTS='-k NAME'` picks some of them.

use csv_tests::lab::Lab;
use csv_tests::lab_setup::Setup;
use csv_tests::{page, tools, wait};
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

const HERE: &str = env!("CARGO_MANIFEST_DIR");
const DEADLINE: Duration = Duration::from_secs(900);

/// The directory of the Python clients.
fn clients() -> PathBuf {
    let dir = Path::new(HERE).join("../target/tools/python/bin");
    if !dir.is_dir() {
        csv_test_support::because("the API's clients are not installed; run scripts/deps.sh long");
    }
    dir
}

/// Runs a directory of cases in the network of n1, from which they reach all nodes and nothing else.
fn run_cases(lab: &Lab, clients: &Path, dir: &str, env: &[(&str, &Path)]) -> anyhow::Result<()> {
    let holder = std::fs::read_to_string(lab.dir().join("n1/holder.pid"))?;
    let mut command = Command::new("nsenter");
    command.args(["--net", "--target", holder.trim()]).arg(clients.join("pytest")).arg(dir);
    command.arg("--basetemp").arg(lab.dir().join("cases")).current_dir(Path::new(HERE).join("api"));
    command.env("CSVCTL", tools::csvctl()?).env("CSV_TEST_LAB", lab.name()).envs(env.iter().copied());
    println!("{}", wait::run(&mut command, DEADLINE)?.ok("pytest")?);
    Ok(())
}

/// Types the examples of a page into one shell.
fn type_examples(lab: &Lab, name: &str) -> anyhow::Result<()> {
    let page = std::fs::read_to_string(Path::new(HERE).join("../docs").join(name))?;
    let lines: Vec<String> = page::steps(&page).into_iter().map(|step| step.command).collect();
    anyhow::ensure!(!lines.is_empty(), "{name} has no examples");
    let mut shell = lab.command("n1");
    shell.args(["bash", "-euxo", "pipefail", "-c", &lines.join("\n")]);
    wait::run(shell.current_dir(lab.dir()).env("no_proxy", "*"), DEADLINE)?.ok(name).map(drop)
}

#[test]
fn people_and_programs_are_served_and_refused() -> anyhow::Result<()> {
    let clients = clients();
    let lab = Lab::up_with("api", &["--size", "1G"])?;
    type_examples(&lab, "api.md")?;
    type_examples(&lab, "monitoring.md")?;
    run_cases(&lab, &clients, "served", &[])
}

#[test]
fn ansible_makes_a_cluster_and_nonsense_does_it_no_harm() -> anyhow::Result<()> {
    let clients = clients();
    let lab = Lab::up_with("ansible", &["--size", "512M", "--disk", "512M:Machines"])?;
    run_cases(&lab, &clients, "automated", &[])
}

#[test]
fn edits_are_exact_and_results_true() -> anyhow::Result<()> {
    let clients = clients();
    // csv-web reads it without privileges.
    let readable = std::fs::Permissions::from_mode(0o644);
    let trusted = tempfile::Builder::new().permissions(readable).tempfile_in("/var/tmp")?;
    let disks = ["--size", "1G", "--disk", "512M:Second", "--disk", "512M:Third", "--disk", "160M:Witness"];
    let setup = Setup::new("edits", &disks)
        .fs("xfs", "the cases take snapshots")
        .set("balance=off", "the cases compare the database before and after each request")
        .env("SSL_CERT_FILE", &trusted.path().to_string_lossy(), "the nodes must trust the mail server");
    run_cases(&Lab::start(setup)?, &clients, "edits", &[("CSV_TEST_TRUSTED", trusted.path())])
}
