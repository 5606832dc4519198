//! Sizes and durations.

use serde::de::{self, Deserialize, Deserializer};

/// Each unit's spellings in lower case, with its value in bytes or milliseconds.
type Units = [(&'static [&'static str], u64)];

const MIB: u64 = 1 << 20;
/// `GB` is binary too, as in Windows and Hyper-V.
const SIZES: &Units = &[
    (&["t", "tb", "tib"], 1 << 40),
    (&["g", "gb", "gib"], 1 << 30),
    (&["m", "mb", "mib"], MIB),
    (&["k", "kb", "kib"], 1 << 10),
    (&["b", "byte", "bytes"], 1),
];
const DURATIONS: &Units = &[
    (&["d", "day", "days"], 86_400_000),
    (&["h", "hr", "hrs", "hour", "hours"], 3_600_000),
    (&["m", "min", "mins", "minute", "minutes"], 60_000),
    (&["s", "sec", "secs", "second", "seconds"], 1_000),
    (&["ms", "msec"], 1),
];
const SIZE_FORM: &str = "expected a size, such as 512M, 40 GB or 1.5T";
const DURATION_FORM: &str = "expected a number with its unit, such as 500ms, 30s, 90min or 1.5h";
const TOO_LARGE: &str = "the value is too large";

/// The unit in which a value is stored, which is also the unit of a bare number.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Unit {
    Bytes,
    Mib,
    Milliseconds,
    Seconds,
    Minutes,
    Days,
}

impl Unit {
    /// The unit that ends the name of a setting or property, as in `memory_mib`.
    #[must_use]
    pub fn of_key(key: &str) -> Option<Unit> {
        match key.rsplit_once('_')?.1 {
            "mib" => Some(Unit::Mib),
            "ms" => Some(Unit::Milliseconds),
            "s" => Some(Unit::Seconds),
            _ => None,
        }
    }

    /// Reads a size or duration as a whole number of this unit.
    ///
    /// # Errors
    /// The text has another form, is not a whole number of this unit, or does not fit `T`.
    pub fn parse<T: TryFrom<u64>>(self, text: &str) -> Result<T, String> {
        let count = text.trim().parse().or_else(|_| {
            let (value, factor, name) = match self {
                Unit::Bytes => (size_bytes(text)?, 1, "bytes"),
                Unit::Mib => (size_bytes(text)?, MIB, "MiB"),
                Unit::Milliseconds => (duration_ms(text)?, 1, "milliseconds"),
                Unit::Seconds => (duration_ms(text)?, 1_000, "seconds"),
                Unit::Minutes => (duration_ms(text)?, 60_000, "minutes"),
                Unit::Days => (duration_ms(text)?, 86_400_000, "days"),
            };
            exact(value.into(), factor.into(), name)
        })?;
        T::try_from(count).map_err(|_| TOO_LARGE.to_owned())
    }

    /// A parser for a command-line argument.
    pub fn parser<T: TryFrom<u64>>(self) -> impl Fn(&str) -> Result<T, String> + Clone {
        move |text| self.parse(text)
    }

    /// A parser for a command-line argument with inclusive bounds.
    pub fn parser_within(self, min: u64, max: u64) -> impl Fn(&str) -> Result<u64, String> + Clone {
        move |text| match self.parse(text)? {
            value if (min..=max).contains(&value) => Ok(value),
            value => Err(format!("{value} is outside {min} to {max}")),
        }
    }

    /// Reads a JSON or TOML field that is a number of this unit, or a string with its own unit.
    ///
    /// # Errors
    /// As for [`Unit::parse`], or the number does not fit `T`.
    pub fn deserialize<'de, D: Deserializer<'de>, T: Deserialize<'de>>(self, from: D) -> Result<T, D::Error> {
        let mut value = serde_json::Value::deserialize(from)?;
        if let Some(text) = value.as_str() {
            let invalid = |why| de::Error::custom(format!("invalid value {text:?}: {why}"));
            value = self.parse::<u64>(text).map_err(invalid)?.into();
        }
        T::deserialize(value).map_err(de::Error::custom)
    }
}

/// A decimal number times its unit, as an exact fraction.
struct Term {
    numerator: u128,
    denominator: u128,
    unit: u64,
}

/// Takes a number and its unit off the front of `rest`.
fn take_term(rest: &mut &str, units: &Units, form: &str) -> Result<Term, String> {
    if rest.contains(',') {
        return Err("a comma is ambiguous; use a decimal point, and no thousands separator".to_owned());
    }
    let mut take = |wanted: fn(char) -> bool| {
        let (taken, after) = rest.split_at(rest.find(|c| !wanted(c)).unwrap_or(rest.len()));
        *rest = after.trim_start();
        taken
    };
    let number = take(|c| c.is_ascii_digit() || c == '.');
    let unit = take(char::is_alphabetic).to_lowercase();
    let unit = units.iter().find(|(names, _)| names.contains(&unit.as_str())).ok_or(form)?.1;
    let (whole, fraction) = number.split_once('.').unwrap_or((number, ""));
    let digits: u64 = format!("{whole}{fraction}").parse().map_err(|_| form)?;
    let denominator = fraction.bytes().try_fold(1_u64, |power, _| power.checked_mul(10)).ok_or(form)?;
    Ok(Term { numerator: u128::from(digits) * u128::from(unit), denominator: denominator.into(), unit })
}

fn exact(numerator: u128, denominator: u128, name: &str) -> Result<u64, String> {
    if !numerator.is_multiple_of(denominator) {
        return Err(format!("expected a whole number of {name}"));
    }
    u64::try_from(numerator / denominator).map_err(|_| TOO_LARGE.to_owned())
}

/// Fractions of `G` and `T` are rounded up to whole MiB, since most of them are not even a whole number of bytes.
fn size_bytes(text: &str) -> Result<u64, String> {
    let mut rest = text.trim();
    let Term { numerator, denominator, unit } = take_term(&mut rest, SIZES, SIZE_FORM)?;
    if !rest.is_empty() {
        return Err(SIZE_FORM.to_owned());
    }
    let step = if unit > MIB { denominator * u128::from(MIB) } else { 1 };
    exact(numerator.next_multiple_of(step), denominator, "bytes")
}

/// Reads a duration such as `90min`, `1.5 h` or `1h30m`, in milliseconds.
///
/// # Errors
/// The text has another form, or no unit.
pub fn duration_ms(text: &str) -> Result<u64, String> {
    let (mut rest, mut sum) = (text.trim(), 0_u64);
    loop {
        let term = take_term(&mut rest, DURATIONS, DURATION_FORM)?;
        sum = sum.checked_add(exact(term.numerator, term.denominator, "milliseconds")?).ok_or(TOO_LARGE)?;
        if rest.is_empty() {
            return Ok(sum);
        }
    }
}

/// Writes a duration as [`duration_ms`] reads it.
#[must_use]
pub fn duration_text(mut ms: u64) -> String {
    if ms == 0 {
        return "0s".to_owned();
    }
    let mut text = String::new();
    for &(names, unit) in DURATIONS {
        if ms >= unit {
            text += &format!("{}{}", ms / unit, names[0]);
            ms %= unit;
        }
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn values_are_converted_to_the_stored_unit() {
        for (unit, text, value) in [
            (Unit::Mib, "4096", 4096_u64),
            (Unit::Mib, "4G", 4096),
            (Unit::Mib, " 4096m\r\n", 4096),
            (Unit::Mib, "4\u{a0}GiB", 4096),
            (Unit::Mib, ".5g", 512),
            (Unit::Mib, "1.1G", 1127),
            (Unit::Bytes, "4096", 4096),
            (Unit::Bytes, "40 GB", 40 << 30),
            (Unit::Bytes, "1.5T", 3 << 39),
            (Unit::Milliseconds, "30", 30),
            (Unit::Milliseconds, "30S", 30_000),
            (Unit::Seconds, "90min", 5400),
            (Unit::Seconds, "1.5h", 5400),
            (Unit::Minutes, "1 hour 30 minutes", 90),
            (Unit::Days, "48h", 2),
        ] {
            assert_eq!(unit.parse(text), Ok(value), "{text:?}");
        }
    }

    #[test]
    fn ambiguous_and_inexact_values_are_refused_with_the_cause() {
        for (unit, text, cause) in [
            (Unit::Mib, "1,5G", "comma"),
            (Unit::Mib, "4,096", "comma"),
            (Unit::Mib, "4.096", "a size"),
            (Unit::Mib, "4 096M", "a size"),
            (Unit::Mib, "1.2.3G", "a size"),
            (Unit::Mib, "1G1", "a size"),
            (Unit::Mib, "-1G", "a size"),
            (Unit::Mib, "", "a size"),
            (Unit::Mib, "5s", "a size"),
            (Unit::Mib, "1.5M", "whole number of MiB"),
            (Unit::Bytes, "4G", "too large"),
            (Unit::Bytes, "18446744073709551615T", "too large"),
            (Unit::Seconds, "1500ms", "whole number of seconds"),
            (Unit::Seconds, "1h30", "its unit"),
            (Unit::Seconds, "99999999999999d", "too large"),
        ] {
            let error = unit.parse::<u32>(text).unwrap_err();
            assert!(error.contains(cause), "{text:?}: {error}");
        }
        assert!(Unit::Seconds.parser_within(0, 3600)("2h").unwrap_err().contains("0 to 3600"));
    }
}
