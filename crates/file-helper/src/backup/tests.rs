//! Backups with the real qemu-img and qemu-io.

use super::*;
use csv_types::snapshot::{Key, VmLabel};
use std::fs;

const MIB: usize = 1 << 20;

struct Fixture {
    dir: tempfile::TempDir,
    shelf: Shelf,
    last: Option<Manifest>,
}

impl Fixture {
    fn new() -> Fixture {
        csv_test_support::unless_privileged();
        csv_test_support::unless_installed("qemu-io");
        let dir = tempfile::tempdir().unwrap();
        let (_, shelf) = target::open(dir.path(), true, (Uuid::from_u128(1), "web.1".into())).unwrap();
        Fixture { dir, shelf, last: None }
    }

    /// The changes are offsets, lengths and whether they are holes.
    fn back_up(&mut self, name: &str, disk: &[u8], changed: &[(usize, usize, bool)]) -> Manifest {
        let (source, mut changes) = (self.dir.path().join("disk"), Changes::default());
        fs::write(&source, disk).unwrap();
        changed.iter().for_each(|(at, len, is_hole)| changes.add(*at as u64..(at + len) as u64, *is_hole));
        self.shelf.begin(name).unwrap();
        let file =
            SavedFile { original: "/V/disk".into(), file: format!("{name}.0"), ..SavedFile::default() };
        let parent = self.last.as_ref().map(|last| (last.files[0].file.clone(), changes));
        let manifest = Manifest {
            name: name.into(),
            sequence: self.last.as_ref().map_or(1, |last| last.sequence + 1),
            created_unix_ms: 0,
            base: self.last.as_ref().map(|last| last.name.clone()),
            snapshot: Key { name: "s".into(), id: Uuid::nil() },
            vm: VmLabel { files: [("/V/disk".into(), "/V/disk".into())].into(), ..VmLabel::default() },
            files: vec![image::save(&self.shelf, &source, file, parent, &|_| Ok(())).unwrap()],
            owner: None,
        };
        self.shelf.commit(&manifest).unwrap();
        self.last.insert(manifest).clone()
    }

    fn restored(&self, manifest: &Manifest) -> Vec<u8> {
        let path = self.dir.path().join(format!("{}.qcow2", manifest.name));
        let target = Location::anywhere(Path::new("/none"), &path).unwrap();
        image::extract(&self.shelf, &manifest.files[0], target, &|_| Ok(())).unwrap();
        fs::read(path).unwrap()
    }

    fn damaged(&self) -> Vec<String> {
        let listed = self.shelf.verify(&["b".into(), "a".into()], &mut Pace::new(None), &|_| Ok(())).unwrap();
        listed.into_iter().filter(|listed| listed.damage.is_some()).map(|listed| listed.name).collect()
    }
}

#[test]
fn each_backup_of_a_chain_restores_exactly() {
    let (mut fixture, mut disk) = (Fixture::new(), Vec::from_iter((1..=251).cycle().take(9 * MIB + 5)));
    let first = (fixture.back_up("c", &disk, &[]), disk.clone());
    disk[4096..8192].fill(7);
    disk[MIB + 4096..3 * MIB].fill(0);
    disk.resize(12 * MIB + 1, 9);
    let changed = [(4096, 4096, false), (MIB + 4096, 2 * MIB - 4096, true), (9 * MIB, 3 * MIB + 1, false)];
    let second = (fixture.back_up("b", &disk, &changed), disk.clone());
    assert_eq!(second.0.files[0].read_bytes, (3 << 20) + (128 << 10) + 512);
    let third = (fixture.back_up("a", &disk, &[]), disk);
    for (manifest, expected) in [first, second, third] {
        assert!(fixture.restored(&manifest) == expected, "{}", manifest.name);
    }
    assert_eq!(
        Vec::from_iter(fixture.shelf.list().unwrap().into_iter().map(|listed| listed.name)),
        ["c", "b", "a"]
    );
}

#[test]
fn a_flipped_bit_damages_its_backup_and_those_on_it() {
    let (mut fixture, disk) = (Fixture::new(), vec![1; 2 * MIB]);
    fixture.back_up("a", &disk, &[]);
    fixture.back_up("b", &disk, &[(0, 1, false)]);
    for (file, expected) in [("a.0.qcow2", &["a", "b"][..]), ("b.0.qcow2", &["b"]), ("a.json", &["a", "b"])] {
        let path = fixture.shelf.directory.join(file);
        let intact = fs::read(&path).unwrap();
        for at in [3, intact.len() / 2, intact.len() - 1] {
            let mut bytes = intact.clone();
            bytes[at] ^= 1;
            fs::write(&path, bytes).unwrap();
            assert_eq!(fixture.damaged(), expected, "{file} at {at}");
        }
        assert!(fixture.shelf.list().unwrap().last().unwrap().damage.is_some(), "the next backup must know");
        fs::write(&path, intact).unwrap();
        assert!(fixture.damaged().is_empty());
    }
}

#[test]
fn only_unfinished_backups_are_cleaned_up() {
    let mut fixture = Fixture::new();
    let mut manifest = fixture.back_up("a", b"small", &[]);
    assert_eq!(fixture.restored(&manifest), b"small");
    fixture.shelf.begin("b").unwrap();
    for name in ["b.0.qcow2", "lost.0.qcow2"] {
        fs::write(fixture.shelf.directory.join(name), "x").unwrap();
    }
    fixture.shelf.begin("c").unwrap();
    manifest.name = "b".into();
    assert!(fixture.shelf.commit(&manifest).is_err(), "a replaced driver must not commit");
    let mut names =
        Vec::from_iter(fixture.shelf.directory.read_dir().unwrap().map(|entry| entry.unwrap().file_name()));
    names.sort();
    assert_eq!(names, ["a.0.bin", "a.json", "c.unfinished", "lost.0.qcow2"]);
}

#[test]
fn a_manifest_cannot_name_other_files() {
    let mut fixture = Fixture::new();
    let mut manifest = fixture.back_up("a", b"small", &[]);
    for file in ["../disk", "a./../../disk", "/etc/shadow", "b.0.bin"] {
        manifest.files[0].file = file.into();
        fs::write(fixture.shelf.directory.join("a.json"), manifest.encode().unwrap()).unwrap();
        assert!(fixture.shelf.list().unwrap()[0].damage.as_ref().unwrap().contains("foreign file"), "{file}");
    }
}

#[test]
fn a_known_target_without_its_marker_is_not_written() {
    let dir = tempfile::tempdir().unwrap();
    let error = target::open(dir.path(), false, (Uuid::nil(), "web".into())).unwrap_err();
    assert!(error.to_string().contains("set `initialize`") && dir.path().read_dir().unwrap().count() == 0);
}

#[test]
fn a_held_backup_cannot_be_deleted() {
    let mut fixture = Fixture::new();
    fixture.back_up("a", b"small", &[]);
    let (shelf, held) = (&fixture.shelf, || {
        Vec::from_iter(fixture.shelf.list().unwrap().iter().map(|listed| listed.is_held))
    });
    assert_eq!([true, true].map(|is_held| shelf.hold("a", is_held).unwrap()), [true, false]);
    assert!(format!("{:#}", shelf.delete("a").unwrap_err()).contains("held") && held() == [true]);
    shelf.hold("a", false).and_then(|_| shelf.delete("a")).unwrap();
    assert!(shelf.hold("a", true).is_err() && shelf.directory.read_dir().unwrap().next().is_none());
}

#[test]
fn a_backup_keeps_modes_and_attributes() {
    use csv_vm::attributes::Attributes;
    let mut fixture = Fixture::new();
    let disk = fs::File::create(fixture.dir.path().join("disk")).unwrap();
    let own =
        Attributes { mode: 0o1640, owner: (7, 8), xattrs: [("user.note".into(), "ff00".into())].into() };
    own.apply(&disk).unwrap();
    let manifest = fixture.back_up("a", &vec![1; 2 * MIB], &[]);
    fixture.restored(fixture.shelf.list().unwrap()[0].manifest.as_ref().unwrap());
    assert_eq!(Attributes::of(&fs::File::open(fixture.dir.path().join("a.qcow2")).unwrap()).unwrap(), own);
    assert_eq!(
        manifest.files[0].directories[0].mode,
        std::os::unix::fs::MetadataExt::mode(&fixture.dir.path().metadata().unwrap()) & 0o7777
    );
}

#[test]
fn a_file_of_a_manifest_without_attributes_is_read() {
    let earlier = r#"{"original":"/V/a","volume":"V","path":"a","size_bytes":1,"mode":416,"owner":[7,8],"file":"b.0.bin",
        "file_bytes":1,"blake3":"","read_bytes":1}"#;
    let SavedFile { attributes, directories, .. } = serde_json::from_str(earlier).unwrap();
    assert_eq!(
        (attributes.mode, attributes.owner, attributes.xattrs.len(), directories.len()),
        (0o640, (7, 8), 0, 0)
    );
}
