//! The ways in which programs reach files, each of which can be left out.

use anyhow::Context as _;
use std::collections::BTreeSet;

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Way {
    /// pread(2) and pwrite(2) with `O_DIRECT`, besides those without.
    Direct,
    /// Asynchronous reads and writes.
    Aio,
    /// Shared mappings of whole pages that nobody else changes.
    Map,
    /// `O_APPEND`.
    Append,
    Copy,
    /// fallocate(2): space, zeros and holes.
    Allocate,
    Truncate,
    Attributes,
    /// flock(2), POSIX and open-file-description locks around changes.
    Locks,
    /// Names that come, go and change.
    Names,
    /// Shared mappings of a page to which another node appends.
    MapBeside,
    /// Asynchronous reads of files that other nodes make longer.
    AioGrowing,
}

/// Name of each, and whether it is used when nothing is said. What other nodes append comes late to the
/// others, as docs/semantics.md says, and the checker takes that for a fault.
const WAYS: &[(&str, Way, bool)] = &[
    ("direct", Way::Direct, true),
    ("aio", Way::Aio, true),
    ("map", Way::Map, true),
    ("append", Way::Append, true),
    ("copy", Way::Copy, true),
    ("allocate", Way::Allocate, true),
    ("truncate", Way::Truncate, true),
    ("attributes", Way::Attributes, true),
    ("locks", Way::Locks, true),
    ("names", Way::Names, true),
    ("map-beside", Way::MapBeside, true),
    ("aio-growing", Way::AioGrowing, false),
];

/// Those that are used.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Ways(BTreeSet<Way>);

impl Ways {
    /// From `CSV_TEST_WAYS`: names with commas between, `all`, or nothing for those that a volume promises.
    ///
    /// # Errors
    /// There is no such way.
    pub fn chosen() -> anyhow::Result<Ways> {
        Ways::parse(std::env::var("CSV_TEST_WAYS").ok().as_deref())
    }

    /// Every way, also those that no volume keeps up with.
    #[must_use]
    pub fn all() -> Ways {
        Ways(WAYS.iter().map(|row| row.1).collect())
    }

    #[must_use]
    pub fn without(mut self, way: Way) -> Ways {
        self.0.remove(&way);
        self
    }

    fn parse(text: Option<&str>) -> anyhow::Result<Ways> {
        let Some(text) = text else {
            return Ok(Ways(WAYS.iter().filter(|row| row.2).map(|row| row.1).collect()));
        };
        if text == "all" {
            return Ok(Ways::all());
        }
        let known = || WAYS.iter().map(|row| row.0).collect::<Vec<_>>().join(", ");
        let one = |name: &str| {
            let row = WAYS.iter().find(|row| row.0 == name);
            row.map(|row| row.1)
                .with_context(|| format!("CSV_TEST_WAYS: no way {name:?}; there are {}", known()))
        };
        text.split(',').filter(|name| !name.is_empty()).map(one).collect::<anyhow::Result<_>>().map(Ways)
    }

    #[must_use]
    pub fn has(&self, way: Way) -> bool {
        self.0.contains(&way)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ways_are_chosen_by_name() {
        let few = Ways::parse(Some("aio,locks")).unwrap();
        assert!(few.has(Way::Aio) && few.has(Way::Locks) && !few.has(Way::Map));
        assert!(Ways::parse(Some("teleport")).unwrap_err().to_string().contains("map-beside"));
        assert!(Ways::parse(Some("all")).unwrap().has(Way::MapBeside));
    }
}
