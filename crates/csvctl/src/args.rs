//! Forms of arguments that several commands take: switches, durations, lists of names, `KEY=VALUE`.

use anyhow::Context as _;
use clap::ValueEnum;
use clap::builder::PossibleValue;
pub(crate) use csv_api_client::text::key_value;
use csv_node_tools::is_secret;
use csv_types::input;
pub(crate) use csv_types::input::{duration_ms, duration_text};
use std::collections::BTreeMap;
use std::io::{BufRead, Read};

/// Limit for files and standard input; more than any request can carry.
const TEXT_BYTES_MAX: usize = 1 << 20;

/// On or off.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Switch {
    On,
    Off,
}

impl Switch {
    pub(crate) fn is_on(self) -> bool {
        self == Switch::On
    }
}

impl ValueEnum for Switch {
    fn value_variants<'a>() -> &'a [Switch] {
        &[Switch::On, Switch::Off]
    }

    fn to_possible_value(&self) -> Option<PossibleValue> {
        let [name, aliases @ ..] = if self.is_on() { input::ON } else { input::OFF };
        Some(PossibleValue::new(name).aliases(aliases))
    }
}

/// Makes the keywords of all arguments ignore case, also in subcommands.
pub(crate) fn ignoring_case(command: clap::Command) -> clap::Command {
    let relax = |argument: clap::Arg| {
        let takes_values = argument.get_action().takes_values();
        argument.ignore_case(takes_values)
    };
    command.mut_args(relax).mut_subcommands(ignoring_case)
}

/// A secret as an argument, which everybody on the machine can read, or `-` for a line of standard input.
///
/// # Errors
/// There is no line, or it cannot be read.
pub(crate) fn secret(given: String) -> anyhow::Result<String> {
    if given != "-" {
        return Ok(given);
    }
    let mut line = Vec::new();
    if std::io::stdin()
        .lock()
        .take(TEXT_BYTES_MAX as u64)
        .read_until(b'\n', &mut line)
        .context("reading standard input")?
        == 0
    {
        anyhow::bail!("\"-\" reads a line from standard input, but standard input is empty");
    }
    // A password may end with a space.
    Ok(input::decode(&line).context("reading standard input")?.trim_end_matches(['\r', '\n']).to_owned())
}

/// Reads a text that the user supplies, such as a certificate or a request body.
pub(crate) fn read_text(from: impl Read) -> std::io::Result<String> {
    Ok(input::decode(&read_bytes(from)?)?)
}

pub(crate) fn read_bytes(from: impl Read) -> std::io::Result<Vec<u8>> {
    let mut bytes = Vec::new();
    if from.take(TEXT_BYTES_MAX as u64 + 1).read_to_end(&mut bytes)? > TEXT_BYTES_MAX {
        return Err(std::io::Error::other(format!("it has more than {TEXT_BYTES_MAX} bytes")));
    }
    Ok(bytes)
}

/// Pairs as a map. What is a secret may be given as `-`, see [`secret`].
///
/// # Errors
/// A key is given twice.
pub(crate) fn unique(pairs: Vec<(String, String)>) -> anyhow::Result<BTreeMap<String, String>> {
    let mut map = BTreeMap::new();
    for (key, value) in pairs {
        anyhow::ensure!(!map.contains_key(&key), "{key} is given twice; give it once");
        let value = if is_secret(&key) { secret(value)? } else { value };
        map.insert(key, value);
    }
    Ok(map)
}

/// Names between commas; the empty text is the empty list.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct Names(pub(crate) Vec<String>);

/// See [`Names`].
pub(crate) fn names(text: &str) -> Result<Names, String> {
    if text.is_empty() {
        return Ok(Names::default());
    }
    let names: Vec<String> = text.split(',').map(|name| name.trim().to_owned()).collect();
    if names.iter().any(String::is_empty) {
        return Err("the list contains an empty name; check the commas".to_owned());
    }
    Ok(Names(names))
}

pub(crate) fn read_file(path: &std::path::Path) -> anyhow::Result<String> {
    std::fs::File::open(path).and_then(read_text).with_context(|| format!("cannot read {}", path.display()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn durations_are_read_as_they_are_written() {
        for (text, ms) in [
            ("500ms", 500),
            ("5s", 5_000),
            ("3m", 180_000),
            ("1h", 3_600_000),
            ("1h30m", 5_400_000),
            ("2d1ms", 172_800_001),
            ("0s", 0),
        ] {
            assert_eq!(duration_ms(text), Ok(ms), "{text}");
            assert_eq!(duration_text(ms), text);
        }
        for ms in (0..3).flat_map(|i| [999, 60_001, 86_399_999, 900_000].map(|ms| ms * (i + 1))) {
            assert_eq!(duration_ms(&duration_text(ms)), Ok(ms));
        }
        assert_eq!(duration_ms("90m"), Ok(5_400_000));
        for text in ["", "5", "s", "5x", "-5s", "1,5h", "99999999999999999999s", "99999999999999d"] {
            assert!(duration_ms(text).is_err(), "{text}");
        }
    }

    #[test]
    fn lists_and_pairs_are_checked() {
        assert_eq!(names("n1, n2").unwrap().0, ["n1", "n2"]);
        assert!(names("").unwrap().0.is_empty());
        assert!(names("n1,").is_err());
        assert_eq!(key_value("a=b=c"), Ok(("a".into(), "b=c".into())));
        assert!(key_value("a").is_err() && key_value("=a").is_err());
        let twice = unique(vec![("a".into(), "1".into()), ("a".into(), "2".into())]);
        assert!(twice.unwrap_err().to_string().contains("twice"));
    }
}
