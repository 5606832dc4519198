//! libvirt lets a guest move only if all its files are on a shared file system, and knows some by their names. csvfs is not
//! among them. Since libvirt 11 its `qemu.conf` can name directories that are shared all the same.

use super::{is_wanted, systemctl};
use crate::terminal::say;
use anyhow::{Context, bail};
use csv_resource::types::libvirt::{CONFIG, GRAMMAR, SHARED_KEY};
use std::fs;
use std::io::{self, Write};
use std::os::unix::fs::OpenOptionsExt;
use std::path::Path;

/// What has to read the file again. Guests go on while they do.
const SERVICES: [&str; 2] = ["virtqemud.service", "libvirtd.service"];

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
    let text = match look(dir)? {
        Standing::Absent => bail!("{CONFIG} does not exist; install libvirt first (libvirt-daemon-system)"),
        Standing::Shared => {
            say(format_args!("{CONFIG} already lists {} as shared; nothing to do", dir.display()));
            return Ok(());
        }
        Standing::TooOld => bail!(
            "this libvirt version cannot be configured with shared directories; the one in Debian 13 can. \
             Until you upgrade, migrate guests with `virsh migrate --live --unsafe`, which is safe on a \
             cluster volume if their disks have cache='none'"
        ),
        Standing::ToChange(text) => text,
    };
    say(format_args!(
        "{CONFIG}: add {} to {SHARED_KEY} and restart libvirt; guests keep running.",
        dir.display()
    ));
    if !yes && !is_wanted()? {
        bail!("nothing was changed; use `--yes` to apply the changes without confirmation");
    }
    let new = format!("{CONFIG}.csvfs");
    let permissions = fs::metadata(CONFIG)?.permissions();
    // It may have passwords in it.
    let _left = fs::remove_file(&new);
    let file = fs::File::options().write(true).create_new(true).mode(0o600).open(&new);
    file.and_then(|mut file| file.write_all(text.as_bytes()))
        .with_context(|| format!("cannot write {new}"))?;
    fs::set_permissions(&new, permissions)?;
    fs::rename(&new, CONFIG).with_context(|| format!("cannot replace {CONFIG}"))?;
    // One of them is there, and runs while somebody needs it.
    for service in SERVICES {
        if systemctl(&["is-active", "--quiet", service])? && !systemctl(&["restart", service])? {
            bail!("{CONFIG} was changed, but {service} failed to restart; see `journalctl -u {service}`");
        }
    }
    say(format_args!("done; repeat this on every node that guests can migrate to"));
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
