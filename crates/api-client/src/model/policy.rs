//! The values of group and resource policies, with the parsers that csvctl and the API share.

use csv_types::groups::PRIORITY_MAX;
use csv_types::input::{Unit, keyword};
use serde::de::Error;
use serde::{Deserialize, Deserializer, Serialize, Serializer};
use utoipa::ToSchema;

const PRIORITIES: [(&str, u32); 4] = [("high", 3000), ("medium", 2000), ("low", 1000), ("no-auto-start", 0)];

pub fn priority(text: &str) -> Result<u32, String> {
    if let Some((_, priority)) = PRIORITIES.iter().find(|(word, _)| *word == keyword(text)) {
        return Ok(*priority);
    }
    let number = text.trim().parse().ok().filter(|number| *number <= PRIORITY_MAX);
    number.ok_or_else(|| format!("expected high, medium, low, no-auto-start or 0 to {PRIORITY_MAX}"))
}

/// The form that [`priority`] reads.
pub fn priority_word(priority: u32) -> String {
    let word = PRIORITIES.iter().find(|(_, number)| *number == priority);
    word.map_or_else(|| priority.to_string(), |(word, _)| (*word).to_owned())
}

/// When a group returns to a more preferred node.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub enum Failback {
    Never,
    AtOnce,
    Window { from_minute: u16, to_minute: u16 },
}

pub fn failback(text: &str) -> Result<Failback, String> {
    match keyword(text).as_str() {
        "never" => Ok(Failback::Never),
        "at-once" => Ok(Failback::AtOnce),
        window => {
            let minutes = window.split_once('-').and_then(|(from, to)| Some((minute(from)?, minute(to)?)));
            let (from_minute, to_minute) =
                minutes.ok_or("expected never, at-once or a time window such as 22:00-04:00")?;
            if from_minute == to_minute {
                return Err(
                    "the window starts and ends at the same time; use at-once for the whole day".to_owned()
                );
            }
            Ok(Failback::Window { from_minute, to_minute })
        }
    }
}

/// Minute of the day, from `HH:MM` or `H:MM`.
fn minute(text: &str) -> Option<u16> {
    let (hour, minute) = text.trim().split_once(':').filter(|(_, minute)| minute.len() == 2)?;
    let (hour, minute): (u16, u16) = (hour.parse().ok()?, minute.parse().ok()?);
    (hour < 24 && minute < 60).then_some(hour * 60 + minute)
}

impl TryFrom<String> for Failback {
    type Error = String;

    fn try_from(text: String) -> Result<Failback, String> {
        failback(&text)
    }
}

impl From<Failback> for String {
    fn from(failback: Failback) -> String {
        match failback {
            Failback::Never => "never".to_owned(),
            Failback::AtOnce => "at-once".to_owned(),
            Failback::Window { from_minute, to_minute } => {
                let clock = |minute: u16| format!("{:02}:{:02}", minute / 60, minute % 60);
                format!("{}-{}", clock(from_minute), clock(to_minute))
            }
        }
    }
}

/// Groups of the same class avoid each other.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct AntiAffinity {
    pub class: String,
    /// Stay offline rather than share a node.
    #[serde(default, deserialize_with = "super::typed::switch")]
    pub hard: bool,
}

/// A value, or the word `default`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct OrDefault<T>(pub Option<T>);

impl<T: Serialize> Serialize for OrDefault<T> {
    fn serialize<S: Serializer>(&self, to: S) -> Result<S::Ok, S::Error> {
        match &self.0 {
            Some(value) => value.serialize(to),
            None => to.serialize_str("default"),
        }
    }
}

type Parser<T> = fn(&str) -> Result<T, String>;

pub fn or_default<T>(text: &str, parse: Parser<T>) -> Result<OrDefault<T>, String> {
    let value = (keyword(text) != "default").then(|| parse(text)).transpose();
    value.map(OrDefault).map_err(|why| format!("{why}, or \"default\""))
}

/// The word `never` is 0.
pub fn or_never(text: &str, parse: Parser<u64>) -> Result<u64, String> {
    if keyword(text) == "never" { Ok(0) } else { parse(text).map_err(|why| format!("{why}, or \"never\"")) }
}

pub fn count_or_default(text: &str) -> Result<OrDefault<u32>, String> {
    or_default(text, |text| text.trim().parse().map_err(|_| "expected a number".to_owned()))
}

type Field<'de, D, T> = Result<Option<T>, <D as Deserializer<'de>>::Error>;

fn field<'de, D: Deserializer<'de>, T>(from: D, parse: Parser<T>) -> Field<'de, D, T> {
    let text: Option<String> = super::typed::scalar(from)?;
    text.map(|text| parse(&text).map_err(|why| Error::custom(format!("invalid value {text:?}: {why}"))))
        .transpose()
}

pub(super) fn priority_field<'de, D: Deserializer<'de>>(from: D) -> Field<'de, D, u32> {
    field(from, priority)
}

pub(super) fn count_field<'de, D: Deserializer<'de>>(from: D) -> Field<'de, D, OrDefault<u32>> {
    field(from, count_or_default)
}

pub(super) fn interval_field<'de, D: Deserializer<'de>>(from: D) -> Field<'de, D, OrDefault<u64>> {
    field(from, |text| or_default(text, |text| Unit::Milliseconds.parse(text)))
}

pub(super) fn retry_field<'de, D: Deserializer<'de>>(from: D) -> Field<'de, D, u64> {
    field(from, |text| or_never(text, |text| Unit::Milliseconds.parse(text)))
}
