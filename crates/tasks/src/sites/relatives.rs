//! Finds files that a destination already has, and that share blocks with those to be sent: those of a VM's template, original or
//! siblings, or its own under earlier names. The choice decides only how much is sent.

use crate::snapshots::sets::Part;
use crate::snapshots::store::{Outcome, Store};
use csv_file_helper::replication::Sources;
use csv_types::snapshot::{Change, DIRECTORY};
use rangemap::RangeSet;
use std::collections::BTreeMap;

/// The VMs that are compared with a new one.
const CANDIDATES_MAX: usize = 1024;
/// Of each comparison. The rest of a more fragmented file counts as not shared.
const RANGES_MAX: usize = 4096;
/// A relative that has this much of the data ends the search.
const ENOUGH_PERCENT: u64 = 90;

/// The files of the snapshot to be sent.
pub(crate) struct Files<'a> {
    store: Store<'a>,
    part: &'a Part,
    /// The ranges with data, by path.
    data: BTreeMap<String, RangeSet<u64>>,
}

fn path_in(part: &Part, path: &str) -> String {
    format!("{DIRECTORY}/{}/{path}", part.label().name)
}

fn bytes(ranges: &RangeSet<u64>) -> u64 {
    ranges.iter().map(|range| range.end - range.start).sum()
}

/// The newest snapshot of each VM among `shared`, which are oldest first. Templates come first, and then VMs of the same size.
fn candidates<'a>(new: &Part, shared: &[&'a Part]) -> Vec<&'a Part> {
    let newest =
        BTreeMap::from_iter(shared.iter().filter_map(|part| Some((part.label().vm.as_ref()?.id, *part))));
    let mut all = Vec::from_iter(newest.into_values());
    all.sort_by_key(|part| {
        let is_template = part.label().vm.as_ref().is_some_and(crate::config::templates::is_template);
        (!is_template, part.snapshot.bytes != new.snapshot.bytes)
    });
    all.truncate(CANDIDATES_MAX);
    all
}

impl<'a> Files<'a> {
    /// Those that `base` lacks.
    pub(crate) fn of(store: Store<'a>, part: &'a Part, base: Option<&Part>) -> Outcome<Files<'a>> {
        let known = base.map(|base| store.files(&base.key())).transpose()?.unwrap_or_default();
        let mut data = BTreeMap::new();
        for path in store.files(&part.key())?.into_keys().filter(|path| !known.contains_key(path)) {
            let mut ranges = RangeSet::new();
            store.compare(None, &path_in(part, &path), |Change { offset, len, is_hole }| {
                ranges.extend((!is_hole && len > 0).then_some(offset..offset + len));
                true
            })?;
            data.extend((!ranges.is_empty()).then_some((path, ranges)));
        }
        Ok(Files { store, part, data })
    }

    fn shared_bytes(&self, path: &str, other: &str) -> Outcome<u64> {
        let (mut shared, mut count) = (self.data[path].clone(), 0);
        self.store.compare(Some(other), &path_in(self.part, path), |Change { offset, len, .. }| {
            count += 1;
            shared.remove(offset..if count < RANGES_MAX { offset + len.max(1) } else { u64::MAX });
            count < RANGES_MAX
        })?;
        Ok(bytes(&shared))
    }

    /// For each file, the one of `base` that shares the most with it. Also returns the sum of those bytes.
    pub(crate) fn sources(&self, base: &Part) -> Outcome<(Sources, u64)> {
        let (mut sources, mut sum) = (Sources::new(), 0);
        let others = if self.data.is_empty() { BTreeMap::new() } else { self.store.files(&base.key())? };
        for path in self.data.keys() {
            let mut best = (0, None);
            for other in others.keys().filter(|other| !others.contains_key(path) || *other == path) {
                best = best.max((self.shared_bytes(path, &path_in(base, other))?, Some(other)));
            }
            let source = best.1.filter(|other| best.0 > 0 && *other != path);
            sources.extend(source.map(|other| (path.clone(), other.clone())));
            sum += best.0;
        }
        Ok((sources, sum))
    }

    /// The one of `shared` that has the most of their blocks. One that is deleted meanwhile has none.
    pub(super) fn nearest<'b>(&self, shared: &[&'b Part]) -> Option<&'b Part> {
        let (all, mut best) = (self.data.values().map(bytes).sum::<u64>(), (0, None));
        for part in candidates(self.part, shared) {
            if best.0 * 100 >= all * ENOUGH_PERCENT {
                break;
            }
            let sum = self.sources(part).map_or(0, |(_, sum)| sum);
            best = if sum > best.0 { (sum, Some(part)) } else { best };
        }
        best.1
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::snapshots::sets::tests::part;
    use csv_types::snapshot::VmLabel;

    #[test]
    fn the_likeliest_relatives_are_compared_first_and_each_vm_once() {
        let of = |vm: usize, name: &str, bytes, is_template: bool| {
            let mut part = part("V", name, 1);
            let properties = [(csv_types::groups::TEMPLATE.to_owned(), is_template.to_string())].into();
            let id = Some(uuid::Uuid::from_u128(vm as u128));
            part.snapshot.label.vm = Some(VmLabel { id, properties, ..VmLabel::default() });
            part.snapshot.bytes = bytes;
            part
        };
        let mut all = Vec::from_iter((0..CANDIDATES_MAX).map(|vm| of(vm, "other", 1, false)));
        all.extend([of(5000, "old", 7, false), of(5000, "sibling", 7, false), of(5001, "template", 3, true)]);
        let found = candidates(&of(9000, "new", 7, false), &Vec::from_iter(&all));
        let names = Vec::from_iter(found.iter().take(3).map(|part| part.label().name.as_str()));
        assert_eq!((names, found.len()), (vec!["template", "sibling", "other"], CANDIDATES_MAX));
    }
}
