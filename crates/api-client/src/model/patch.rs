//! Edits that name only what they change.

use serde::{Deserialize, Serialize};
use serde_json::{Map, Value};
use utoipa::ToSchema;

/// The body of a PATCH, with fields of the same path's PUT. A field that is left out stays as it is, and `null` clears it.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize, ToSchema)]
#[schema(value_type = Object)]
pub struct Patch(pub Map<String, Value>);

impl Patch {
    /// Names the fields of `spec` that have a value.
    #[must_use]
    pub fn of(spec: &impl Serialize) -> Patch {
        let mut fields = fields_of(spec);
        fields.retain(|_, value| !value.is_null() && value.as_array().is_none_or(|list| !list.is_empty()));
        Patch(fields)
    }

    #[must_use]
    pub fn sets(&self, field: &str) -> bool {
        self.0.get(field).is_some_and(|value| !value.is_null())
    }

    /// Clears a field, unless the patch names it.
    pub fn clear(&mut self, field: &str) {
        self.0.entry(field).or_insert(Value::Null);
    }

    /// The fields of `to` after the edit.
    #[must_use]
    pub fn apply(&self, to: &impl Serialize) -> Map<String, Value> {
        let mut fields = fields_of(to);
        for (name, value) in &self.0 {
            // A null for an absent field stays, so that a misspelt name is reported.
            if !value.is_null() || fields.remove(name).is_none() {
                fields.insert(name.clone(), value.clone());
            }
        }
        fields
    }
}

fn fields_of(object: &impl Serialize) -> Map<String, Value> {
    serde_json::to_value(object).and_then(serde_json::from_value).unwrap_or_default()
}
