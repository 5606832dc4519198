use super::*;
use csv_api_client::model::{ChangedRange, FileChange, FileDiff, SnapshotOrigin};
use std::fs;
use std::io::Read;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::{MetadataExt, PermissionsExt};
use std::path::{Path, PathBuf};

const MIB: usize = 1 << 20;

fn diff(path: &str, change: FileChange, ranges: &[(usize, usize, bool)]) -> FileDiff {
    let range = |&(offset, len, hole): &(usize, usize, bool)| ChangedRange {
        offset_bytes: offset as u64,
        length_bytes: len as u64,
        hole,
    };
    FileDiff { path: path.into(), change, size_bytes: 0, ranges: ranges.iter().map(range).collect() }
}

fn stream(root: &Path, base: Option<Uuid>, diff: &[FileDiff], resume: Position) -> Vec<u8> {
    let origin =
        SnapshotOrigin { id: Uuid::from_u128(7).to_string(), name: "s".into(), ..SnapshotOrigin::default() };
    let mut bytes = Vec::new();
    Outgoing::new(root, diff).unwrap().send(&origin, (base, resume), &mut bytes, || Ok(())).unwrap();
    bytes
}

fn receive(volume: &Path, bytes: &[u8], base: Option<&Path>) -> anyhow::Result<PathBuf> {
    Ok(volume.join(Receiver::open(bytes)?.receive(&Inbox::open(volume)?, base)?.directory()))
}

/// A directory with an image of 3 MiB, and the diff of a full send.
fn source() -> (tempfile::TempDir, Vec<u8>, Vec<FileDiff>) {
    let (dir, image) = (
        tempfile::tempdir().unwrap(),
        (0..3 * MIB).map(|at| (at % 251).to_le_bytes()[0]).collect::<Vec<_>>(),
    );
    fs::create_dir(dir.path().join("vm")).unwrap();
    fs::write(dir.path().join("vm/disk"), &image).unwrap();
    (dir, image, vec![diff("vm/disk", FileChange::Added, &[(0, 3 * MIB, false)])])
}

#[test]
fn a_full_stream_carries_links_and_attributes_and_privileges_only_if_it_is_trusted() {
    let ((from, image, all), to) = (source(), tempfile::tempdir().unwrap());
    let (disk, odd) = (from.path().join("vm/disk"), std::ffi::OsStr::from_bytes(b"caf\xe9"));
    fs::set_permissions(&disk, PermissionsExt::from_mode(0o4750)).unwrap();
    fs::hard_link(&disk, from.path().join("vm/other")).unwrap();
    std::os::unix::fs::symlink("/etc", from.path().join("out")).unwrap();
    fs::write(from.path().join(odd), "x").unwrap();
    let bytes = stream(from.path(), None, &all, Position::default());
    assert!(receive(to.path(), &bytes, None).unwrap_err().to_string().contains("\"vm/disk\" is set-user-ID"));
    let mut receiver = Receiver::open(&bytes[..]).unwrap();
    receiver.is_trusted = true;
    let tree = to.path().join(receiver.receive(&Inbox::open(to.path()).unwrap(), None).unwrap().directory());
    let (before, after) = (disk.metadata().unwrap(), tree.join("vm/disk").metadata().unwrap());
    assert_eq!(
        (after.mode() & 0o7777, after.nlink(), after.modified().unwrap()),
        (0o4750, 2, before.modified().unwrap())
    );
    assert!(fs::read(tree.join("vm/other")).unwrap() == image);
    assert_eq!(fs::read(tree.join(odd)).unwrap(), b"x");
    assert_eq!(tree.join("out").read_link().unwrap(), Path::new("/etc"));
}

#[test]
fn an_incremental_stream_has_only_the_changes() {
    let ((base, mut image, _), (new, ..), to) = (source(), source(), tempfile::tempdir().unwrap());
    for dir in [&base, &new] {
        fs::write(dir.path().join("same"), "unchanged").unwrap();
    }
    fs::write(base.path().join("removed"), "x").unwrap();
    image[4096..8192].fill(9);
    image[MIB..2 * MIB].fill(0);
    image.truncate(3 * MIB - 5);
    fs::write(new.path().join("vm/disk"), &image).unwrap();
    let changes = [diff("vm/disk", FileChange::Modified, &[(4096, 4096, false), (MIB, MIB, true)])];
    let bytes = stream(new.path(), Some(Uuid::from_u128(6)), &changes, Position::default());
    assert!(bytes.len() < 8192);
    let tree = receive(to.path(), &bytes, Some(base.path())).unwrap();
    assert!(fs::read(tree.join("vm/disk")).unwrap() == image);
    assert_eq!(fs::read(tree.join("same")).unwrap(), b"unchanged");
    assert!(!tree.join("removed").exists());
}

#[test]
fn an_interrupted_transfer_resumes_only_where_it_stopped() {
    let ((from, image, all), to) = (source(), tempfile::tempdir().unwrap());
    let whole = stream(from.path(), None, &all, Position::default());
    let error = receive(to.path(), &whole[..5 * MIB / 2], None).unwrap_err().to_string();
    let [token] = Inbox::open(to.path()).unwrap().tokens().unwrap()[..] else { panic!() };
    assert!(error.contains(&token.to_string()), "{error}");
    assert_eq!((token.position.offset, token.to_string().parse()), (2 << 20, Ok(token)));
    let too_far = Position { offset: token.position.offset + 1, ..token.position };
    assert!(receive(to.path(), &stream(from.path(), None, &all, too_far), None).is_err());
    let rest = stream(from.path(), None, &all, token.position);
    assert!(rest.len() < MIB + 4096);
    assert!(fs::read(receive(to.path(), &rest, None).unwrap().join("vm/disk")).unwrap() == image);
}

#[test]
fn resuming_with_an_older_token_moves_the_stored_position_back_first() {
    /// Fails the test unless a crash at this point of the stream would resume at 1 MiB.
    struct Crash<'a>(&'a Inbox);
    impl Read for Crash<'_> {
        fn read(&mut self, _: &mut [u8]) -> std::io::Result<usize> {
            assert_eq!(self.0.tokens().unwrap()[0].position.offset, 1 << 20);
            Ok(0)
        }
    }
    let ((from, _, all), to) = (source(), tempfile::tempdir().unwrap());
    receive(to.path(), &stream(from.path(), None, &all, Position::default())[..5 * MIB / 2], None)
        .unwrap_err();
    let inbox = Inbox::open(to.path()).unwrap();
    let older = Position { offset: 1 << 20, ..inbox.tokens().unwrap()[0].position };
    let again = stream(from.path(), None, &all, older);
    let error =
        Receiver::open(again[..3 * MIB / 2].chain(Crash(&inbox))).unwrap().receive(&inbox, None).unwrap_err();
    assert!(format!("{error:#}").contains("ends early"), "{error:#}");
}

#[test]
fn a_symbolic_link_of_an_earlier_stream_is_not_followed() {
    let ((from, _, all), (outside, image, _)) = (source(), source());
    let (linked, to) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
    std::os::unix::fs::symlink(outside.path().join("vm"), linked.path().join("vm")).unwrap();
    let reads = stream(from.path(), Some(Uuid::from_u128(6)), &[], Position::default());
    assert!(receive(to.path(), &reads, Some(linked.path())).is_err());

    let far = Token { snapshot: Uuid::from_u128(7), base: None, position: Position { entry: 9, offset: 0 } };
    let tree = receive(to.path(), &stream(linked.path(), None, &[], Position::default()), None).unwrap();
    fs::write(tree.with_file_name("progress"), far.to_string()).unwrap();
    fs::write(from.path().join("vm/disk"), vec![1; 3 * MIB]).unwrap();
    assert!(
        receive(to.path(), &stream(from.path(), None, &all, Position { entry: 1, offset: 0 }), None).is_err()
    );
    assert!(fs::read(outside.path().join("vm/disk")).unwrap() == image);
}

#[test]
fn a_destination_cannot_carry_options_or_commands() {
    let parse = |text: &str| text.parse::<Destination>().map(|to| (to.host, to.volume));
    assert_eq!(parse("V2"), Ok((None, "V2".into())));
    assert_eq!(parse("root@[fd00::1]:V2"), Ok((Some("root@fd00::1".into()), "V2".into())));
    for bad in ["", "host:", ":V", "-oProxyCommand=x:V", "a b:V", "h;x:V"] {
        assert!(parse(bad).is_err(), "{bad:?}");
    }
}

#[test]
fn a_stream_beyond_a_limit_is_refused_and_leaves_nothing() {
    use csv_ondisk::stream::{Content, Encoder, Entry, Frame, PREAMBLE};
    let origin =
        SnapshotOrigin { id: Uuid::from_u128(7).to_string(), name: "s".into(), ..SnapshotOrigin::default() };
    let origin = serde_json::to_vec(&origin).unwrap();
    let directory = |parent, name: String, xattrs: usize| {
        Frame::Entry(Entry {
            parent,
            name: name.into(),
            content: Content::Directory,
            mode: 0o755,
            owner: (0, 0),
            modified: (0, 0),
            xattrs: (0..xattrs).map(|number| (format!("user.{number}").into(), vec![0; 60 << 10])).collect(),
        })
    };
    let refusal = |count, entry: &dyn Fn(u32) -> Frame<'static>| {
        let (mut encoder, mut bytes, to) =
            (Encoder::default(), PREAMBLE.to_vec(), tempfile::tempdir().unwrap());
        let start = [
            Frame::Begin { base: None, resume: Position::default(), origin: &origin },
            directory(0, String::new(), 0),
        ];
        start.iter().for_each(|frame| bytes.extend_from_slice(encoder.encode(frame)));
        (0..count).for_each(|number| bytes.extend_from_slice(encoder.encode(&entry(number))));
        let error = receive(to.path(), &bytes, None).unwrap_err();
        assert_eq!(to.path().join(INBOX_DIR).read_dir().unwrap().count(), 0);
        format!("{error:#}")
    };
    for (error, expected) in [
        (refusal(10_001, &|number| directory(0, number.to_string(), 0)), "too many entries"),
        (refusal(70, &|number| directory(0, number.to_string(), 16)), "too many entries"),
        (refusal(13, &|number| directory(number, "x".repeat(255), 0)), "a path is too long"),
        (refusal(1, &|_| directory(0, "x".into(), 18)), "damaged"),
    ] {
        assert!(error.contains(expected), "{error}");
    }
}

#[test]
fn an_incremental_transfer_resumes_only_with_the_same_ranges() {
    let ((base, ..), (new, image, _), to) = (source(), source(), tempfile::tempdir().unwrap());
    let send = |ranges: &[(usize, usize, bool)], resume| {
        stream(new.path(), Some(Uuid::from_u128(6)), &[diff("vm/disk", FileChange::Modified, ranges)], resume)
    };
    receive(to.path(), &send(&[(0, 3 * MIB, false)], Position::default())[..3 * MIB / 2], Some(base.path()))
        .unwrap_err();
    let position = Inbox::open(to.path()).unwrap().tokens().unwrap()[0].position;
    let error = receive(to.path(), &send(&[(0, 4096, false)], position), Some(base.path())).unwrap_err();
    assert!(format!("{error:#}").contains("another copy"), "{error:#}");
    let split = send(&[(0, 2 * MIB, false), (2 * MIB, MIB, false)], position);
    assert!(
        fs::read(receive(to.path(), &split, Some(base.path())).unwrap().join("vm/disk")).unwrap() == image
    );
}

#[test]
fn digests_depend_on_every_bit_but_not_on_holes() {
    use std::os::unix::fs::FileExt;
    let dirs = [(); 2].map(|()| tempfile::tempdir().unwrap());
    let files = dirs.each_ref().map(|dir| fs::File::create(dir.path().join("disk")).unwrap());
    files[0].write_all_at(&vec![0; 3 * MIB], 0).unwrap();
    for file in &files {
        file.write_all_at(b"data", 2_000_001).and_then(|()| file.set_len(5 << 20)).unwrap();
    }
    let of = |at: usize| digests(dirs[at].path(), true, &mut crate::pace::Pace::new(None)).unwrap();
    assert_eq!(of(0), of(1));
    let changes: [&dyn Fn(); 3] = [
        &|| files[1].write_all_at(&[1], 4 << 20).unwrap(),
        &|| files[1].set_permissions(PermissionsExt::from_mode(0o4644)).unwrap(),
        &|| rustix::fs::fsetxattr(&files[1], "user.a", b"1", rustix::fs::XattrFlags::empty()).unwrap(),
    ];
    for change in changes {
        let before = of(1);
        change();
        assert_ne!(before["disk"], of(1)["disk"]);
    }
}
