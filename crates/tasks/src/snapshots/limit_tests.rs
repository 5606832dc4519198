//! Work that takes more than one call to a coordinator.
#![expect(clippy::wildcard_enum_match_arm, reason = "each script expects only a few requests")]

use super::diff::Diff;
use super::sets;
use super::sets::tests::part;
use super::store::Store;
use crate::schedules::testbed::Leader;
use csv_api_client::model::{FileChange, Problem};
use csv_types::snapshot::{Change, RefusalKind, Reply, Request};
use parking_lot::Mutex;
use std::sync::Arc;

#[test]
fn a_diff_of_any_size_comes_in_pages() {
    const RANGES: u64 = (1 << 20) + 4096;
    let node = Leader::scripted(|_, request| match request {
        Request::Files { key, .. } => Reply::Files { files: vec![(key.name.clone(), RANGES)], next: None },
        Request::Compare { offset, .. } => Reply::Changes {
            changes: (*offset..offset + 4096)
                .map(|offset| Change { offset, len: 1, is_hole: false })
                .collect(),
            next: Some(offset + 4096).filter(|next| *next < RANGES),
        },
        _ => Reply::Taken(Box::default()),
    });
    let (old, new) = (Some(part("A", "old", 1).key()), part("A", "new", 2).key());
    let diff = Diff { store: Store { node: &node, volume: "A" }, old, new, sources: Default::default() };
    let mut files = Vec::new();
    let first = diff.page(None).unwrap().append_to(&mut files);
    let mut next = first.clone();
    while let Some(cursor) = next {
        next = diff.page(Some(&cursor)).unwrap().append_to(&mut files);
    }
    assert_eq!(
        Vec::from_iter(files.iter().map(|file| file.change)),
        [FileChange::Added, FileChange::Removed]
    );
    assert!(files[0].ranges.iter().map(|range| range.offset_bytes).eq(0..RANGES));
    assert!(Problem::from(diff.whole().unwrap_err()).next.contains("/changes"));
    assert!(Problem::from(diff.page(Some("x")).unwrap_err()).detail.contains("cursor"));
    let replaced = Diff { new: part("A", "new", 3).key(), ..diff };
    assert!(Problem::from(replaced.page(first.as_deref()).unwrap_err()).detail.contains("replaced"));
}

#[test]
fn a_snapshot_polls_its_volumes_in_turn_and_reports_the_slowest() {
    let script =
        Mutex::new([("A", Some(10)), ("B", Some(60)), ("A", Some(20)), ("B", None), ("A", None)].into_iter());
    let node = Leader::scripted(move |volume, request| {
        let Request::Finish(_) = request else { return Reply::Done };
        let (expected, percent) = script.lock().next().unwrap();
        assert_eq!(volume, expected);
        percent.map_or(Reply::Taken(Box::default()), |percent| Reply::Working { percent })
    });
    let (paths, shown) =
        (["A", "B"].map(|volume| (volume.into(), vec!["f".into()])).into(), Mutex::new(Vec::new()));
    let parts =
        sets::take(&node, &sets::Wanted::default(), &paths, &mut (), &|percent| shown.lock().push(percent));
    assert_eq!((parts.unwrap().len(), shown.into_inner()), (2, vec![10, 20, 100]));
}

#[test]
fn interrupted_work_is_started_three_times() {
    let calls = Arc::new(Mutex::new(0));
    let counted = calls.clone();
    let node = Leader::scripted(move |_, _| {
        *counted.lock() += 1;
        Reply::Refused(RefusalKind::Interrupted.because("try again"))
    });
    let problem = Store { node: &node, volume: "A" }.clone_to("a", ("A", "b"), &drop).unwrap_err();
    assert_eq!((*calls.lock(), problem.detail.as_str()), (3, "A: try again"));
}
