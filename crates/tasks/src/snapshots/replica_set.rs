//! The replicas that together hold one instant of a VM. Its files on each volume arrive as a snapshot of their own.

use super::sets::Part;
use csv_types::snapshot::{Label, VmLabel, VmPart};
use std::collections::BTreeMap;
use std::path::Path;
use uuid::Uuid;

/// Never empty. Any other replica is a set alone.
#[derive(Debug, Clone)]
pub struct ReplicaSet {
    pub parts: Vec<Part>,
}

#[must_use]
pub fn place_of(label: &Label) -> Option<&VmPart> {
    label.vm.as_ref()?.part.as_ref()
}

#[must_use]
pub fn set_of(label: &Label) -> Uuid {
    place_of(label).map_or(label.id, |place| place.set)
}

/// The path at which a replica has the file `original`.
fn path_in<'a>(label: &'a Label, original: &str) -> Option<&'a String> {
    let is_it = |path: &&String| match place_of(label) {
        Some(place) => Path::new(&place.root).join(path) == Path::new(original),
        None => Path::new(original).ends_with(path),
    };
    label.paths.iter().filter(is_it).max_by_key(|path| path.len())
}

/// True if other replicas have the rest of its VM's files.
#[must_use]
pub fn is_one_of_several(label: &Label) -> bool {
    let mut files = label.vm.iter().filter(|vm| vm.part.is_some()).flat_map(VmLabel::captured);
    files.any(|original| path_in(label, original).is_none())
}

/// Makes each VM wait for the last one before it that has a file at the same place, since only one of them can get that path.
pub fn order_by_paths<'a>(
    vms: impl Iterator<Item = (&'a String, &'a [Part])>,
    after: &mut BTreeMap<String, Vec<String>>,
) {
    let mut last = BTreeMap::new();
    for (vm, parts) in vms {
        let places =
            parts.iter().flat_map(|part| part.label().paths.iter().map(move |path| (&part.volume, path)));
        let earlier = places.filter_map(|place| last.insert(place, vm)).filter(|other| *other != vm);
        after.entry(vm.clone()).or_default().extend(earlier.cloned());
    }
}

impl ReplicaSet {
    /// Oldest first. The order of arrival decides, since the source's clock may be wrong, but each volume has its own.
    #[must_use]
    pub fn all(parts: Vec<Part>) -> Vec<ReplicaSet> {
        let mut by_set = BTreeMap::<Uuid, Vec<Part>>::new();
        parts.into_iter().for_each(|part| by_set.entry(set_of(part.label())).or_default().push(part));
        let mut sets = Vec::from_iter(by_set.into_values().map(|parts| ReplicaSet { parts }));
        let mut volumes = sets.first().into_iter().flat_map(|first| &first.parts).map(|part| &part.volume);
        let common = volumes.find(|volume| sets.iter().all(|set| set.on(volume).is_some())).cloned();
        sets.sort_by_key(|set| {
            let arrival = common.as_ref().and_then(|volume| set.on(volume)?.label().arrival);
            (set.vm().and_then(|vm| vm.site_failovers), arrival, set.label().created_unix_ms)
        });
        sets
    }

    #[must_use]
    pub fn on(&self, volume: &str) -> Option<&Part> {
        self.parts.iter().find(|part| part.volume == volume)
    }

    /// That of its first part. The others differ in their name, ID and paths.
    #[must_use]
    pub fn label(&self) -> &Label {
        self.parts[0].label()
    }

    #[must_use]
    pub fn vm(&self) -> Option<&VmLabel> {
        self.label().vm.as_ref()
    }

    /// The part that has a file of the VM, and its path there.
    #[must_use]
    pub fn find(&self, original: &str) -> Option<(&Part, &String)> {
        self.parts.iter().find_map(|part| Some((part, path_in(part.label(), original)?)))
    }

    /// False while one of its parts is missing.
    #[must_use]
    pub fn is_complete(&self) -> bool {
        self.vm()
            .filter(|vm| vm.part.is_some())
            .is_none_or(|vm| vm.captured().iter().all(|file| self.find(file).is_some()))
    }

    /// One part that stands for the set in the rules of retention.
    pub(crate) fn summary(&self) -> Part {
        let mut first = self.parts[0].clone();
        first.snapshot.is_held = self.parts.iter().any(|part| part.snapshot.is_held);
        first.snapshot.has_lost_files = self.parts.iter().any(|part| part.snapshot.has_lost_files);
        first
    }
}

#[cfg(test)]
pub(crate) mod tests {
    use super::*;
    use crate::snapshots::sets::tests::part;

    /// The replica of the file on `from` of a VM that has `disk.img` on both `A` and `B`.
    pub(crate) fn half(set: u128, from: &str, on: &str) -> Part {
        let id = 2 * set + u128::from(from == "B");
        let mut part = part(on, "s", id);
        let label = &mut part.snapshot.label;
        let place = VmPart {
            set: Uuid::from_u128(set),
            volume: from.into(),
            root: format!("/c/{from}"),
            ..VmPart::default()
        };
        let files = ["/c/A/disk.img", "/c/B/disk.img"].map(|path| (path.to_owned(), path.to_owned())).into();
        label.vm = Some(VmLabel { files, part: Some(place), ..VmLabel::default() });
        (label.paths, label.schedule, label.arrival) =
            (vec!["disk.img".into()], Some("h".into()), id.try_into().ok());
        label.created_unix_ms = set.try_into().unwrap();
        part
    }

    #[test]
    fn parts_of_different_instants_are_never_mixed() {
        for second in ["R", "S"] {
            let sets = ReplicaSet::all(vec![half(2, "A", "R"), half(1, "B", second), half(1, "A", "R")]);
            assert_eq!(Vec::from_iter(sets.iter().map(ReplicaSet::is_complete)), [true, false]);
            let ids = ["/c/A/disk.img", "/c/B/disk.img"]
                .map(|file| sets[0].find(file).unwrap().0.label().id.as_u128());
            assert_eq!(ids, [2, 3]);
        }
        assert!(is_one_of_several(half(1, "A", "R").label()));
    }
}
