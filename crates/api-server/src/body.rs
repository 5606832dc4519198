//! Reads the JSON body of a request, with errors that name the field.

use crate::Result;
use csv_api_client::model::Problem;
use serde::de::DeserializeOwned;
use serde_json::{Map, Value};

/// What serde says that it has expected, and what users are told.
const EXPECTED: [(&str, &str); 7] = [
    ("u8", "a whole number from 0 to 255"),
    ("u16", "a whole number from 0 to 65535"),
    ("u32", "a whole number from 0 to 4294967295"),
    ("u64", "a whole number from 0"),
    ("a boolean", "true or false"),
    ("a sequence", "a list"),
    ("a map", "an object"),
];

pub(crate) fn parse<B: DeserializeOwned>(body: &[u8]) -> Result<B> {
    let body = csv_types::input::decode(body).map_err(Problem::no_json)?;
    let body = if body.is_empty() { "{}" } else { &body };
    if let ("null", Ok(none)) = (body.trim(), B::deserialize(Value::Null)) {
        return Ok(none);
    }
    read(serde_json::from_str(body).map_err(Problem::no_json)?)
}

pub(crate) fn read<B: DeserializeOwned>(fields: Map<String, Value>) -> Result<B> {
    serde_path_to_error::deserialize(Value::from(fields)).map_err(|error| {
        let why = error.inner().to_string();
        let is_secret = csv_types::hidden::is_secret(&error.path().to_string());
        if let Some((_, expected)) = why.rsplit_once(", expected ").filter(|_| is_secret) {
            return Problem::invalid(format!("{}: expected {expected}", error.path()));
        }
        let plain = |(found, expected): (&str, &str)| {
            let (_, words) = EXPECTED.iter().find(|(of, _)| *of == expected)?;
            Some(format!("expected {words}, not {}", found.split_once(": ")?.1))
        };
        let why = why.rsplit_once(", expected ").and_then(plain).unwrap_or(why);
        let is_in_field = error.path().iter().next().is_some();
        Problem::invalid(if is_in_field { format!("{}: {why}", error.path()) } else { why })
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use csv_api_client::model::WebSpec;

    #[test]
    fn an_error_names_the_field_in_plain_words() {
        let detail = |body: &str| parse::<WebSpec>(body.as_bytes()).unwrap_err().detail;
        assert_eq!(
            detail(r#"{"port": -1}"#),
            "port: expected a whole number from 0 to 65535, not integer `-1`"
        );
        assert_eq!(detail(r#"{"oidc": {"client_secret": 4711}}"#), "oidc.client_secret: expected a string");
        assert!(detail(r#"{"session_s": "soon"}"#).starts_with("session_s: "));
        assert!(detail(r#"{"oidc": {"issuer": "x"}}"#).starts_with("oidc: missing field"));
    }
}
