//! Keeps the stored definition on the disks that the running guest writes.
//!
//! An external snapshot, `blockcopy --pivot`, an active `blockcommit` and hot-plugging change the live definition only. A start from
//! the old one would silently discard everything written since. Only the disks that changed in the live definition are copied, so
//! that changes made with `virsh edit` for the next start are preserved.
//!
//! libvirt cannot be made to wait for this, so a node may die first. Two checks then refuse the start ([`check_current`]): a marker
//! file exists for as long as a block job can pivot, and a snapshot leaves an overlay that is newer than its base and the definition.

use super::definition::{self, child};
use crate::images::qcow2::backing_file;
use csv_types::mount_point::may_be_same;
use roxmltree::{Document, Node};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io::{self, ErrorKind};
use std::ops::Range;
use std::path::{Path, PathBuf};

/// The source of each writable disk, by its target (`vda`).
pub(super) type Sources = BTreeMap<String, String>;

/// Superseded sources that are remembered for one disk.
const SUPERSEDED_MAX: usize = 64;

/// The sources that each disk of the running guest has left, newest first. A definition that names one is out of date.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub(super) struct Superseded(BTreeMap<String, Vec<String>>);

impl Superseded {
    /// The record after the live disks have changed from `before` to `now`.
    pub(super) fn after(&self, before: &Sources, now: &Sources) -> Superseded {
        let left = |(target, source): (&String, &String)| {
            let earlier = before.get(target).into_iter().chain(self.0.get(target).into_iter().flatten());
            (target.clone(), earlier.filter(|old| *old != source).take(SUPERSEDED_MAX).cloned().collect())
        };
        Superseded(now.iter().map(left).collect())
    }

    /// Replaces each superseded disk in the definition `text` with that of the `stored` one. Also returns a description of each.
    pub(super) fn correct(
        &self,
        mount_dir: &Path,
        text: &str,
        stored: impl FnOnce() -> Result<String, String>,
    ) -> Result<(String, Vec<String>), String> {
        let mut stale = Vec::from_iter(Disks::read(text)?.by_target);
        stale.retain(|(target, disk)| {
            self.0.get(target).is_some_and(|left| {
                left.iter().any(|old| may_be_same(mount_dir, old.as_ref(), disk.source.as_ref()))
            })
        });
        let (mut text, mut kept) = (text.to_owned(), Vec::new());
        if stale.is_empty() {
            return Ok((text, kept));
        }
        let stored = Disks::read(&stored()?)?;
        stale.sort_by_key(|(_, disk)| std::cmp::Reverse(disk.range.start));
        for (target, old) in stale {
            let current = stored.by_target.get(&target).ok_or_else(|| {
                format!(
                    "the guest has stopped writing {}; correct the disk {target} with virsh edit",
                    old.source
                )
            })?;
            text.replace_range(old.range, &current.element);
            kept.push(format!("{target} stays {}, not {}", current.source, old.source));
        }
        Ok((text, kept))
    }
}

/// A `<disk>` that the guest can write.
#[derive(Debug, Clone)]
struct Disk {
    source: String,
    /// Its backing files, as far as the definition names them.
    backing: Vec<String>,
    /// The destination of a block job that can pivot.
    mirror: Option<String>,
    /// Its position in the definition.
    range: Range<usize>,
    /// The element without what is valid for the running QEMU only. libvirt reads backing files from the image at each start.
    element: String,
}

/// The writable disks of a definition.
#[derive(Debug, Clone)]
pub(super) struct Disks {
    by_target: BTreeMap<String, Disk>,
    /// Position of `</devices>`.
    end: Option<usize>,
}

fn source(node: Node<'_, '_>) -> Option<String> {
    let source = child(node, "source")?;
    ["file", "dev", "name", "volume"].iter().find_map(|key| source.attribute(*key)).map(str::to_owned)
}

fn disk(node: Node<'_, '_>, text: &str) -> Option<(String, Disk)> {
    if child(node, "readonly").is_some() || node.attribute("device") == Some("cdrom") {
        return None;
    }
    let is_runtime = |part: &Node<'_, '_>| match part.tag_name().name() {
        "alias" => !part.attribute("name").is_some_and(|name| name.starts_with("ua-")),
        name => matches!(name, "backingStore" | "mirror"),
    };
    let (range, mut element) = (node.range(), text[node.range()].to_owned());
    for part in node.children().rev().filter(is_runtime) {
        element.replace_range(part.range().start - range.start..part.range().end - range.start, "");
    }
    let chain = std::iter::successors(child(node, "backingStore"), |store| child(*store, "backingStore"));
    let (backing, mirror) = (chain.filter_map(source).collect(), child(node, "mirror").and_then(source));
    let target = child(node, "target")?.attribute("dev")?.to_owned();
    Some((target, Disk { source: source(node)?, backing, mirror, range, element }))
}

impl Disks {
    pub(super) fn read(text: &str) -> Result<Disks, String> {
        let document = Document::parse(text).map_err(|error| format!("invalid XML: {error}"))?;
        let devices = child(document.root_element(), "devices");
        let nodes = devices.iter().flat_map(Node::children).filter(|node| node.has_tag_name("disk"));
        Ok(Disks {
            by_target: nodes.filter_map(|node| disk(node, text)).collect(),
            end: devices.and_then(|node| Some(node.range().start + text[node.range()].rfind("</")?)),
        })
    }

    pub(super) fn sources(&self) -> Sources {
        self.by_target.iter().map(|(target, disk)| (target.clone(), disk.source.clone())).collect()
    }

    pub(super) fn is_mirroring_to(&self, target: &Path) -> bool {
        self.by_target.values().any(|disk| disk.mirror.as_deref().map(Path::new) == Some(target))
    }

    /// Omits the block job of a disk move, which needs no marker: its outcome is recorded on the volume.
    pub(super) fn without_mirror_to(mut self, target: &Path) -> Disks {
        for disk in self.by_target.values_mut() {
            disk.mirror.take_if(|mirror| Path::new(mirror) == target);
        }
        self
    }

    /// Do both use the same files?
    pub(super) fn same_files(&self, other: &Disks) -> bool {
        let files = |disk: &Disk| (disk.source.clone(), disk.backing.clone(), disk.mirror.clone());
        self.by_target.keys().eq(other.by_target.keys())
            && self.by_target.values().map(files).eq(other.by_target.values().map(files))
    }

    /// The block jobs that can pivot, for the marker file.
    fn jobs(&self) -> Vec<String> {
        let job = |(target, disk): (&String, &Disk)| {
            Some(format!("{target} from {} to {}", disk.source, disk.mirror.as_ref()?))
        };
        self.by_target.iter().filter_map(job).collect()
    }
}

/// Applies to `stored` what changed in `live` since its disks were `known`. Returns the new text and a description of each change.
fn merge(stored: &str, known: &Sources, live: &Disks) -> Result<(String, Vec<String>), String> {
    let old = Disks::read(stored)?;
    let (mut edits, mut changes) = (Vec::new(), Vec::new());
    for (target, disk) in &live.by_target {
        let switched = known.get(target) != Some(&disk.source);
        let range = match old.by_target.get(target) {
            Some(was) if was.source != disk.source => switched.then(|| was.range.clone()),
            Some(was) => (!was.backing.is_empty() && was.backing != disk.backing).then(|| was.range.clone()),
            None if switched => Some(old.end.map(|at| at..at).ok_or("it has no <devices>")?),
            None => None,
        };
        if let Some(range) = range {
            edits.push((range, disk.element.as_str()));
            changes.push(format!("disk {target} is {}", disk.source));
        }
    }
    for (target, was) in &old.by_target {
        if !live.by_target.contains_key(target) && known.get(target) == Some(&was.source) {
            edits.push((was.range.clone(), ""));
            changes.push(format!("disk {target} is detached"));
        }
    }
    edits.sort_by_key(|(range, _)| range.start);
    let mut text = stored.to_owned();
    for (range, element) in edits.into_iter().rev() {
        text.replace_range(range, element);
    }
    Ok((text, changes))
}

fn marker(definition: &Path) -> PathBuf {
    let mut path = definition.as_os_str().to_owned();
    path.push(".blockjob");
    path.into()
}

/// Durably updates the definition at `path`, then its marker. Returns the changes. May hang with its storage.
pub(super) fn store(path: &Path, known: &Sources, live: &Disks) -> Result<Vec<String>, String> {
    let failed = |error: io::Error| format!("{}: {error}", path.display());
    let (text, changes) = merge(&fs::read_to_string(path).map_err(failed)?, known, live)?;
    if !changes.is_empty() {
        definition::write(path, &text).map_err(failed)?;
    }
    let (marker, jobs) = (marker(path), live.jobs().join(", "));
    let marked = match fs::read_to_string(&marker) {
        Err(error) if error.kind() == ErrorKind::NotFound => None,
        read => Some(read.map_err(failed)?),
    };
    match marked {
        Some(_) if jobs.is_empty() => fs::remove_file(&marker)
            .and_then(|()| marker.parent().map_or(Ok(()), |dir| File::open(dir)?.sync_all())),
        marked if marked.as_deref().unwrap_or_default() == jobs => Ok(()),
        Some(_) | None => definition::write(&marker, &jobs),
    }
    .map_err(failed)?;
    Ok(changes)
}

/// Fails if the guest may have switched to other files than the `disks` of its definition at `path`. May hang with its storage.
pub(super) fn check_current(path: &Path, disks: &[PathBuf]) -> Result<(), String> {
    let (marker, shown) = (marker(path), path.display());
    if let Ok(jobs) = fs::read_to_string(&marker) {
        return Err(format!(
            "the guest runs or stopped during a block job ({jobs}), which may have pivoted; when that has ended, make sure that \
             {shown} names the file with the guest's latest data, then remove {}",
            marker.display()
        ));
    }
    disks.iter().try_for_each(|disk| match newer_overlay(path, disk) {
        None => Ok(()),
        Some(overlay) => Err(format!(
            "{} is a snapshot overlay of the disk {} and was written later, so it may hold the guest's latest data; name it in \
             {shown} with the driver type qcow2, or run `touch {shown}` to start from the older disk",
            overlay.display(),
            disk.display()
        )),
    })
}

/// Searches the disk's directory, where libvirt creates overlays by default.
fn newer_overlay(definition: &Path, disk: &Path) -> Option<PathBuf> {
    let modified = |path: &Path| fs::metadata(path).ok().filter(fs::Metadata::is_file)?.modified().ok();
    let (since, real) = (modified(definition)?.max(modified(disk)?), disk.canonicalize().ok()?);
    let mut files = fs::read_dir(disk.parent()?).ok()?.flatten().map(|entry| entry.path());
    files.find(|file| {
        modified(file).is_some_and(|at| at > since)
            && backing_file(file).and_then(|base| base.canonicalize().ok()).is_some_and(|base| base == real)
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn element(target: &str, file: &str, more: &str) -> String {
        format!("<disk type='file'><source file='{file}'/>{more}<target dev='{target}'/></disk>")
    }

    fn domain(disks: &[String]) -> String {
        format!("<domain><devices>{}</devices></domain>", disks.concat())
    }

    fn merged(stored: &[String], before: &[String], now: &[String]) -> String {
        let known = Disks::read(&domain(before)).unwrap().sources();
        merge(&domain(stored), &known, &Disks::read(&domain(now)).unwrap()).unwrap().0
    }

    #[test]
    fn live_changes_are_stored_and_edits_for_the_next_start_survive() {
        let (a, b, edited) = (element("vda", "/a", ""), element("vdb", "/b", ""), element("vdb", "/x", ""));
        let runtime = "<backingStore><source file='/a'/></backingStore><alias name='virtio-disk0'/>";
        let (stored, before) = ([a.clone(), edited.clone()], [a.clone(), b.clone()]);
        assert_eq!(merged(&stored, &before, &before), domain(&stored));
        let snapshot = [element("vda", "/top", runtime), b];
        assert_eq!(merged(&stored, &before, &snapshot), domain(&[element("vda", "/top", ""), edited]));
        let plugged = [a, element("vdc", "/c", ""), element("sda", "/cd", "<readonly/>")];
        assert_eq!(merged(&before, &before, &plugged), domain(&plugged[..2]));
        let pulled = [element("vda", "/top", "<backingStore/>")];
        assert_eq!(merged(&snapshot[..1], &snapshot[..1], &pulled), domain(&[element("vda", "/top", "")]));
    }

    #[test]
    fn an_unrecorded_snapshot_refuses_the_start() {
        csv_test_support::unless_installed("qemu-img");
        let dir = tempfile::tempdir().unwrap();
        let [stored, base, top] = ["a.xml", "a", "a.night"].map(|name| dir.path().join(name));
        for path in [&stored, &base] {
            File::create(path).unwrap().set_modified(std::time::UNIX_EPOCH).unwrap();
        }
        let disks = [base];
        assert_eq!(check_current(&stored, &disks), Ok(()));
        let create = ["create", "-q", "-f", "qcow2", "-b", "a", "-F", "raw", top.to_str().unwrap(), "1M"];
        csv_resource_api::testbed::sh("qemu-img", &create);
        assert!(check_current(&stored, &disks).unwrap_err().contains("a.night"));
        fs::write(&stored, "touched").unwrap();
        assert_eq!(check_current(&stored, &disks), Ok(()));
    }

    #[test]
    fn a_definition_from_before_a_pivot_keeps_the_current_disk() {
        let with = |file: &str| domain(&[element("vda", file, "")]);
        let on = |file: &str| Disks::read(&with(file)).unwrap().sources();
        let taken = |left: &Superseded, new: &str, stored: &str| {
            left.correct(Path::new("/ClusterStorage"), &with(new), || Ok(with(stored))).unwrap().0
        };
        let left = Superseded::default().after(&on("/a"), &on("/b")).after(&on("/b"), &on("/c"));
        assert_eq!(taken(&left, "/a", "/c"), with("/c"));
        assert_eq!(taken(&left, "/other", "/c"), with("/other"));
        let committed = left.after(&on("/c"), &on("/a"));
        assert_eq!(taken(&committed, "/a", "/other"), with("/a"));
        assert_eq!(taken(&committed, "/c", "/a"), with("/a"));
    }
}
