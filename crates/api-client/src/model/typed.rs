//! Deserializers for request fields that take values as users type them.

use csv_types::input::{self, Unit};
use serde::de::{Deserialize, Deserializer, Error};
use serde_json::Value;
use utoipa::ToSchema;

/// A value that is stored as text.
#[derive(Debug, serde::Serialize, ToSchema)]
#[serde(untagged)]
pub enum Scalar {
    Text(String),
    Number(f64),
    Switch(bool),
}

/// The value of a property, or null to remove it.
#[derive(Debug, serde::Serialize, ToSchema)]
pub struct PropertyValue(pub Option<Scalar>);

/// A number in the unit that the field's name ends with, or a text with its own unit, such as `40 GB` or `90min`.
#[derive(Debug, serde::Serialize, ToSchema)]
#[serde(untagged)]
pub enum Quantity {
    Number(u32),
    Text(String),
}

/// Rewrites the field, or each value if it is a map, and then reads it as a `T`.
fn rewritten<'de, D: Deserializer<'de>, T: Deserialize<'de>>(
    from: D,
    rewrite: impl Fn(&Value) -> Option<Value>,
) -> Result<T, D::Error> {
    let apply = |value: Value| rewrite(&value).unwrap_or(value);
    let value = Value::deserialize(from)?;
    let value = if let Value::Object(map) = value {
        map.into_iter().map(|(key, value)| (key, apply(value))).collect()
    } else {
        apply(value)
    };
    T::deserialize(value).map_err(D::Error::custom)
}

pub(super) fn scalar<'de, D: Deserializer<'de>, T: Deserialize<'de>>(from: D) -> Result<T, D::Error> {
    rewritten(from, |value| match value.as_f64() {
        // Some clients write every number with a decimal point.
        Some(number) if value.is_f64() => Some(number.to_string().into()),
        _ => (value.is_number() || value.is_boolean()).then(|| value.to_string().into()),
    })
}

pub(super) fn keyword<'de, D: Deserializer<'de>, T: Deserialize<'de>>(from: D) -> Result<T, D::Error> {
    rewritten(from, |value| Some(input::keyword(value.as_str()?).into()))
}

pub(super) fn switch<'de, D: Deserializer<'de>, T: Deserialize<'de>>(from: D) -> Result<T, D::Error> {
    rewritten(from, |value| Some(input::switch(value.as_str()?).ok()?.into()))
}

pub(super) fn trimmed<'de, D: Deserializer<'de>, T: Deserialize<'de>>(from: D) -> Result<T, D::Error> {
    rewritten(from, |value| Some(input::trim(value.as_str()?).into()))
}

/// A text stands for a list with one entry.
pub(super) fn list<'de, D: Deserializer<'de>, T: Deserialize<'de>>(from: D) -> Result<T, D::Error> {
    rewritten(from, |value| Some(vec![value.as_str()?].into()))
}

/// Null is how a patch clears the field.
pub(super) fn or_empty<'de, D: Deserializer<'de>, T: Deserialize<'de> + Default>(
    from: D,
) -> Result<T, D::Error> {
    Option::deserialize(from).map(Option::unwrap_or_default)
}

pub(super) fn pem<'de, D: Deserializer<'de>, T: Deserialize<'de>>(from: D) -> Result<T, D::Error> {
    rewritten(from, |value| {
        Some(value.as_str()?.split('\n').map(input::trim).collect::<Vec<_>>().join("\n").into())
    })
}

pub(super) fn mib<'de, D: Deserializer<'de>, T: Deserialize<'de>>(from: D) -> Result<T, D::Error> {
    Unit::Mib.deserialize(from)
}

pub(super) fn seconds<'de, D: Deserializer<'de>, T: Deserialize<'de>>(from: D) -> Result<T, D::Error> {
    Unit::Seconds.deserialize(from)
}

pub(super) fn days<'de, D: Deserializer<'de>, T: Deserialize<'de>>(from: D) -> Result<T, D::Error> {
    Unit::Days.deserialize(from)
}

pub(super) fn milliseconds<'de, D: Deserializer<'de>, T: Deserialize<'de>>(from: D) -> Result<T, D::Error> {
    Unit::Milliseconds.deserialize(from)
}

#[cfg(test)]
mod tests {
    use crate::model::*;
    use serde_json::{from_value, json};

    #[test]
    fn properties_take_numbers_and_booleans_but_no_lists() {
        let spec = |properties| from_value::<VmSpec>(json!({ "properties": properties }));
        let typed = spec(json!({ "memory_mib": 512, "cpus": 2.0, "sandbox": true, "nic": null })).unwrap();
        assert_eq!(
            json!(typed.properties),
            json!({ "memory_mib": "512", "cpus": "2", "sandbox": "true", "nic": null })
        );
        assert!(spec(json!({ "disk": ["/a"] })).is_err());
    }

    #[test]
    fn keywords_units_and_pem_are_read_as_typed() {
        let certificate = json!({ "chain_pem": "\u{feff}A \r\nB\r\n", "key_pem": "K" });
        let web = json!({ "roles": { "Ops": "Operate" }, "session_s": "8h", "certificate": certificate });
        let web: WebSpec = from_value(web).unwrap();
        assert_eq!((web.roles.unwrap()["Ops"], web.session_s), (Role::Operate, Some(28_800)));
        assert_eq!(web.certificate.unwrap().chain_pem, "A\nB\n");
        assert_eq!(from_value::<WebSpec>(json!({ "session_s": null })).unwrap(), WebSpec::default());
        assert_eq!(from_value::<DiskSpec>(json!({ "size_mib": "40 GB" })).unwrap().size_mib, 40 << 10);
    }

    #[test]
    fn switches_lists_and_times_of_day_are_read_as_typed() {
        let group = |body| from_value::<GroupSpec>(body);
        assert_eq!(
            group(json!({ "online": "Yes", "persistent": "off", "failback": "22:00 - 4:30" })).unwrap(),
            group(json!({ "online": true, "persistent": false, "failback": "22:00-04:30" })).unwrap()
        );
        assert!(group(json!({ "online": "maybe" })).is_err());
        assert!(group(json!({ "failback": "22:00-4:3" })).is_err());
        assert!(from_value::<QuorumSpec>(json!({ "votes": { "n1": "True" } })).unwrap().votes["n1"]);
        let mail = json!({ "server_url": "smtp://mail", "from": "a@x", "to": "b@x; c@x" });
        assert_eq!(from_value::<Mail>(mail).unwrap().to, ["b@x; c@x"]);
        let oidc = json!({ "issuer": "https://i", "client_id": "c ", "client_secret": "s\r\n" });
        let Oidc { client_id, client_secret, .. } = from_value(oidc).unwrap();
        assert_eq!([client_id, client_secret], ["c", "s"]);
    }
}
