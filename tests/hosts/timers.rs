//! Applies the overrides in timers.txt.

use super::manual::COMMAND_LIMIT;
use super::writer::await_all_direct;
use anyhow::{Context as _, bail};
use csv_cluster::db::Settings;
use csv_tests::guest::Rig;

/// Stands for the saved images in the list of parts.
pub(crate) const SETUP: &str = "setup";
const FILE: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/hosts/timers.txt");
/// csvfs reads these only when it starts.
const READ_AT_START: [&str; 3] = ["lease_ms", "recall_ms", "op_timeout_ms"];

pub(crate) struct Override {
    setting: String,
    value: String,
    reason: String,
}

impl Override {
    pub(crate) fn command(&self) -> String {
        format!("csvctl cluster settings {} {}", self.setting, self.value)
    }

    fn needs_restart(&self) -> bool {
        READ_AT_START.contains(&self.setting.as_str())
    }

    /// A lease cannot be lowered once a volume exists, and the start timeout must exceed it.
    fn is_permanent(&self) -> bool {
        self.needs_restart() || self.setting == "start_timeout_ms"
    }
}

pub(crate) fn overrides(part: &str) -> anyhow::Result<Vec<Override>> {
    let mut found = Vec::new();
    for line in std::fs::read_to_string(FILE).context(FILE)?.lines().filter(|line| !line.starts_with('#')) {
        match line.split_whitespace().collect::<Vec<_>>()[..] {
            [] => {}
            [parts, setting, value, ref reason @ ..] if !reason.is_empty() => {
                if parts.split(',').any(|name| name == part) {
                    found.push(Override {
                        setting: setting.into(),
                        value: value.into(),
                        reason: reason.join(" "),
                    });
                }
            }
            _ => bail!("{FILE}: expected parts, a setting, a value and a reason: {line}"),
        }
    }
    Ok(found)
}

/// Gives a restored cluster the timers of a part, and returns a summary of them.
pub(crate) fn apply(rig: &Rig, part: &str) -> anyhow::Result<String> {
    let (own, mut inherited) = (overrides(part)?, overrides(SETUP)?);
    inherited.retain(|timer| own.iter().all(|other| other.setting != timer.setting));
    let (kept, reset): (Vec<_>, Vec<_>) = inherited.into_iter().partition(Override::is_permanent);
    let defaults = serde_json::to_value(Settings::default())?;
    for timer in reset.into_iter().rev() {
        rig.nodes[0].sh(&Override { value: defaults[&timer.setting].to_string(), ..timer }.command())?;
    }
    own.iter().try_for_each(|timer| rig.nodes[0].sh(&timer.command()).map(drop))?;
    if own.iter().any(Override::needs_restart) {
        for host in &rig.nodes {
            host.start("systemctl restart csvd; csvctl volume wait", COMMAND_LIMIT)?.ok()?;
        }
        await_all_direct(rig)?;
    }
    let mut summary = Vec::new();
    for Override { setting, value, reason } in kept.iter().chain(&own) {
        println!("hosts: {setting} is {value} instead of {}: {reason}", defaults[setting]);
        summary.push(format!("{setting}={value}"));
    }
    Ok(if summary.is_empty() { "default timers".to_owned() } else { summary.join(" ") })
}
