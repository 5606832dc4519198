//! Applies a site's map to the bridges and read-only disks of a VM. Nothing here does I/O.
//!
//! A map for one VM can also name a single card, as `CARD/BRIDGE`. That keeps the way back exact where two bridges have become one.

use crate::Result;
use crate::snapshots::schedule::load;
use csv_api_client::model::{Problem, SiteMap, SiteMapEdit};
use csv_cluster::db::ClusterDb;
use csv_vm::references::Bridges;
use std::path::{Component, Path, PathBuf};

pub const KEY: &str = "site-map";
const ENTRIES_MAX: usize = 256;

#[must_use]
pub fn of(db: &ClusterDb) -> SiteMap {
    load(db, KEY).unwrap_or_default()
}

pub fn check_bridge(name: &str) -> Result<()> {
    if (1..=64).contains(&name.len()) && name.bytes().all(|byte| byte.is_ascii_graphic() && byte != b'/') {
        return Ok(());
    }
    Err(Problem::invalid(format!("{name:?} is not the name of a bridge")))
}

pub fn edited(mut map: SiteMap, edit: SiteMapEdit) -> Result<SiteMap> {
    let plain = |path: String| PathBuf::from_iter(Path::new(&path).components()).display().to_string();
    let paths = edit.paths.into_iter().map(|(there, here)| (plain(there), here.map(plain))).collect();
    for (entries, edits) in [(&mut map.bridges, edit.bridges), (&mut map.paths, paths)] {
        entries.retain(|there, _| !edits.contains_key(there));
        entries.extend(edits.into_iter().filter_map(|(there, here)| Some((there, here?))));
    }
    check(&map).map(|()| map)
}

fn check(map: &SiteMap) -> Result<()> {
    if map.bridges.len() + map.paths.len() > ENTRIES_MAX {
        return Err(Problem::invalid(format!(
            "a site map has at most {ENTRIES_MAX} entries; map directories instead of files"
        )));
    }
    map.bridges.iter().flat_map(|(from, to)| [from, to]).try_for_each(|name| check_bridge(name))?;
    let is_plain = |path: &&String| {
        path.starts_with('/')
            && !path.contains(char::is_control)
            && Path::new(path).components().all(|part| part != Component::ParentDir)
    };
    let wrong = map.paths.iter().flat_map(|(from, to)| [from, to]).find(|path| !is_plain(path));
    wrong.map_or(Ok(()), |path| {
        Err(Problem::invalid(format!("{path:?} is not an absolute path without \"..\"")))
    })
}

/// The bridge of each card afterwards.
#[must_use]
pub fn bridges(map: &SiteMap, cards: &Bridges) -> Bridges {
    let mapped = |(card, bridge): (&String, &String)| {
        (
            card.clone(),
            map.bridges
                .get(&format!("{card}/{bridge}"))
                .or(map.bridges.get(bridge))
                .unwrap_or(bridge)
                .clone(),
        )
    };
    cards.iter().map(mapped).collect()
}

/// The entries that put these cards back where they were.
pub(crate) fn reversed(before: &Bridges, after: &Bridges) -> Bridges {
    let changed = before.iter().zip(after.values()).filter(|((_, old), new)| old != new);
    changed.map(|((card, old), new)| (format!("{card}/{new}"), old.clone())).collect()
}

/// The longest entry applies.
pub(crate) fn path(map: &SiteMap, path: &Path) -> Option<PathBuf> {
    let matches = map.paths.iter().filter_map(|(from, to)| Some((to, path.strip_prefix(from).ok()?)));
    let (to, rest) = matches.min_by_key(|(_, rest)| rest.iter().count())?;
    Some(Path::new(to).iter().chain(rest).collect())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn pairs(pairs: &[(&str, &str)]) -> Bridges {
        pairs.iter().map(|(from, to)| ((*from).to_owned(), (*to).to_owned())).collect()
    }

    #[test]
    fn an_edit_changes_only_its_entries_however_a_path_is_spelt() {
        let map = SiteMap { bridges: pairs(&[("a", "x"), ("b", "y")]), paths: pairs(&[("/iso", "/old")]) };
        let edit = SiteMapEdit {
            bridges: [("a".into(), None)].into(),
            paths: [("/iso/".into(), Some("/new//".into()))].into(),
        };
        assert_eq!(
            edited(map, edit).unwrap(),
            SiteMap { bridges: pairs(&[("b", "y")]), paths: pairs(&[("/iso", "/new")]) }
        );
    }

    #[test]
    fn bridges_that_become_one_are_told_apart_on_the_way_back() {
        let map = SiteMap { bridges: pairs(&[("a", "x"), ("b", "x")]), ..SiteMap::default() };
        let before = pairs(&[("nic", "a"), ("nic1", "b"), ("nic2", "x")]);
        let after = bridges(&map, &before);
        assert_eq!(after, pairs(&[("nic", "x"), ("nic1", "x"), ("nic2", "x")]));
        assert_eq!(bridges(&SiteMap { bridges: reversed(&before, &after), ..map }, &after), before);
    }

    #[test]
    fn paths_are_mapped_by_whole_names() {
        let mut map = SiteMap {
            paths: pairs(&[("/c/iso/", "/d"), ("/c/iso/a.iso", "/e/b.iso")]),
            ..SiteMap::default()
        };
        let found = ["/c/iso/x/y.iso", "/c/iso/a.iso", "/c/isos/y.iso"]
            .map(|file| path(&map, file.as_ref()).map(PathBuf::into_os_string));
        assert_eq!(found, [Some("/d/x/y.iso".into()), Some("/e/b.iso".into()), None]);
        map.bridges.extend((2..ENTRIES_MAX).map(|number| (format!("br{number}"), "x".to_owned())));
        assert!(check(&map).is_ok());
        map.bridges.insert("one-more".into(), "x".into());
        assert!(
            check(&map).is_err()
                && check(&SiteMap { paths: pairs(&[("/a", "/b/../c")]), ..SiteMap::default() }).is_err()
        );
    }
}
