//! The ways to an array by iSCSI: the host logs in to all its portals, at each boot again, and multipath makes one device of all ways to
//! a LUN. That takes a handful of commands of open-iscsi and multipath-tools, which do not ask for what is there already.

use super::{is_wanted, systemctl};
use crate::facts::{self as host, Lun, try_run};
use crate::terminal::say;
use anyhow::{Context, bail, ensure};
use csv_api_client::text::table;
use csv_sys::child::Output;
use csv_sys::child::RunError;
use std::collections::BTreeSet;
use std::fs;
use std::path::Path;
use std::time::{Duration, Instant};

const MULTIPATH_FILE: &str = "/etc/multipath.conf";
/// Without a word multipath takes only disks that it was told of.
const MULTIPATH_TEXT: &str = "defaults {\n\tfind_multipaths yes\n\tuser_friendly_names yes\n}\n";
/// open-iscsi asks a silent portal again and again for two minutes.
const LOGIN_LIMIT: Duration = Duration::from_secs(180);
/// For disks to appear and to be combined.
const FOUND_LIMIT: Duration = Duration::from_secs(180);
/// Whoever waits for longer is told for what.
const SILENT_MAX: Duration = Duration::from_secs(2);
const LOOK_EVERY: Duration = Duration::from_secs(1);

/// A target by one of its portals.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
struct Way {
    /// Where it listens, as open-iscsi writes it: `10.92.1.9:3260`.
    portal: String,
    /// The target's name (IQN).
    target: String,
}

/// `csvctl host setup iscsi`.
pub fn set_up(portals: &[String], yes: bool) -> anyhow::Result<()> {
    let mut ways = BTreeSet::new();
    for portal in portals {
        say(format_args!("discovering targets at {portal}"));
        match iscsiadm(&["-m", "discovery", "-t", "sendtargets", "-o", "nonpersistent", "-p", portal]) {
            Ok(said) => ways.extend(said.lines().filter_map(way)),
            Err(why) => say(format_args!("discovery failed at {portal}: {why}")),
        }
    }
    ensure!(
        !ways.is_empty(),
        "no portal reported a target for this host; check the cabling, and that the array allows the \
         initiator name in /etc/iscsi/initiatorname.iscsi"
    );
    let has_multipath = Path::new(MULTIPATH_FILE).exists();
    for Way { portal, target } in &ways {
        say(format_args!("{target} via {portal}: log in now and at each boot"));
    }
    if !has_multipath {
        say(format_args!("{MULTIPATH_FILE}: create it, so that all paths to a LUN form one device"));
    }
    if !yes && !is_wanted()? {
        bail!("nothing was changed; use `--yes` to apply the changes without confirmation");
    }
    if !has_multipath {
        fs::write(MULTIPATH_FILE, MULTIPATH_TEXT)
            .with_context(|| format!("cannot write {MULTIPATH_FILE}"))?;
        ensure!(
            systemctl(&["restart", "multipathd.service"])?,
            "multipathd does not start; install multipath-tools, or see `journalctl -u multipathd`"
        );
    }
    let failed = ways.iter().filter(|way| !log_in(way)).count();
    show_luns(&ways)?;
    ensure!(
        failed == 0,
        "{failed} of {} logins failed (see above); fix the cause and run this command again",
        ways.len()
    );
    Ok(())
}

fn iscsiadm(args: &[&str]) -> Result<String, String> {
    let hint = |error: RunError| match error {
        RunError::NotStarted { .. } => format!("{error}: install open-iscsi"),
        RunError::TimedOut { .. } | RunError::Cancelled { .. } | RunError::Wait { .. } => error.to_string(),
    };
    try_run("iscsiadm", args, LOGIN_LIMIT).map_err(hint).and_then(Output::ok)
}

/// A line such as `10.92.1.9:3260,1 iqn.2024-01.org.csvfs:storage`.
fn way(line: &str) -> Option<Way> {
    let (portal, target) = line.split_once(' ')?;
    let (portal, _group) = portal.rsplit_once(',')?;
    Some(Way { portal: portal.to_owned(), target: target.trim().to_owned() })
}

/// Tells what it does, and whether the host is logged in.
fn log_in(way: &Way) -> bool {
    let Way { portal, target } = way;
    let node = ["-m", "node", "-T", target, "-p", portal];
    let with = |more: &[&str]| iscsiadm(&[&node[..], more].concat()).map(drop);
    // It may be known already, and then stays as it is.
    let is_known = with(&[]).is_ok();
    let done = if is_known { Ok(()) } else { with(&["-o", "new"]) }
        .and_then(|()| with(&["-o", "update", "-n", "node.startup", "-v", "automatic"]))
        .and_then(|()| if is_logged_in(way) { Ok(()) } else { with(&["--login"]) });
    match &done {
        Ok(()) => say(format_args!("logged in to {target} via {portal}")),
        Err(why) => say(format_args!("cannot log in to {target} via {portal}: {why}")),
    }
    done.is_ok()
}

fn is_logged_in(way: &Way) -> bool {
    // Without any session it fails.
    let sessions = iscsiadm(&["-m", "session"]).unwrap_or_default();
    sessions.lines().any(|line| is_session_of(line, way))
}

/// A line such as `tcp: [1] 10.92.1.9:3260,1 iqn.2024-01.org.csvfs:storage (non-flash)`.
fn is_session_of(line: &str, way: &Way) -> bool {
    let mut words = line.split_whitespace().skip(2);
    let portal = words.next().and_then(|portal| portal.rsplit_once(',')).map(|(portal, _group)| portal);
    portal == Some(way.portal.as_str()) && words.next() == Some(way.target.as_str())
}

/// Waits until the ways to each LUN are one device, and prints them.
fn show_luns(ways: &BTreeSet<Way>) -> anyhow::Result<()> {
    let (began, mut is_told) = (Instant::now(), false);
    let luns = loop {
        let mut luns = host::luns();
        luns.retain(|lun| lun.transport == "iscsi");
        let waited = began.elapsed();
        if !luns.is_empty() && luns.iter().all(is_combined) || waited >= FOUND_LIMIT {
            break luns;
        }
        if waited >= SILENT_MAX && !std::mem::replace(&mut is_told, true) {
            say(format_args!("waiting for the LUNs to appear and for multipath to combine their paths"));
        }
        std::thread::sleep(LOOK_EVERY);
    };
    ensure!(!luns.is_empty(), "the array presents no LUN to this host; check its access lists");
    let mut rows = vec![["DEVICE", "SIZE", "PATHS", "MODEL"].map(str::to_owned).to_vec()];
    for lun in &luns {
        let device = lun.device().map_or_else(|| "-".to_owned(), |device| device.display().to_string());
        let size = format!("{} MiB", lun.bytes >> 20);
        rows.push(vec![device, size, lun.paths.len().to_string(), lun.model.clone()]);
    }
    say(format_args!("{}", table(&rows).trim_end()));
    let portals = ways.iter().map(|way| &way.portal).collect::<BTreeSet<_>>().len();
    if portals == 1 {
        say(format_args!("there is only one path: if it fails, I/O is redirected through another node"));
    }
    ensure!(
        luns.iter().all(is_combined),
        "multipath did not combine the paths within {} s; run `csvctl cluster validate` to check \
         {MULTIPATH_FILE}, and see `journalctl -u multipathd`",
        FOUND_LIMIT.as_secs()
    );
    Ok(())
}

fn is_combined(lun: &Lun) -> bool {
    lun.paths.len() < 2 || lun.paths.iter().all(|path| path.multipath.is_some())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn targets_and_sessions_are_read_as_open_iscsi_prints_them() {
        let found = way("[fe80::9]:3260,2 iqn.2024-01.org.csvfs:storage\n").unwrap();
        assert_eq!(
            (found.portal.as_str(), found.target.as_str()),
            ("[fe80::9]:3260", "iqn.2024-01.org.csvfs:storage")
        );
        assert_eq!(way("iscsiadm: No portals found"), None);
        let session = "tcp: [12] 10.92.1.9:3260,1 iqn.2024-01.org.csvfs:storage (non-flash)";
        let by = |portal: &str, target: &str| Way { portal: portal.into(), target: target.into() };
        assert!(is_session_of(session, &by("10.92.1.9:3260", "iqn.2024-01.org.csvfs:storage")));
        assert!(!is_session_of(session, &by("10.92.1.9:3260", "iqn.2024-01.org.csvfs:stor")));
        assert!(!is_session_of(session, &by("10.92.2.9:3260", "iqn.2024-01.org.csvfs:storage")));
        assert!(!is_session_of("iscsiadm: No active sessions.", &by("x", "y")));
    }
}
