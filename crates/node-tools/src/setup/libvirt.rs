//! libvirt lets a guest move only if all its files are on a shared file system, and knows some by their names. csvfs is not
//! among them. Since libvirt 11 its `qemu.conf` can name directories that are shared nevertheless. With SELinux, guests also
//! need a boolean to open files on a volume.

use super::{is_wanted, replace_file, systemctl};
use crate::facts::selinux::{self, BOOLEAN};
use crate::facts::{Asker, System};
use crate::terminal::say;
use anyhow::{Context, anyhow, bail, ensure};
use csv_sys::child::Output;
use csv_vm::libvirt::{CONFIG, GRAMMAR, SHARED_KEY};
use std::fs;
use std::io;
use std::path::Path;
use std::time::Duration;

/// What has to read the file again. Guests go on while they do.
const SERVICES: [&str; 2] = ["virtqemud.service", "libvirtd.service"];
/// A permanent change rebuilds the policy.
const SETSEBOOL_LIMIT: Duration = Duration::from_secs(300);

/// How libvirt stands with the directory of the volumes.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Standing {
    /// There is no libvirt.
    Absent,
    /// Guests can move.
    Shared,
    /// They cannot until this is the file's text.
    ToChange(String),
    /// This libvirt has no word for it.
    TooOld,
}

/// Looks how libvirt is set up for volumes below `dir`.
///
/// # Errors
/// The file cannot be read.
pub(crate) fn look(dir: &Path) -> anyhow::Result<Standing> {
    match fs::read_to_string(CONFIG) {
        Ok(text) => {
            let grammar = fs::read_to_string(GRAMMAR).unwrap_or_default();
            Ok(standing(&text, &grammar, &dir.display().to_string()))
        }
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(Standing::Absent),
        Err(error) => Err(error).with_context(|| format!("cannot read {CONFIG}")),
    }
}

/// `csvctl host setup libvirt`.
pub fn set_up(dir: &Path, yes: bool) -> anyhow::Result<()> {
    let confirm = || if yes { Ok(true) } else { is_wanted() };
    apply(&Asker::default(), look(dir)?, dir, confirm)
}

fn apply(
    system: &dyn System,
    standing: Standing,
    dir: &Path,
    confirm: impl FnOnce() -> anyhow::Result<bool>,
) -> anyhow::Result<()> {
    let dir = dir.display();
    ensure!(
        standing != Standing::Absent,
        "{CONFIG} does not exist; install libvirt first (libvirt-daemon-system)"
    );
    // Also in permissive mode, which can end at any time.
    let needs_boolean = selinux::of_libvirt(system).is_some_and(|selinux| !selinux.allows_fuse);
    if needs_boolean {
        say(format_args!(
            "SELinux: turn on {BOOLEAN} permanently, so that guests can open files on volumes."
        ));
    }
    let new_config = if let Standing::ToChange(text) = &standing { Some(text) } else { None };
    if new_config.is_some() {
        say(format_args!("{CONFIG}: add {dir} to {SHARED_KEY} and restart libvirt; guests keep running."));
    }
    let has_changes = needs_boolean || new_config.is_some();
    if has_changes && !confirm()? {
        bail!("nothing was changed; use `--yes` to apply the changes without confirmation");
    }
    if needs_boolean {
        system.run("setsebool", &["-P", BOOLEAN, "on"], SETSEBOOL_LIMIT).and_then(Output::ok).map_err(|why| {
            anyhow!(
                "cannot turn on the SELinux boolean {BOOLEAN}: {why}; check that policycoreutils is installed, and \
                 run this command again as root"
            )
        })?;
    }
    if let Some(text) = new_config {
        replace_file(&system.path(CONFIG), text)?;
        restart()?;
    }
    ensure!(
        standing != Standing::TooOld,
        "this libvirt version cannot be configured with shared directories; the one in Debian 13 can. \
         Until you upgrade, migrate guests with `virsh migrate --live --unsafe`, which is safe on a \
         cluster volume if their disks have cache='none'"
    );
    if has_changes {
        say(format_args!("done; repeat this on every node that guests can migrate to"));
    } else {
        say(format_args!("{CONFIG} already lists {dir} as shared; nothing to do"));
    }
    Ok(())
}

fn restart() -> anyhow::Result<()> {
    // One of them is there, and runs while somebody needs it.
    for service in SERVICES {
        if systemctl(&["is-active", "--quiet", service])? && !systemctl(&["restart", service])? {
            bail!("{CONFIG} was changed, but {service} failed to restart; see `journalctl -u {service}`");
        }
    }
    Ok(())
}

/// How that text of `qemu.conf` stands with the directory.
fn standing(text: &str, grammar: &str, dir: &str) -> Standing {
    // The file as it comes describes each word that its libvirt knows.
    if !text.contains(SHARED_KEY) && !grammar.contains(SHARED_KEY) {
        return Standing::TooOld;
    }
    let quoted = format!("\"{dir}\"");
    let Some((begin, end)) = list(text) else {
        let comment = "All nodes of the csvfs cluster see the same files there: guests can move.";
        return Standing::ToChange(format!(
            "{}\n\n# {comment}\n{SHARED_KEY} = [ {quoted} ]\n",
            text.trim_end()
        ));
    };
    let (before, entries) = (&text[..begin], &text[begin..end]);
    let named = entries.lines().filter(|line| !line.trim_start().starts_with('#'));
    let mut named = named.flat_map(|line| line.split('"').skip(1).step_by(2));
    if named.any(|named| Path::new(dir).starts_with(named)) {
        return Standing::Shared;
    }
    let comma = if entries.contains('"') { "," } else { "" };
    Standing::ToChange(format!("{before} {quoted}{comma}{}", &text[begin..]))
}

/// The place between the brackets of the setting that is in force, in bytes.
fn list(text: &str) -> Option<(usize, usize)> {
    let mut at = 0;
    for line in text.split_inclusive('\n') {
        let is_set =
            line.trim_start().strip_prefix(SHARED_KEY).is_some_and(|rest| rest.trim_start().starts_with('='));
        if is_set {
            let begin = at + text[at..].find('[')? + 1;
            return Some((begin, begin + text[begin..].find(']')?));
        }
        at += line.len();
    }
    None
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::fake_host::FakeHost;

    const DIR: &str = "/ClusterStorage";
    const AS_IT_COMES: &str = "user = \"x\"\n# Text.\n#shared_filesystems = [\n#  \"/path/to/images\"\n#]\n";

    /// What is in force after the change; a second one changes nothing.
    fn changed(text: &str) -> String {
        let Standing::ToChange(new) = standing(text, "", DIR) else { panic!("nothing to change in {text}") };
        assert_eq!(standing(&new, "", DIR), Standing::Shared, "{new}");
        let (begin, end) = list(&new).unwrap();
        new[begin..end].split_whitespace().collect::<Vec<_>>().join(" ")
    }

    #[test]
    fn the_directory_is_added_to_what_is_there() {
        assert_eq!(changed(AS_IT_COMES), "\"/ClusterStorage\"");
        assert_eq!(changed("shared_filesystems = []"), "\"/ClusterStorage\"");
        assert_eq!(changed("shared_filesystems = [ \"/nfs\" ]\n"), "\"/ClusterStorage\", \"/nfs\"");
        let lines = "shared_filesystems=[\n  # \"/ClusterStorage\",\n  \"/a\",\n  \"/b\"\n]\nz = 1\n";
        assert!(changed(lines).starts_with("\"/ClusterStorage\","));
    }

    #[test]
    fn the_selinux_boolean_is_set_whatever_the_file_needs() {
        let host = FakeHost::new();
        let boolean = "/sys/fs/selinux/booleans/virt_use_fusefs";
        for (file, text) in
            [(CONFIG, ""), ("/sys/fs/selinux/enforce", "0"), (boolean, "0 0"), ("/output/setsebool", "")]
        {
            host.write(file, text);
        }
        let run = |standing, yes| {
            apply(&host, standing, Path::new(DIR), || Ok(yes)).map_err(|error| error.to_string())
        };
        assert!(run(Standing::Shared, false).unwrap_err().contains("--yes"));
        assert!(host.calls("setsebool").is_empty());
        run(Standing::Shared, true).unwrap();
        assert!(run(Standing::TooOld, true).unwrap_err().contains("--unsafe"));
        assert_eq!(host.calls("setsebool"), ["setsebool -P virt_use_fusefs on"; 2]);
        host.write("/error/setsebool", "denied");
        assert!(run(Standing::Shared, true).unwrap_err().contains("virt_use_fusefs: denied"));
        host.write(boolean, "1 1");
        run(Standing::Shared, false).unwrap();
    }

    #[test]
    fn what_is_shared_or_cannot_be_is_left_alone() {
        assert_eq!(standing("shared_filesystems = [ \"/ClusterStorage\" ]", "", DIR), Standing::Shared);
        assert_eq!(standing("shared_filesystems = [ \"/\" ]", "", DIR), Standing::Shared);
        assert_eq!(standing("#user = \"root\"\n", "", DIR), Standing::TooOld);
    }

    #[test]
    fn a_file_that_was_kept_from_an_earlier_release_is_changed_too() {
        let grammar = "let storage_entry = str_array_entry \"shared_filesystems\"";
        assert!(matches!(standing("user = \"root\"\n", grammar, DIR), Standing::ToChange(_)));
    }
}
