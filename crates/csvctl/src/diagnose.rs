//! `csvctl diagnose`: one archive for support. It is wanted when things are broken, so each part has a time limit, and one that fails
//! leaves its error in the archive. Parts are named one by one, so that no key can come along with a directory.

use crate::output::{self, Bar};
use crate::target::Target;
use anyhow::{Context, Result, ensure};
use csv_node_tools::{NOT_SHOWN, node};
use csv_requests::request;
use csv_sys::child::Running;
use csv_types::config::LocalConfig;
use serde_json::json;
use std::ffi::OsStr;
use std::fs::{self, File};
use std::io::Write;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::Duration;

const PART_LIMIT: Duration = Duration::from_secs(15);
/// Files, and the arguments of csvctl that make them.
const OF_CSVCTL: [(&str, &str); 8] = [
    ("version.txt", "--version"),
    ("status.json", "--json cluster status"),
    ("volumes.json", "--json volume state"),
    ("networks.json", "--json network list"),
    ("disks.json", "--json disk list"),
    ("alerts.json", "--json alert list"),
    ("tasks.json", "--json task list"),
    ("metrics.txt", "api GET /metrics"),
];
/// Files, and the commands that make them. The arguments of processes are left out, since they may hold passwords.
const OF_HOST: [(&str, &str); 9] = [
    ("system.txt", "cat /etc/os-release /proc/version /proc/uptime /proc/loadavg /proc/meminfo"),
    ("mounts.txt", "findmnt --output TARGET,FSTYPE,MAJ:MIN,VFS-OPTIONS"),
    ("processes.txt", "ps -eo pid,ppid,user,stat,etime,time,rss,wchan:32,comm"),
    ("addresses.txt", "ip -statistics address"),
    ("block-devices.txt", "lsblk --output NAME,SIZE,TYPE,RO,MODEL,WWN,STATE"),
    ("multipath.txt", "multipath -l"),
    ("iscsi.txt", "iscsiadm --mode session --print 1"),
    ("kernel.txt", "dmesg --ctime"),
    ("journal.txt", "journalctl --no-pager --output short-iso-precise --lines 20000 --unit csv*"),
];
/// Other properties of resources may hold anything, as a command line does.
const PLAIN_PROPERTIES: [&str; 9] =
    ["address", "cpu", "cpus", "disk", "interface", "machine", "memory_mib", "offline_action", "volume"];

#[derive(Debug, clap::Args)]
pub(crate) struct DiagnoseArgs {
    /// Archive to create [default: csvfs-NODE-TIME.tar.gz].
    #[arg(long, value_name = "FILE")]
    out: Option<PathBuf>,
}

pub(crate) fn run(args: DiagnoseArgs, target: &Target, json: bool) -> Result<()> {
    let config = target.enter()?;
    let name = format!("csvfs-{}-{}", config.node, std::time::UNIX_EPOCH.elapsed()?.as_secs());
    let out = std::path::absolute(args.out.unwrap_or_else(|| format!("{name}.tar.gz").into()))?;
    let cannot = || format!("cannot create {}; choose another file with --out", out.display());
    let archive = tempfile::NamedTempFile::new_in(out.parent().with_context(cannot)?).with_context(cannot)?;
    let (work, bar) = (tempfile::tempdir()?, Bar::new());
    let collected = collect(&work.path().join(&name), &config, &target.config, &bar);
    bar.clear();
    collected?;
    let packed =
        Command::new("tar").args(["-czf", "-", &name]).current_dir(&work).stdout(archive.reopen()?).status();
    ensure!(packed.context("cannot run tar")?.success(), cannot());
    archive.persist_noclobber(&out).with_context(cannot)?;
    let path = out.to_string_lossy();
    output::result(json, &json!({ "path": path }), &path);
    eprintln!(
        "The archive contains names, addresses and logs, but none of the cluster's keys, passwords or tokens."
    );
    Ok(())
}

fn collect(dir: &Path, config: &LocalConfig, config_path: &Path, bar: &Bar) -> Result<()> {
    use std::os::unix::fs::DirBuilderExt;
    fs::DirBuilder::new().mode(0o700).create(dir)?;
    let part = |name: &str, first: &[&OsStr], words: &str| {
        bar.show(format!("collecting {name}"), None);
        let mut file = File::create(dir.join(name))?;
        let mut words = first.iter().copied().chain(words.split_whitespace().map(OsStr::new));
        let mut command = Command::new(words.next().unwrap_or_default());
        command.args(words).stdin(Stdio::null()).stdout(file.try_clone()?).stderr(file.try_clone()?);
        match Running::with_stdio(&mut command).and_then(|part| part.finish(Some(PART_LIMIT), || false)) {
            Ok(_) => Ok(()),
            Err(error) => writeln!(file, "{error}"),
        }
    };
    let own = std::env::current_exe()?;
    OF_CSVCTL.iter().try_for_each(|(name, words)| {
        part(name, &[own.as_ref(), "--config".as_ref(), config_path.as_ref()], words)
    })?;
    OF_HOST.iter().try_for_each(|(name, words)| part(name, &[], words))?;
    for name in
        ["events.jsonl", "events.jsonl.1"].into_iter().filter(|name| config.state_dir.join(name).exists())
    {
        part(name, &["cat".as_ref(), config.state_dir.join(name).as_ref()], "")?;
    }
    fs::write(dir.join("config.txt"), format!("{config:#?}\n"))?;
    let db = database(config);
    Ok(fs::write(dir.join("database.json"), db.unwrap_or_else(|error| format!("{error:#}")))?)
}

fn database(config: &LocalConfig) -> Result<String> {
    let mut db = node::ask_socket(&node::socket(config), request::Db {}, PART_LIMIT)?;
    for (name, value) in db.resources.values_mut().flat_map(|resource| &mut resource.properties) {
        if !PLAIN_PROPERTIES.contains(&name.trim_end_matches(|c: char| c.is_ascii_digit())) {
            NOT_SHOWN.clone_into(value);
        }
    }
    Ok(serde_json::to_string_pretty(&db)?)
}
