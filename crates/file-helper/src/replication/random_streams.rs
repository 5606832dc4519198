//! Random streams with valid checksums, against a receiver on a real directory. Each accepted tree is the base of later streams.

use super::{Inbox, Receiver};
use csv_api_client::model::SnapshotOrigin;
use csv_ondisk::stream::{Content, Encoder, Entry, Frame, PREAMBLE, Position};
use rand::rngs::StdRng;
use rand::seq::IndexedRandom as _;
use rand::{Rng as _, SeedableRng as _};
use std::fs;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use uuid::Uuid;

const SECRET: &[u8] = b"a file outside the tree";

fn entry(rng: &mut StdRng, index: u32, outside: &Path) -> Entry {
    let targets = [outside.to_owned(), outside.join("a"), "../../../outside".into()];
    let target = targets.choose(rng).unwrap().as_os_str().as_bytes().to_vec();
    let name: &[u8] = match rng.random_range(0..20) {
        _ if index == 0 => b"",
        0 => b"..",
        1 => &target,
        other => [b"a", b"b", b"c"][other % 3],
    };
    let content = match rng.random_range(0..8) {
        _ if index == 0 => Content::Directory,
        0 | 1 => Content::Directory,
        2 | 3 => Content::Symlink(target.clone()),
        4 => Content::Link(rng.random_range(0..=index)),
        other => Content::File { size: 64, is_from_base: other == 5 },
    };
    let (parent, mode, own) =
        (rng.random_range(0..index.max(1)), rng.random_range(0..0o10000), outside.metadata().unwrap());
    let owner = (own.uid(), own.gid());
    Entry {
        parent,
        name: name.to_vec(),
        content,
        mode: mode | 0o700,
        owner,
        modified: (1, 0),
        xattrs: Vec::new(),
    }
}

fn stream(rng: &mut StdRng, id: Uuid, base: Option<Uuid>, outside: &Path) -> Vec<u8> {
    let origin = SnapshotOrigin { id: id.to_string(), name: "s".into(), ..SnapshotOrigin::default() };
    let (origin, count) = (serde_json::to_vec(&origin).unwrap(), rng.random_range(2..5));
    let resume = Position { entry: rng.random_bool(0.1).into(), offset: 0 };
    let mut frames = vec![Frame::Begin { base, resume, origin: &origin }];
    frames.extend((0..count).map(|index| Frame::Entry(entry(rng, index, outside))));
    let at =
        Position { entry: rng.random_range(0..=count), offset: *[0, 0, 63, u64::MAX].choose(rng).unwrap() };
    frames
        .extend([Frame::Hole(at, 8), Frame::Data(at, b"data")].into_iter().filter(|_| rng.random_bool(0.4)));
    frames.push(Frame::End);
    let mut encoder = Encoder::default();
    PREAMBLE.into_iter().chain(frames.iter().flat_map(|frame| encoder.encode(frame).to_vec())).collect()
}

fn check_harmless(dir: &Path) {
    for entry in dir.read_dir().unwrap().map(Result::unwrap) {
        let (path, metadata) = (entry.path(), entry.metadata().unwrap());
        if metadata.is_dir() {
            check_harmless(&path);
        } else if metadata.is_file() {
            assert_eq!(metadata.mode() & 0o6000, 0, "{path:?}");
            assert!(!fs::read(&path).unwrap().starts_with(SECRET), "{path:?}");
        }
    }
}

#[test]
fn no_stream_reads_or_changes_anything_outside_its_tree() {
    // In memory, because the receiver syncs every file.
    let (volume, mut rng) = (tempfile::tempdir_in("/dev/shm").unwrap(), StdRng::seed_from_u64(37));
    let (inbox, outside) = (Inbox::open(volume.path()).unwrap(), volume.path().join("outside"));
    fs::create_dir(&outside).unwrap();
    fs::write(outside.join("a"), SECRET).unwrap();
    let state = || {
        let attributes = |path: &Path| path.metadata().map(|it| (it.mode(), it.nlink(), it.mtime())).unwrap();
        let names = [volume.path(), &outside].map(|dir| dir.read_dir().unwrap().count());
        (attributes(&outside), attributes(&outside.join("a")), names, fs::read(outside.join("a")).unwrap())
    };
    let (before, mut accepted) = (state(), Vec::<(Uuid, PathBuf)>::new());
    for number in 0..5000 {
        // A refused stream leaves its directory to the next one.
        let (id, base) = (Uuid::from_u128(accepted.len() as u128 + 1), accepted.choose(&mut rng).cloned());
        let bytes = stream(&mut rng, id, base.as_ref().map(|(id, _)| *id), &outside);
        let base = base.as_ref().map(|(_, tree)| tree.as_path());
        if let Ok(staged) = Receiver::open(&bytes[..]).unwrap().receive(&inbox, base) {
            let tree = volume.path().join(staged.directory());
            check_harmless(&tree);
            accepted.push((id, tree));
        }
        assert_eq!(state(), before, "stream {number}");
    }
    assert!((200..4000).contains(&accepted.len()), "{} streams were accepted", accepted.len());
}
