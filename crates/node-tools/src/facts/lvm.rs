//! LVM's `global_filter`, which must hide attached disks: they contain the volume groups of guests.

use super::{ASK_LIMIT, System};
use std::fs;
use std::ops::Range;

pub(crate) const CONFIG: &str = "/etc/lvm/lvm.conf";
/// Takes precedence over [`CONFIG`].
const LOCAL_CONFIG: &str = "/etc/lvm/lvmlocal.conf";
const KEY: &str = "global_filter";
/// Reject the device-mapper devices and the loop devices of attached disks.
pub(crate) const REJECTS: [&str; 2] = ["r|^/dev/mapper/csvfs-|", "r|^/dev/loop7...$|"];
/// What LVM reports if no file sets the filter.
const DEFAULT: &str = "a|.*|";

/// What a filter does with attached disks.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Coverage {
    Hidden,
    /// These patterns have to be added.
    Missing(Vec<&'static str>),
    /// It rejects every device that it does not name.
    AllowList,
    /// It has accept patterns and is no allow list. LVM uses a device if any of its names is accepted, such as
    /// `/dev/dm-3`, so adding reject patterns may have no effect.
    Custom,
}

pub(crate) fn coverage(filter: &[String]) -> Coverage {
    let rejects_all = |pattern: &String| {
        pattern.starts_with('r') && matches!(pattern.get(2..pattern.len() - 1), Some(".*" | "^.*$" | ".*/"))
    };
    let is_missing = |reject: &&str| !filter.iter().any(|pattern| pattern == reject);
    let missing: Vec<&str> = REJECTS.into_iter().filter(is_missing).collect();
    if filter.iter().any(rejects_all) {
        Coverage::AllowList
    } else if filter.iter().any(|pattern| pattern.starts_with('a')) {
        Coverage::Custom
    } else if missing.is_empty() {
        Coverage::Hidden
    } else {
        Coverage::Missing(missing)
    }
}

/// The patterns that are in force; none if the filter is not set.
pub(crate) fn global_filter(system: &dyn System) -> Result<Vec<String>, String> {
    let output =
        system.run("lvmconfig", &["--typeconfig", "full", "devices/global_filter"], ASK_LIMIT)?.ok()?;
    let value = value_range(&output).ok_or_else(|| format!("lvmconfig printed no {KEY}: {output}"))?;
    let value = &output[value];
    let filter: Vec<String> = scan(value).0.into_iter().map(|pattern| value[pattern].to_owned()).collect();
    Ok(if filter == [DEFAULT] && defining_file(system).is_none() { Vec::new() } else { filter })
}

/// The configuration file whose filter is in force.
pub(crate) fn defining_file(system: &dyn System) -> Option<&'static str> {
    let sets_it =
        |file: &&str| fs::read_to_string(system.path(file)).is_ok_and(|text| value_range(&text).is_some());
    [LOCAL_CONFIG, CONFIG].into_iter().find(sets_it)
}

/// Where the value of the last assignment is: a list with its brackets, or one string with its quotes.
pub(crate) fn value_range(text: &str) -> Option<Range<usize>> {
    let is_in_comment = |at: usize| text[..at].rsplit('\n').next().is_some_and(|line| line.contains('#'));
    text.rmatch_indices(KEY).filter(|(at, _)| !is_in_comment(*at)).find_map(|(at, _)| {
        let value = text[at + KEY.len()..].trim_start().strip_prefix('=')?.trim_start();
        let start = text.len() - value.len();
        Some(start..start + scan(value).1?)
    })
}

/// Scans the value at the start of `text`. Returns the contents of its strings, and its length if it is complete.
pub(crate) fn scan(text: &str) -> (Vec<Range<usize>>, Option<usize>) {
    let (mut strings, mut bytes) = (Vec::new(), text.bytes().enumerate());
    while let Some((at, byte)) = bytes.next() {
        match byte {
            b'#' => _ = bytes.find(|(_, byte)| *byte == b'\n'),
            b']' => return (strings, Some(at + 1)),
            b'"' | b'\'' => {
                let mut is_escaped = false;
                let closing = bytes.find(|(_, next)| {
                    let closes = *next == byte && !is_escaped;
                    is_escaped = byte == b'"' && *next == b'\\' && !is_escaped;
                    closes
                });
                let Some((end, _)) = closing else { break };
                strings.push(at + 1..end);
                if at == 0 {
                    return (strings, Some(end + 1));
                }
            }
            _ => {}
        }
    }
    (strings, None)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_value_in_force_is_found() {
        for (text, value) in [
            ("\t# global_filter = [ \"a|.*|\" ]\n", None),
            ("global_filter = [ \"r|x|\"", None),
            ("global_filter=\"r|x|\" # \"y\"\n", Some("\"r|x|\"")),
            ("devices { global_filter = ['r|sd[ab]|'] }", Some("['r|sd[ab]|']")),
            ("global_filter=[]\nglobal_filter = [ # ]\n\"r|\\\"]|\" ]\nx=[]", Some("[ # ]\n\"r|\\\"]|\" ]")),
        ] {
            assert_eq!(value_range(text).map(|range| &text[range]), value, "{text}");
        }
    }

    #[test]
    fn filters_are_classified() {
        let of = |filter: &[&str]| coverage(&filter.iter().map(ToString::to_string).collect::<Vec<_>>());
        assert_eq!(of(&["r|/dev/zd.*|", "r", ""]), Coverage::Missing(REJECTS.to_vec()));
        assert_eq!(of(&[REJECTS[0]]), Coverage::Missing(vec![REJECTS[1]]));
        assert_eq!(of(&REJECTS), Coverage::Hidden);
        assert_eq!(of(&["a|^/dev/sda|", "r/.*/"]), Coverage::AllowList);
        assert_eq!(of(&[REJECTS[0], REJECTS[1], "a|.*|"]), Coverage::Custom);
    }
}
