//! Adds patterns to LVM's `global_filter`. Those of Proxmox VE and of the administrator stay.

use crate::facts::{System, lvm};
use crate::setup::replace_file;
use anyhow::{Context, bail};
use std::fs;

/// Restores the file unless LVM then reports the previous patterns and the new ones.
pub(super) fn add(system: &dyn System, patterns: &[&str]) -> anyhow::Result<()> {
    let path = system.path(lvm::defining_file(system).unwrap_or(lvm::CONFIG));
    let before = fs::read_to_string(&path).with_context(|| format!("cannot read {}", path.display()))?;
    let previous = lvm::global_filter(system);
    replace_file(&path, &with_patterns(&before, patterns))?;
    let checked = previous.and_then(|mut expected| {
        expected.extend(patterns.iter().map(ToString::to_string));
        let found = lvm::global_filter(system)?;
        if found == expected { Ok(()) } else { Err(format!("LVM then reported the filter {found:?}")) }
    });
    if let Err(why) = checked {
        replace_file(&path, &before)?;
        bail!(
            "cannot extend global_filter in {}: {why}. The file was restored; append {} manually",
            path.display(),
            quoted(patterns)
        );
    }
    Ok(())
}

pub(super) fn quoted(patterns: &[&str]) -> String {
    patterns.iter().map(|pattern| format!("\"{pattern}\"")).collect::<Vec<_>>().join(", ")
}

fn with_patterns(text: &str, patterns: &[&str]) -> String {
    let added = quoted(patterns);
    let Some(range) = lvm::value_range(text) else {
        // LVM merges sections of the same name, which Proxmox VE relies on too.
        return format!(
            "{text}\ndevices {{\n\t# Hides attached csvfs disks.\n\tglobal_filter = [{added}]\n}}\n"
        );
    };
    let value = &text[range.clone()];
    let extended = match lvm::scan(value).0.last() {
        None => format!("[{added}]"),
        Some(_) if !value.starts_with('[') => format!("[{value}, {added}]"),
        Some(last) => {
            let (head, tail) = value.split_at(last.end + 1);
            format!("{head}, {added}{tail}")
        }
    };
    format!("{}{extended}{}", &text[..range.start], &text[range.end..])
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::fake_host::FakeHost;

    #[test]
    fn patterns_are_appended_to_every_form_of_the_value() {
        for (value, extended) in [
            ("[\"r|a|\",\"r|b|\"]", "[\"r|a|\",\"r|b|\", \"r|x|\"]"),
            ("[\n\"r|a|\" # \"b\"\n]", "[\n\"r|a|\", \"r|x|\" # \"b\"\n]"),
            ("\"r|a|\"", "[\"r|a|\", \"r|x|\"]"),
            ("[ ]", "[\"r|x|\"]"),
        ] {
            let file =
                |value: &str| format!("devices {{\n# global_filter = []\nglobal_filter = {value}\n}}\n");
            assert_eq!(with_patterns(&file(value), &["r|x|"]), file(extended));
        }
    }

    #[test]
    fn the_file_that_sets_the_filter_is_changed() {
        let host = FakeHost::new();
        host.write(lvm::CONFIG, "# global_filter = [ \"a|.*|\" ]");
        add(&host, &["r|x|"]).unwrap();
        assert_eq!(lvm::global_filter(&host).unwrap(), ["r|x|"]);
        let general = host.read(lvm::CONFIG);
        host.write("/etc/lvm/lvmlocal.conf", "devices {\nglobal_filter = [\"r|a|\"]\n}\n");
        add(&host, &["r|y|"]).unwrap();
        assert_eq!(lvm::global_filter(&host).unwrap(), ["r|a|", "r|y|"]);
        assert_eq!(host.read(lvm::CONFIG), general);
    }

    #[test]
    fn a_change_without_effect_is_undone() {
        let host = FakeHost::proxmox();
        let before = host.read(lvm::CONFIG);
        host.write("/output/lvmconfig", "global_filter=\"r|elsewhere|\"\n");
        let error = add(&host, &["r|x|"]).unwrap_err().to_string();
        assert!(error.contains("was restored") && error.contains("r|elsewhere|"), "{error}");
        assert_eq!(host.read(lvm::CONFIG), before);
    }
}
