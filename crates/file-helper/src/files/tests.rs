//! Cases that are hard to produce in a lab. The others are in tests/api/served/test_files.py.

use super::volume::UPLOADS_DIR;
use super::*;
use std::fs;
use std::os::unix::fs::PermissionsExt;
use tempfile::TempDir;

pub(super) fn volume() -> (TempDir, Volume) {
    let dir = TempDir::new().unwrap();
    let volume = Volume { root: File::open(&dir).unwrap(), mount_point: dir.path().to_owned() };
    (dir, volume)
}

fn six_bytes() -> NewUpload {
    NewUpload { path: "a".into(), size_bytes: 6, source: Some("source".into()) }
}

#[test]
fn a_bare_mount_point_is_refused() {
    assert_eq!(Volume::mounted(volume().0.path()).unwrap_err().status(), 503);
}

#[test]
fn bytes_past_the_last_checkpoint_are_sent_again() {
    let (dir, volume) = volume();
    let id = uploads::start(&volume, six_bytes()).unwrap().id;
    uploads::write(&volume, &id, 0, &b"abc"[..]).unwrap();
    // A crash has kept the new size and lost the data.
    fs::write(dir.path().join(UPLOADS_DIR).join(&id), b"abc\0\0\0").unwrap();
    assert_eq!(uploads::start(&volume, six_bytes()).unwrap().offset_bytes, 3);
    assert!(!uploads::write(&volume, &id, 3, io::empty()).unwrap().complete);
    assert!(uploads::write(&volume, &id, 3, &b"def"[..]).unwrap().complete);
    assert_eq!(fs::read(dir.path().join("a")).unwrap(), b"abcdef");
}

#[test]
fn the_first_of_two_uploads_of_one_name_is_kept() {
    let (dir, volume) = volume();
    let start = || uploads::start(&volume, NewUpload { source: None, ..six_bytes() }).unwrap().id;
    let (first, second) = (start(), start());
    uploads::write(&volume, &second, 0, &b"uvw"[..]).unwrap();
    assert!(uploads::write(&volume, &first, 0, &b"abcdef"[..]).unwrap().complete);
    assert_eq!(uploads::write(&volume, &second, 3, &b"xyz"[..]).unwrap_err().status(), 409);
    assert_eq!(fs::read(dir.path().join("a")).unwrap(), b"abcdef");
    // The second one keeps its data, and completes once the name is free.
    fs::remove_file(dir.path().join("a")).unwrap();
    assert!(uploads::write(&volume, &second, 6, io::empty()).unwrap().complete);
    assert_eq!(fs::read(dir.path().join("a")).unwrap(), b"uvwxyz");
}

#[test]
fn an_upload_without_a_record_can_only_be_discarded() {
    let (dir, volume) = volume();
    let id = uploads::start(&volume, six_bytes()).unwrap().id;
    let file = dir.path().join(UPLOADS_DIR).join(&id);
    fs::remove_file(&file).and_then(|()| fs::write(&file, "")).unwrap();
    assert_eq!(uploads::list(&volume).unwrap()[0].path, "");
    assert!(uploads::write(&volume, &id, 0, io::empty()).is_err());
    assert!(uploads::discard(&volume, &id).unwrap());
}

#[test]
fn uploads_that_other_users_can_change_are_refused() {
    let (dir, volume) = volume();
    let id = uploads::start(&volume, six_bytes()).unwrap().id;
    fs::set_permissions(dir.path().join(UPLOADS_DIR), fs::Permissions::from_mode(0o777)).unwrap();
    assert_eq!(uploads::write(&volume, &id, 0, &b"abcdef"[..]).unwrap_err().status(), 409);
}

#[test]
fn nothing_is_deleted_while_a_node_cannot_report() {
    let ((dir, volume), mut usage) = (volume(), Known::default());
    let (name, mount_dir) = (dir.path().file_name().unwrap().to_string_lossy(), dir.path().parent().unwrap());
    fs::write(dir.path().join("a"), "").unwrap();
    usage.open.entry(name.into()).or_default().add("n2".into(), Err("it runs an earlier release".into()));
    let refused = delete::unless_used(&volume, &VolumePath::parse("a").unwrap(), &usage, mount_dir);
    assert!(refused.unwrap_err().detail.contains("n2: it runs an earlier release"));
    assert!(dir.path().join("a").exists());
}

#[test]
fn a_configured_file_is_not_deleted_while_its_volume_cannot_be_inspected() {
    let ((dir, volume), mut bed) = (volume(), csv_requests::testbed::Bed::nodes(1));
    let image = dir.path().join("a");
    fs::write(&image, "").unwrap();
    bed.machine("web", 1);
    let mut web = bed.db.resources["web"].clone();
    web.properties.insert("disk".into(), image.display().to_string());
    let volumes = [(dir.path().file_name().unwrap().to_string_lossy().into_owned(), false)].into();
    let usage = Known { resources: vec![web], volumes, ..Known::default() };
    let (path, mount_dir) = (VolumePath::parse("a").unwrap(), dir.path().parent().unwrap());
    let refused = delete::unless_used(&volume, &path, &usage, mount_dir);
    assert!(refused.unwrap_err().detail.contains("is used by VM web"));
    assert!(image.exists());
}

#[test]
fn internal_names_are_reserved_in_the_root_only() {
    for path in [".csvfs", "/./.csvfs/alive", ".csv-uploads/a", ".csv-receive/a"] {
        assert!(VolumePath::parse(path).unwrap_err().detail.contains("reserved"), "{path}");
    }
    assert!(VolumePath::parse("copy/.csvfs").is_ok());
}

#[test]
fn a_large_directory_is_truncated_and_can_be_searched() {
    let (dir, volume) = volume();
    (0..=list::ENTRIES_MAX).for_each(|number| fs::write(dir.path().join(format!("f{number}")), "").unwrap());
    let found = |contains: &str| {
        let query = DirectoryQuery { path: None, contains: Some(contains.into()) };
        let listed = list::directory(&volume, &query, false).unwrap();
        (listed.entries.len(), listed.truncated)
    };
    assert_eq!([found(""), found("F1999")], [(list::ENTRIES_MAX, true), (1, false)]);
}

#[test]
fn a_new_path_has_no_reserved_name_or_control_character_in_any_part() {
    for path in ["a\nb/c", "d/.csv-uploads", "d/.csv-task-1/a", ".snapshots/a"] {
        assert_eq!(VolumePath::parse(path).unwrap().check_new().unwrap_err().status(), 422, "{path}");
    }
    VolumePath::parse("d/.snapshots/.csv").unwrap().check_new().unwrap();
}
