//! How multipath is set up, from the configuration that is in force.

use super::command::Asker;
use super::{MultipathFacts, MultipathSetting};
use csv_sys::child::Output;
use std::fs;
use std::path::Path;

const FILE: &str = "/etc/multipath.conf";
const DIR: &str = "/etc/multipath/conf.d";
/// What csvfs has an opinion about.
const KEYS: [&str; 3] = ["find_multipaths", "reservation_key", "fast_io_fail_tmo"];
/// The section of the settings that apply to iSCSI paths only.
pub const ISCSI_PROTOCOL: &str = "scsi:iscsi";
/// multipath's default for `fast_io_fail_tmo`, in seconds.
const FAST_IO_FAIL_DEFAULT_S: u64 = 5;

/// The `recovery_tmo` that csvd gives iSCSI sessions with multipath paths, in seconds: the general `fast_io_fail_tmo`.
/// `None` when the configuration lets multipathd set it. Reads files only, so it never waits for multipathd.
#[must_use]
pub fn iscsi_recovery_s() -> Option<u64> {
    recovery_s(&settings(&(fs::read_to_string(FILE).unwrap_or_default() + &snippets(Path::new(DIR)))))
}

fn recovery_s(settings: &[MultipathSetting]) -> Option<u64> {
    let time = |section: &str| {
        let found = settings.iter().find(|one| one.key == "fast_io_fail_tmo" && one.section == section);
        found.map(|one| one.value.as_str())
    };
    let general = time("overrides").or_else(|| time("defaults")).and_then(|value| value.parse().ok());
    matches!(time(ISCSI_PROTOCOL), Some("0" | "off"))
        .then(|| general.filter(|seconds| *seconds > 0).unwrap_or(FAST_IO_FAIL_DEFAULT_S))
}

/// Asks multipathd, which knows what it works with; where it does not run, `multipath`, which reads the files
/// as multipathd would; else the files are read here.
pub(super) fn facts(asker: &Asker) -> MultipathFacts {
    // Without a daemon the first one answers with an error or, in some releases, with nothing.
    let sources: [(&str, &[&str]); 2] =
        [("multipathd", &["show", "config", "local"]), ("multipath", &["-T"])];
    for (program, args) in sources {
        let Ok(text) = asker.ask(program, args).and_then(Output::ok) else { continue };
        if text.contains("defaults {") {
            let settings = with_late_key(settings(&text), &snippets(Path::new(DIR)));
            return MultipathFacts { source: program.to_owned(), settings };
        }
    }
    match fs::read_to_string(FILE) {
        Ok(text) => {
            let text = text + &snippets(Path::new(DIR));
            MultipathFacts { source: FILE.to_owned(), settings: settings(&text) }
        }
        Err(_) => MultipathFacts::default(),
    }
}

/// Adds the `reservation_key` of files that a running multipathd has not read yet: csvd has it read them
/// before a volume needs that.
fn with_late_key(mut settings: Vec<MultipathSetting>, files: &str) -> Vec<MultipathSetting> {
    let is_key =
        |setting: &MultipathSetting| setting.key == "reservation_key" && setting.section == "defaults";
    if !settings.iter().any(is_key) {
        settings.extend(self::settings(files).into_iter().filter(is_key));
    }
    settings
}

/// The files that multipath reads after its own, in their order.
fn snippets(dir: &Path) -> String {
    let entries = fs::read_dir(dir).into_iter().flatten().filter_map(|entry| Some(entry.ok()?.path()));
    let mut files: Vec<_> =
        entries.filter(|path| path.extension().is_some_and(|end| end == "conf")).collect();
    files.sort();
    files.iter().filter_map(|file| Some(format!("\n{}", fs::read_to_string(file).ok()?))).collect()
}

/// Settings of a configuration in the words of multipath.conf(5). The last one of a section counts.
fn settings(text: &str) -> Vec<MultipathSetting> {
    let mut found: Vec<MultipathSetting> = Vec::new();
    let mut sections: Vec<String> = Vec::new();
    for line in text.lines() {
        let line = line.trim();
        if line.is_empty() || line.starts_with(['#', '!']) {
            continue;
        }
        if let Some(name) = line.strip_suffix('{') {
            sections.push(name.trim().to_owned());
            continue;
        }
        if line.starts_with('}') {
            sections.pop();
            continue;
        }
        let (key, value) = line.split_once(char::is_whitespace).unwrap_or((line, ""));
        let value = value.trim().trim_matches('"').to_owned();
        if sections.len() > 1 && matches!(key, "vendor" | "wwid" | "type") {
            // What the rest of the section is about.
            sections.truncate(2);
            sections[1] = value;
        } else if KEYS.contains(&key) {
            let section = sections.last().cloned().unwrap_or_default();
            found.retain(|known| (known.key.as_str(), &known.section) != (key, &section));
            found.push(MultipathSetting { section, key: key.to_owned(), value });
        }
    }
    found
}

#[cfg(test)]
mod tests {
    use super::*;

    fn is(section: &str, key: &str, value: &str) -> MultipathSetting {
        MultipathSetting { section: section.into(), key: key.into(), value: value.into() }
    }

    #[test]
    fn what_multipathd_prints_is_understood() {
        let text = include_str!("samples/multipathd-config-local.txt");
        let wanted = [is("defaults", "fast_io_fail_tmo", "5"), is("defaults", "find_multipaths", "on")];
        assert_eq!(settings(text), wanted);
    }

    #[test]
    fn what_people_write_is_understood() {
        let text = "# mine\ndefaults {\n\tfind_multipaths no\n find_multipaths   yes\n}\n\
            devices {\n device {\n vendor \"LIO-ORG\"\n product \".*\"\n fast_io_fail_tmo off\n }\n}\n\
            multipaths {\n multipath {\n wwid 3600\n reservation_key 0x7b\n }\n}\n\
            defaults {\n reservation_key file\n}\n";
        let wanted = [
            is("defaults", "find_multipaths", "yes"),
            is("LIO-ORG", "fast_io_fail_tmo", "off"),
            is("3600", "reservation_key", "0x7b"),
            is("defaults", "reservation_key", "file"),
        ];
        assert_eq!(settings(text), wanted);
    }

    #[test]
    fn a_key_that_multipathd_has_not_read_yet_counts() {
        let package = include_str!("../../../../packaging/multipath.conf");
        let file = is("defaults", "reservation_key", "file");
        assert_eq!(with_late_key(vec![], package), [file]);
        let own = vec![is("defaults", "reservation_key", "0x7b")];
        assert_eq!(with_late_key(own.clone(), package), own);
    }

    #[test]
    fn the_package_leaves_the_iscsi_recovery_time_to_csvd() {
        let package = include_str!("../../../../packaging/multipath.conf");
        let time = |own: &str, package: &str| recovery_s(&settings(&format!("{own}\n{package}")));
        let longer = "defaults {\n fast_io_fail_tmo 25\n}";
        assert_eq!(time("", package), Some(5));
        assert_eq!(time(longer, package), Some(25));
        assert_eq!(time("defaults {\n fast_io_fail_tmo off\n}", package), Some(5));
        assert_eq!(time(longer, ""), None, "multipathd sets it");
    }

    #[test]
    fn snippets_come_in_their_order() {
        let dir = tempfile::tempdir().unwrap();
        for (name, text) in [("b.conf", "second"), ("a.conf", "first"), ("c.conf~", "no")] {
            fs::write(dir.path().join(name), text).unwrap();
        }
        assert_eq!(snippets(dir.path()), "\nfirst\nsecond");
        assert_eq!(snippets(&dir.path().join("none")), "");
    }
}
