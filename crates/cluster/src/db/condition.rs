//! Commands that are valid only for the state from which they were computed.

use super::{Batch, ClusterDb, Command};

impl ClusterDb {
    /// Makes `command` conditional: it is refused unless the properties `keys` still have the values that they have in this
    /// database, or are still absent. A node's database lags behind its own commands, and a command that timed out may still be
    /// applied, so an unconditional report could overwrite a newer one.
    #[must_use]
    pub fn unless_changed(&self, keys: &[&str], command: Command) -> Command {
        let expect_properties =
            keys.iter().map(|&key| (key.to_owned(), self.properties.get(key).cloned())).collect();
        Command::Batch(Batch { expect_properties, commands: vec![command], ..Batch::default() })
    }

    /// Sets or removes a property, [unless it has changed](Self::unless_changed).
    #[must_use]
    pub fn replace_property(&self, key: &str, value: Option<String>) -> Command {
        self.unless_changed(&[key], Command::Property { key: key.to_owned(), value })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::db::Refused;
    use crate::db::tests::Bed;

    fn set(key: &str, value: Option<&str>) -> Command {
        Command::Property { key: key.into(), value: value.map(Into::into) }
    }

    #[test]
    fn a_replacement_is_applied_only_to_the_value_that_it_was_computed_from() {
        let values = [None, Some(""), Some("1"), Some("2")];
        for (before, meanwhile) in values.iter().flat_map(|before| values.map(|other| (*before, other))) {
            for new in [None, Some("new")] {
                let mut bed = Bed::nodes(1);
                bed.apply(set("key", before)).unwrap();
                let late = bed.db.replace_property("key", new.map(Into::into));
                bed.apply(set("key", meanwhile)).unwrap();
                let refusal = bed.apply(late).err();
                let expected = if meanwhile == before {
                    (None, new)
                } else {
                    (Some(Refused::Changed { name: "key".into() }), meanwhile)
                };
                assert_eq!((refusal, bed.db.properties.get("key").map(String::as_str)), expected);
            }
        }
    }

    #[test]
    fn a_change_of_any_named_property_refuses_the_command() {
        for changed in ["a", "b"] {
            let mut bed = Bed::nodes(1);
            let late = bed.db.unless_changed(&["a", "b"], set("answer", Some("1")));
            bed.ok(set(changed, Some("1")));
            assert_eq!(bed.apply(late), Err(Refused::Changed { name: changed.into() }));
            assert!(!bed.db.properties.contains_key("answer"));
        }
    }
}
