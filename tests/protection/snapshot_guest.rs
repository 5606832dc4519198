//! Snapshots of a guest that runs a database under load. Each one must boot, and hold every transaction committed before it.

use anyhow::{Context as _, ensure};
use csv_tests::groups::{Groups, resource};
use csv_tests::lab::{Lab, MOUNT};
use csv_tests::vmguest::Guest;
use csv_tests::wait;
use std::path::{Path, PathBuf};
use std::time::Duration;

pub(super) const DEADLINE: Duration = Duration::from_secs(180);
const SNAPSHOTS: usize = 50;

/// The rest of the last complete line that starts with `word`.
pub(super) fn last_report(console: &Path, word: &str) -> anyhow::Result<String> {
    let text = String::from_utf8_lossy(&std::fs::read(console)?).into_owned();
    let report = text.lines().rev().find_map(|line| line.trim_end().strip_prefix(word)?.strip_suffix('.'));
    let tail = || text.lines().rev().take(10).collect::<Vec<_>>();
    Ok(report.with_context(|| format!("the last lines of the console are {:?}", tail()))?.to_owned())
}

/// Boots a stopped copy of the guest, removes it, and returns the number of its transactions.
pub(super) fn transactions(lab: &Lab, vm: &str, copy: &str) -> anyhow::Result<u64> {
    let console = lab.dir().join(format!("{copy}.console"));
    let script = format!(
        "csvctl resource set {vm} --set guest_agent=false --set serial=file:{} \
            --set 'cmdline=console=ttyS0 quiet panic=-1 csv.check'
         csvctl vm start {vm}",
        console.display()
    );
    lab.sh("n1", &script)?;
    let report = wait::until("the check", DEADLINE, || last_report(&console, "checked ").map(Some))?;
    lab.sh("n1", &format!("csvctl vm stop {vm} --kill; csvctl vm remove {vm} --disks"))?;
    match report.split(' ').collect::<Vec<_>>()[..] {
        ["ok", "0", count, newest] if count == newest => Ok(count.parse()?),
        _ => anyhow::bail!("integrity, sum of balances, count and newest transaction are: {report}"),
    }
}

/// Starts the guest as the VM `db`. Also returns the file of its console.
pub(super) fn add_database(lab: &Lab) -> anyhow::Result<(Guest, PathBuf)> {
    let guest = Guest::with_programs(
        "database-init.sh",
        &["/usr/bin/sqlite3".into(), csv_tests::tools::installed("qemu-ga")?],
    )?;
    let (groups, console) = (Groups::of(lab, "n1"), lab.dir().join("db.console"));
    lab.sh("n1", &format!("mkfs.ext4 -q -F {MOUNT}/db.img 64M; sync {MOUNT}/db.img"))?;
    let properties: [(&str, &str); 8] = [
        ("disk", &format!("{MOUNT}/db.img")),
        ("memory_mib", "192"),
        ("accelerator", "tcg"),
        ("guest_agent", "true"),
        ("kernel", &guest.kernel.display().to_string()),
        ("initrd", &guest.initrd.display().to_string()),
        ("cmdline", "console=ttyS0 quiet panic=-1"),
        ("serial", &format!("file:{}", console.display())),
    ];
    groups.add("db", &[])?;
    groups.add_resource(&resource("db", "db", "VirtualMachine", &properties))?;
    groups.online("db")?;
    Ok((guest, console))
}

#[test]
#[ignore = "takes ten minutes: make test-snapshots"]
fn every_snapshot_boots_with_all_committed_transactions() -> anyhow::Result<()> {
    let lab = Lab::up_with("snapdb", &["--size", "2G", "--all-paths"])?;
    let (groups, (_guest, console)) = (Groups::of(&lab, "n1"), add_database(&lab)?);
    let committed = || anyhow::Ok(last_report(&console, "committed ")?.parse::<u64>()?);
    let mut taken = Vec::new();
    for number in 0..SNAPSHOTS {
        // The guest is measured both on the coordinator and on data servers.
        if number % 10 == 9 {
            let to = if groups.owner("db")? == "n2" { "n3" } else { "n2" };
            lab.ctl("n1", &["vm", "move", "db", "--to", to, "--live"])?;
        }
        let last = committed().unwrap_or(0);
        let before = wait::until("20 more transactions", DEADLINE, || {
            Ok(Some(committed()?).filter(|now| *now >= last + 20))
        })?;
        let (name, is_frozen) = (format!("s{number}"), number % 2 == 1);
        lab.sh(
            "n1",
            &format!("csvctl vm snapshot db {name} {}", if is_frozen { "" } else { "--no-freeze" }),
        )?;
        taken.push((name, before));
    }
    lab.ctl("n1", &["vm", "stop", "db", "--kill"])?;
    let frozen = lab.ctl("n1", &["snapshot", "list", "--no-usage"])?.matches("(frozen)").count();
    ensure!(frozen == SNAPSHOTS / 2, "{frozen} snapshots were taken with a freeze");

    for (name, before) in taken {
        lab.ctl("n1", &["vm", "clone", "db", "check", "--snapshot", &name])?;
        let found = transactions(&lab, "check", &name).with_context(|| format!("snapshot {name}"))?;
        println!("{name}: {before} transactions were committed before it, and it holds {found}");
        ensure!(found >= before, "snapshot {name} has lost committed transactions");
    }
    lab.finish()
}
