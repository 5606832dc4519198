//! Applies a site's map to the bridges, VLANs, addresses and read-only disks of a VM. Nothing here does I/O.
//!
//! A map for one VM can also name a single card, as `CARD/BRIDGE` or `CARD/VLAN`, and a single address. That keeps the way back exact
//! where two networks have become one.

use crate::Result;
use csv_api_client::model::{Problem, SiteMap, SiteMapEdit};
use csv_cluster::db::ClusterDb;
use csv_cluster::db::record::{Key, Table};
use csv_vm::devices::VLAN_MAX;
use csv_vm::references::Bridges;
use ipnet::IpNet;
use std::collections::BTreeMap;
use std::net::IpAddr;
use std::path::{Component, Path, PathBuf};
use uuid::Uuid;

pub const OWN: Key<SiteMap> = Key::new("site-map");
/// By the ID of a cluster that this one reports to.
pub const OF_PEERS: Table<SiteMap> = Table::new("site-map.");
const ENTRIES_MAX: usize = 256;

type Entries = BTreeMap<String, String>;

#[must_use]
pub fn of(db: &ClusterDb) -> SiteMap {
    OWN.get(db).unwrap_or_default()
}

fn kinds(map: &mut SiteMap) -> [&mut Entries; 4] {
    [&mut map.bridges, &mut map.paths, &mut map.vlans, &mut map.subnets]
}

/// The entries of `over` take precedence.
#[must_use]
pub fn merged(mut map: SiteMap, mut over: SiteMap) -> SiteMap {
    kinds(&mut map).into_iter().zip(kinds(&mut over)).for_each(|(entries, more)| entries.append(more));
    map
}

/// A name that several entries lead to is left out.
#[must_use]
pub fn inverted(mut map: SiteMap) -> SiteMap {
    for entries in kinds(&mut map) {
        let is_unique = |to: &String| entries.values().filter(|other| *other == to).count() == 1;
        *entries = entries
            .iter()
            .filter(|(_, to)| is_unique(to))
            .map(|(from, to)| (to.clone(), from.clone()))
            .collect();
    }
    map
}

/// The map for a copy that was made in another cluster.
#[must_use]
pub fn for_copy(db: &ClusterDb, cluster: Option<Uuid>) -> SiteMap {
    merged(inverted(cluster.and_then(|cluster| OF_PEERS.key(cluster).get(db)).unwrap_or_default()), of(db))
}

pub fn check_bridge(name: &str) -> Result<()> {
    if (1..=64).contains(&name.len())
        && name.bytes().all(|byte| byte.is_ascii_graphic() && !b"/=".contains(&byte))
    {
        return Ok(());
    }
    Err(Problem::invalid(format!("{name:?} is not the name of a bridge")))
}

pub fn edited(
    mut map: SiteMap,
    SiteMapEdit { bridges, paths, vlans, subnets }: SiteMapEdit,
) -> Result<SiteMap> {
    let path = |path: String| Ok(PathBuf::from_iter(Path::new(&path).components()).display().to_string());
    let vlan = |tag: String| {
        let number = tag.trim().parse().ok().filter(|number| (1..=VLAN_MAX).contains(number));
        number
            .map(|number| number.to_string())
            .ok_or_else(|| Problem::invalid(format!("{tag:?} is not a VLAN from 1 to {VLAN_MAX}")))
    };
    let subnet = |text: String| {
        let wrong = |_| Problem::invalid(format!("{text:?} is not a subnet such as 10.0.0.0/24"));
        text.trim().parse().map(|subnet: IpNet| subnet.trunc().to_string()).map_err(wrong)
    };
    let edits: [(_, &dyn Fn(String) -> Result<String>); 4] =
        [(bridges, &Ok), (paths, &path), (vlans, &vlan), (subnets, &subnet)];
    for (entries, (edits, plain)) in kinds(&mut map).into_iter().zip(edits) {
        for (there, here) in edits {
            let there = plain(there)?;
            entries.remove(&there);
            entries.extend(here.map(plain).transpose()?.map(|here| (there, here)));
        }
    }
    check(&map).map(|()| map)
}

fn subnets(map: &SiteMap) -> impl Iterator<Item = (IpNet, IpNet)> {
    map.subnets.iter().filter_map(|(from, to)| from.parse().ok().zip(to.parse().ok()))
}

fn check(map: &SiteMap) -> Result<()> {
    if map.bridges.len() + map.paths.len() + map.vlans.len() + map.subnets.len() > ENTRIES_MAX {
        return Err(Problem::invalid(format!(
            "a site map has at most {ENTRIES_MAX} entries; map directories instead of files"
        )));
    }
    if let Some((from, to)) = subnets(map).find(|(from, to)| from.netmask() != to.netmask()) {
        return Err(Problem::invalid(format!(
            "{from} and {to} must have the same address family and prefix length"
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

/// The bridge or VLAN of each card afterwards.
#[must_use]
pub fn cards(entries: &Entries, cards: &Bridges) -> Bridges {
    let mapped =
        |card, old| entries.get(&format!("{card}/{old}")).or(entries.get(old)).unwrap_or(old).clone();
    cards.iter().map(|(card, old)| (card.clone(), mapped(card, old))).collect()
}

/// The entries that put these cards back where they were.
pub(crate) fn reversed(before: &Bridges, after: &Bridges) -> Bridges {
    before
        .iter()
        .zip(after.values())
        .map(|((card, old), new)| (format!("{card}/{new}"), old.clone()))
        .collect()
}

/// The smallest subnet applies, and the address keeps its place in it.
pub(crate) fn address(map: &SiteMap, old: IpAddr) -> IpAddr {
    let entry =
        subnets(map).filter(|(from, _)| from.contains(&old)).max_by_key(|(from, _)| from.prefix_len());
    match (entry.map(|(_, to)| to), old) {
        (Some(IpNet::V4(to)), IpAddr::V4(old)) => (to.network() | old & to.hostmask()).into(),
        (Some(IpNet::V6(to)), IpAddr::V6(old)) => (to.network() | old & to.hostmask()).into(),
        (_, old) => old,
    }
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
        let map = SiteMap {
            bridges: pairs(&[("a", "x"), ("b", "y")]),
            paths: pairs(&[("/iso", "/old")]),
            ..SiteMap::default()
        };
        let edit = SiteMapEdit {
            bridges: [("a".into(), None)].into(),
            paths: [("/iso/".into(), Some("/new//".into()))].into(),
            ..SiteMapEdit::default()
        };
        assert_eq!(
            edited(map, edit).unwrap(),
            SiteMap {
                bridges: pairs(&[("b", "y")]),
                paths: pairs(&[("/iso", "/new")]),
                ..SiteMap::default()
            }
        );
    }

    #[test]
    fn bridges_that_become_one_are_told_apart_on_the_way_back() {
        let map = SiteMap { bridges: pairs(&[("a", "x"), ("b", "x")]), ..SiteMap::default() };
        let before = pairs(&[("nic", "a"), ("nic1", "b"), ("nic2", "x")]);
        let after = cards(&map.bridges, &before);
        assert_eq!(after, pairs(&[("nic", "x"), ("nic1", "x"), ("nic2", "x")]));
        assert_eq!(cards(&reversed(&before, &after), &after), before);
        assert!(inverted(map).bridges.is_empty());
    }

    #[test]
    fn an_address_keeps_its_place_in_its_subnet_in_both_directions() {
        let edit = |pairs: &[(&str, &str)]| {
            let subnets =
                pairs.iter().map(|(from, to)| ((*from).to_owned(), Some((*to).to_owned()))).collect();
            edited(SiteMap::default(), SiteMapEdit { subnets, ..SiteMapEdit::default() })
        };
        let map = edit(&[
            ("10.0.0.9/16", "10.1.0.0/16"),
            ("10.0.7.0/24", "10.9.9.0/24"),
            ("FD00::/64", "fd01::/64"),
        ])
        .unwrap();
        for (old, new) in [
            ("10.0.3.4", "10.1.3.4"),
            ("10.0.7.4", "10.9.9.4"),
            ("fd00::5", "fd01::5"),
            ("8.8.8.8", "8.8.8.8"),
        ] {
            let [old, new]: [IpAddr; 2] = [old, new].map(|text| text.parse().unwrap());
            assert_eq!((address(&map, old), address(&inverted(map.clone()), new)), (new, old));
        }
        let wrong = [("10.0.0.0/24", "10.1.0.0/16"), ("10.0.0.0/24", "fd00::/24"), ("10.0.0.0", "10.1.0.0")];
        assert!(wrong.into_iter().all(|entry| edit(&[entry]).is_err()));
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
