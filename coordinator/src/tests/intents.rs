//! The intent log: what another node was told during a burst is there after a power cut, under the same ids,
//! and a replay undoes nothing that came later. N1 is the coordinator's own node.

use super::rig::*;
use crate::backing::{BURST_MIN, BackingFs};
use csv_proto::{
    Access, Attr, Call, Create, Cred, Fsync, MkDir, Rename, SetAttr, SetXattr, Time, Unlink, Write, call::Op,
};
use csv_types::{ByteRange, Epoch, FileId, LifeSign};
use rand::rngs::StdRng;
use rand::seq::IteratorRandom;
use rand::{Rng, SeedableRng};
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

const USER: Cred = Cred { uid: 1000, gid: 100, pid: 1, umask: 0o027 };

fn create(node: &Node, dir: FileId, name: &str) -> Op {
    let (parent, name, flags) = (Some(dir.into()), name.to_owned().into(), libc::O_EXCL.cast_unsigned());
    Op::Create(Create { delegate: false, parent, name, mode: 0o666, flags, handle: node.new_id() })
}

fn mkdir(dir: FileId, name: &str) -> Op {
    Op::Mkdir(MkDir { parent: Some(dir.into()), name: name.to_owned().into(), mode: 0o777 })
}

fn unlink(dir: FileId, name: &str) -> Op {
    Op::Unlink(Unlink { parent: Some(dir.into()), name: name.to_owned().into(), expect: None })
}

fn by_user(node: &Node, op: Op) -> Call {
    Call { id: node.new_id(), cred: Some(USER), op: Some(op), ..Call::default() }
}

fn make(node: &Node, op: Op) -> Attr {
    attr(&node.finish(node.start_as(by_user(node, op))))
}

/// What users see of a file, apart from its allocation.
fn seen(attr: &Attr) -> Attr {
    Attr { blocks: 0, xattr_bits: None, ..*attr }
}

fn content(fs: &BackingFs, file: FileId) -> Vec<u8> {
    fs.read(file, 0, 1 << 20).unwrap()
}

/// Runs a test in which no period of the log ends by itself, so that the test alone causes checkpoints.
fn without_periods(test: impl Fn(&mut Rig)) {
    on_each_fs(|rig| {
        rig.limits.intent_period = Duration::from_secs(3600);
        power_cut(rig);
        test(rig);
    });
}

/// Makes so many files that the next one is logged.
fn burst(rig: &Rig) -> Arc<Node> {
    let (node, fs) = (rig.node(N2), rig.co().fs());
    for _ in 0..BURST_MIN {
        make(&node, create(&node, fs.root(), &format!("burst-{}", rand::random::<u64>())));
    }
    node
}

fn spares(rig: &Rig) -> usize {
    let fs = rig.co().fs();
    let dir = id(&fs.names().lookup(fs.csvfs_dir(), b"spares").unwrap());
    fs.names().readdir(dir, 0, u32::MAX).unwrap().entries.len() - [".", ".."].len()
}

fn power_cut(rig: &mut Rig) {
    rig.coordinator.take().unwrap().crash();
    rig.gone = vec![N1, N2, N3];
    rig.events.0.lock().clear();
    rig.start();
}

#[test]
fn what_was_answered_without_a_commit_is_there_after_a_power_cut() {
    without_periods(|rig| {
        let (node, root) = (burst(rig), rig.co().fs().root());
        let dir = make(&node, mkdir(root, "d"));
        let file = id(&make(&node, create(&node, id(&dir), "f")));
        node.write(file, 0, vec![1; 5000]);
        node.write(file, 4000, vec![2; 2000]);
        let mtime = Some(Time { s: 1_000_000, ns: 7 });
        let set = SetAttr { file: Some(file.into()), mode: Some(0o4750), mtime, ..SetAttr::default() };
        let told = attr(&node.ok(Op::Setattr(set)));
        assert_eq!((dir.mode, told.uid, told.gid), (libc::S_IFDIR | 0o750, USER.uid, USER.gid));
        drop(node);
        rig.coordinator.take().unwrap().crash();
        assert_eq!(
            rig.mount().names().lookup(root, b"d").unwrap_err().raw_os_error(),
            ENOENT,
            "it was committed"
        );
        rig.start();
        rig.event("intents-replayed");
        let fs = rig.co().fs();
        let found = fs.names().lookup(root, b"d").unwrap();
        assert_eq!((found.file, found.mode, found.uid), (dir.file, dir.mode, dir.uid));
        assert_eq!(seen(&fs.names().lookup(id(&dir), b"f").unwrap()), seen(&told));
        assert_eq!(content(fs, file), [vec![1; 4000], vec![2; 2000]].concat());
        rig.check_file_system();
    });
}

#[test]
fn a_replay_moves_no_times() {
    /// What happens to the file "f" in a directory between its write and the power cut.
    type Later = fn(&Rig, &Node, FileId);
    let cases: [(&str, Later); 4] = [
        ("nothing", |_, _, _| {}),
        ("commit", |rig, _, _| rig.co().fs().commit().unwrap()),
        ("rename", |_, node, dir| {
            let (parent, name, new_name) = (Some(dir.into()), "f".into(), "g".into());
            node.ok(Op::Rename(Rename { parent, name, new_parent: parent, new_name, ..Rename::default() }));
        }),
        ("utimes", |_, node, dir| {
            let mtime = Some(Time { s: 1_000_000, ns: 7 });
            node.ok(Op::Setattr(SetAttr { file: Some(dir.into()), mtime, ..SetAttr::default() }));
        }),
    ];
    // The file system's clock is coarse. Each step must get a time of its own.
    let tick = || std::thread::sleep(Duration::from_millis(15));
    without_periods(|rig| {
        for (what, later) in cases {
            let (node, root) = (burst(rig), rig.co().fs().root());
            let dir = id(&make(&node, mkdir(root, what)));
            tick();
            let empty = id(&make(&node, mkdir(dir, "empty")));
            tick();
            let file = id(&make(&node, create(&node, dir, "f")));
            tick();
            assert!(node.write(file, 0, vec![1; 10]).logged.is_some());
            tick();
            later(rig, &node, dir);
            let times = |fs: &BackingFs| {
                [root, dir, empty, file]
                    .map(|file| fs.attr(file).map(|attr| (attr.mtime, attr.ctime)).unwrap())
            };
            let before = times(rig.co().fs());
            drop(node);
            tick();
            power_cut(rig);
            rig.event("intents-replayed");
            let fs = rig.co().fs();
            assert_eq!(times(fs), before, "{what}");
            tick();
            let changed = fs.setattr(file, &SetAttr { mode: Some(0o600), ..SetAttr::default() }).unwrap();
            assert_ne!(changed.ctime, before[3].1, "a change by a user shows");
        }
    });
}

#[test]
fn a_replay_overwrites_nothing_that_was_done_to_a_young_file_in_another_way() {
    struct Case {
        what: &'static str,
        change: fn(&Rig, &Node, FileId),
    }
    let cases = [
        Case { what: "a large write", change: |_, node, file| drop(node.write(file, 0, vec![2; 100_000])) },
        Case { what: "a cut", change: |_, node, file| drop(node.ok(node.truncate(file, 10))) },
        Case {
            what: "a write under a layout",
            change: |rig, node, file| {
                rig.write_lun(place(&node.granted(file, 0, 4096, Access::Write), 0), &[2; 4096]);
            },
        },
        Case {
            what: "an ACL",
            change: |_, node, file| {
                let (name, value) = ("system.posix_acl_access".into(), acl().into());
                node.ok(Op::Setxattr(SetXattr {
                    file: Some(file.into()),
                    name,
                    value,
                    ..SetXattr::default()
                }));
            },
        },
        Case {
            what: "a write on the coordinator that is synced",
            change: |rig, _, file| {
                let own = rig.node(N1);
                own.write(file, 0, vec![2; 10]);
                own.ok(Op::Fsync(Fsync { file: Some(file.into()), datasync: true, dir: false }));
            },
        },
    ];
    without_periods(|rig| {
        for Case { what, change } in &cases {
            let node = burst(rig);
            let file = id(&make(&node, create(&node, rig.co().fs().root(), what)));
            node.write(file, 0, vec![1; 4096]);
            change(rig, &node, file);
            let state =
                |fs: &BackingFs| (fs.attr(file).unwrap().mode, fs.read_direct(file, 0, 1 << 20).unwrap());
            let before = state(rig.co().fs());
            drop(node);
            power_cut(rig);
            assert!(state(rig.co().fs()) == before, "{what}");
        }
    });
}

/// `u::rwx,g::rwx,o::rwx` in the kernel's form.
fn acl() -> Vec<u8> {
    let entries = [0x01_u8, 0x04, 0x20].map(|tag| [tag, 0, 7, 0, 0xff, 0xff, 0xff, 0xff]);
    [&[2, 0, 0, 0], entries.as_flattened()].concat()
}

#[test]
fn a_synced_file_does_not_need_the_log() {
    without_periods(|rig| {
        let (node, root) = (burst(rig), rig.co().fs().root());
        let file = id(&make(&node, create(&node, root, "f")));
        node.write(file, 0, vec![1; 10]);
        node.ok(Op::Fsync(Fsync { file: Some(file.into()), datasync: true, dir: false }));
        drop(node);
        power_cut(rig);
        assert!(rig.events.0.lock().iter().all(|(kind, _)| !kind.starts_with("intents")));
        assert_eq!(content(rig.co().fs(), file), [1; 10]);
    });
}

#[test]
fn no_name_is_logged_that_rests_on_what_the_coordinator_has_not_committed() {
    without_periods(|rig| {
        /// Gets a directory with a file "old", and returns where a file is to be made, and under which name.
        type Change = fn(&Rig, &Node, FileId) -> (FileId, &'static str);
        let changes: [Change; 3] = [
            |_, own, dir| {
                own.ok(unlink(dir, "old"));
                (dir, "old")
            },
            // A mkdir that is still waiting for its commit.
            |rig, _, dir| (id(&rig.co().fs().names().mkdir(dir, b"inner", 0o755).unwrap()), "new"),
            |_, own, dir| {
                own.ok(Op::Setattr(SetAttr {
                    file: Some(dir.into()),
                    mode: Some(0o700),
                    ..SetAttr::default()
                }));
                (dir, "new")
            },
        ];
        for (number, change) in changes.into_iter().enumerate() {
            let (node, own) = (burst(rig), rig.node(N1));
            let dir = id(&make(&own, mkdir(rig.co().fs().root(), &number.to_string())));
            make(&own, create(&own, dir, "old"));
            rig.co().fs().commit().unwrap();
            let (dir, name) = change(rig, &own, dir);
            let (told, mode) = (make(&node, create(&node, dir, name)), rig.co().fs().attr(dir).unwrap().mode);
            drop((node, own));
            power_cut(rig);
            let fs = rig.co().fs();
            assert_eq!(
                fs.names().lookup(dir, name.as_bytes()).map(|found| found.file),
                Ok(told.file),
                "{number}"
            );
            assert_eq!(fs.attr(dir).unwrap().mode, mode, "{number}");
        }
    });
}

#[test]
fn a_burst_changes_nothing_of_what_is_inherited() {
    without_periods(|rig| {
        let fs = rig.co().fs();
        let [group, with_acl] =
            [b"group", b"acl.d"].map(|name| id(&fs.names().mkdir(fs.root(), name, 0o777).unwrap()));
        fs.setattr(group, &SetAttr { gid: Some(7), mode: Some(0o2777), ..SetAttr::default() }).unwrap();
        fs.xattrs().setxattr(with_acl, b"system.posix_acl_default", &acl(), 0, false).unwrap();
        let (own, node) = (rig.node(N1), burst(rig));
        assert!(node.ok(mkdir(fs.root(), "plain")).logged.is_some());
        for dir in [fs.root(), group, with_acl] {
            let [logged, usual] = [&node, &own].map(|node| {
                let name = |kind| format!("{kind}-{}", node.id);
                [create(node, dir, &name("f")), mkdir(dir, &name("d"))].map(|op| {
                    let Attr { mode, uid, gid, nlink, xattr_bits, .. } = make(node, op);
                    (mode, uid, gid, nlink, xattr_bits)
                })
            });
            fs.commit().unwrap();
            assert_eq!(logged, usual);
        }
    });
}

#[test]
fn a_logged_create_that_is_sent_again_knows_its_file_and_another_does_not() {
    without_periods(|rig| {
        let (node, root) = (burst(rig), rig.co().fs().root());
        let (first, other) =
            (by_user(&node, create(&node, root, "f")), by_user(&node, create(&node, root, "f")));
        let reply = node.finish(node.start_as(first.clone()));
        assert!(reply.logged.is_some());
        drop(node);
        power_cut(rig);
        let node = rig.node(N2);
        let again = |call| node.finish(node.start_as(Call { resent: true, ..call }));
        assert_eq!(attr(&again(first)).file, attr(&reply).file);
        assert_eq!(again(other).errno, libc::EEXIST);
    });
}

#[test]
fn no_file_contents_stay_in_the_log() {
    const SECRET: &[u8] = b"a secret key";
    let has_secret = |rig: &Rig| {
        let fs = rig.co().fs();
        let log =
            fs.read_direct(id(&fs.names().lookup(fs.csvfs_dir(), b"intents").unwrap()), 0, 4 << 20).unwrap();
        log.windows(SECRET.len()).any(|bytes| bytes == SECRET)
    };
    let ends: [fn(&mut Rig); 3] = [
        |rig| rig.co().fs().intents().end_log_period().unwrap(),
        |rig| rig.co().fs().syncfs().unwrap(),
        power_cut,
    ];
    for end in ends {
        without_periods(|rig| {
            let node = burst(rig);
            node.write(id(&make(&node, create(&node, rig.co().fs().root(), "key"))), 0, SECRET.to_vec());
            assert!(has_secret(rig));
            drop(node);
            end(rig);
            assert!(!has_secret(rig));
        });
    }
}

#[test]
fn a_log_that_an_earlier_release_has_passed_over_is_not_replayed() {
    without_periods(|rig| {
        let node = burst(rig);
        let file = id(&make(&node, create(&node, rig.co().fs().root(), "f")));
        node.write(file, 0, vec![1; 10]);
        rig.co().fs().commit().unwrap();
        drop(node);
        rig.coordinator.take().unwrap().crash();
        let earlier = rig.mount();
        rig.epoch += 1;
        earlier
            .heartbeat()
            .beat(&csv_lun::label::sign_text(N3, LifeSign { epoch: Epoch(rig.epoch), beat: 1 }))
            .unwrap();
        earlier.write(file, 0, &[2; 10]).unwrap();
        drop(earlier);
        rig.start();
        assert!(rig.event("intents-lost").contains("earlier release"));
        assert_eq!(content(rig.co().fs(), file), [2; 10]);
    });
}

#[test]
fn spares_go_when_a_burst_is_over_and_after_a_power_cut() {
    without_periods(|rig| {
        for period_is_busy in [true, false] {
            drop(period_is_busy.then(|| burst(rig)));
            rig.co().fs().intents().end_log_period().unwrap();
            assert_eq!(spares(rig) > 0, period_is_busy);
        }
        let node = burst(rig);
        make(&node, mkdir(rig.co().fs().root(), "d"));
        drop(node);
        power_cut(rig);
        assert_eq!(spares(rig), 0, "a node that has seen one under a name could be lent it");
    });
}

#[test]
fn spares_are_made_before_a_call_has_to_wait_for_them() {
    without_periods(|rig| {
        let (node, fs) = (burst(rig), rig.co().fs());
        let first = spares(rig);
        for number in 0..first - 1 {
            make(&node, create(&node, fs.root(), &number.to_string()));
        }
        wait_until(|| spares(rig) > first);
    });
}

#[test]
fn a_log_that_cannot_be_replayed_does_not_keep_the_volume_offline() {
    without_periods(|rig| {
        drop(burst(rig));
        let fs = rig.co().fs();
        fs.names().unlink(fs.csvfs_dir(), b"intents").unwrap();
        fs.names().mkdir(fs.csvfs_dir(), b"intents", 0o700).unwrap();
        fs.commit().unwrap();
        power_cut(rig);
        assert!(rig.event("intents-lost").contains("failed with"));
        let node = burst(rig);
        assert_eq!(node.welcome().log_kept, None);
        assert_eq!(node.ok(mkdir(rig.co().fs().root(), "d")).logged, None);
    });
}

#[test]
fn periods_end_by_themselves() {
    on_each_fs(|rig| {
        let (node, fs) = (rig.node(N2), rig.co().fs());
        let name = || format!("f{}", node.new_id());
        wait_until(|| node.ok(create(&node, fs.root(), &name())).logged.is_some());
        wait_until(|| spares(rig) == 0);
    });
}

#[test]
fn nodes_are_told_how_much_of_the_log_is_left() {
    without_periods(|rig| {
        let (node, fs) = (burst(rig), rig.co().fs());
        let file = id(&make(&node, create(&node, fs.root(), "f")));
        let [first, second] = [1, 2].map(|byte| node.write(file, 0, vec![byte; 10]).logged.unwrap());
        assert_eq!(second.count, first.count + 1);
        // As a LUN that loses its cache: the last batch is not there. Each has one intent and one block.
        let log = id(&fs.names().lookup(fs.csvfs_dir(), b"intents").unwrap());
        let last =
            fs.space().map(log, ByteRange::at(first.count * 4096, 4096)).unwrap()[0].lun_offset.unwrap();
        rig.write_lun(last.0, &[0; 4096]);
        drop(node);
        for _ in 0..2 {
            power_cut(rig);
            assert_eq!(rig.node(N2).welcome().log_kept, Some(first));
            assert_eq!(content(rig.co().fs(), file), [1; 10]);
        }
    });
}

/// The files that nodes were told of, by directory and name.
struct Model {
    rng: StdRng,
    dirs: Vec<FileId>,
    files: BTreeMap<(FileId, String), (FileId, Vec<u8>)>,
    /// Names that were free when they were last heard of.
    freed: Vec<(FileId, String)>,
}

impl Model {
    /// One call of a data server. There are few names, so that they are used again and again.
    fn step(&mut self, node: &Node) {
        let dir = self.dirs[self.rng.random_range(0..self.dirs.len())];
        let place = (dir, format!("f{}", self.rng.random_range(0..40)));
        let known = self.files.keys().choose(&mut self.rng).cloned();
        match (self.rng.random_range(0..100), known) {
            (0..3, _) => self.dirs.push(id(&make(node, mkdir(dir, &format!("d{}", self.dirs.len()))))),
            (3..6, Some(gone)) => {
                node.ok(unlink(gone.0, &gone.1));
                self.files.remove(&gone);
                self.freed.push(gone);
            }
            (6..9, Some(from)) => {
                let (parent, name) = (Some(from.0.into()), from.1.clone().into());
                let (new_parent, new_name) = (Some(dir.into()), place.1.clone().into());
                node.ok(Op::Rename(Rename { parent, name, new_parent, new_name, ..Rename::default() }));
                let moved = self.files.remove(&from).unwrap();
                self.files.insert(place, moved);
                self.freed.push(from);
            }
            (9..12, Some(old)) => self.write(node, &old),
            _ if self.files.contains_key(&place) => {}
            _ => {
                self.files.insert(place.clone(), (id(&make(node, create(node, dir, &place.1))), Vec::new()));
                (0..self.rng.random_range(0..3)).for_each(|_| self.write(node, &place));
            }
        }
    }

    fn write(&mut self, node: &Node, place: &(FileId, String)) {
        let (file, content) = self.files.get_mut(place).unwrap();
        let (at, data) =
            (self.rng.random_range(0..9000), vec![self.rng.random(); self.rng.random_range(1..60_000)]);
        content.resize(content.len().max(at + data.len()), 0);
        content[at..at + data.len()].copy_from_slice(&data);
        node.ok(Op::Write(Write {
            file: Some((*file).into()),
            offset: at as u64,
            data: data.into(),
            ..Write::default()
        }));
    }

    fn check(&self, fs: &BackingFs) {
        for ((dir, name), (file, bytes)) in &self.files {
            assert_eq!(
                fs.names().lookup(*dir, name.as_bytes()).map(|attr| id(&attr)),
                Ok(*file),
                "{name} in {dir}"
            );
            assert!(content(fs, *file) == *bytes, "{name} in {dir} has other data");
        }
        for (dir, name) in self.freed.iter().filter(|place| !self.files.contains_key(place)) {
            assert!(fs.names().lookup(*dir, name.as_bytes()).is_err(), "{name} in {dir} is back");
        }
    }
}

#[test]
fn random_changes_outlive_power_cuts() {
    let seed = std::env::var("CSV_SEED").map_or_else(|_| rand::random(), |seed| seed.parse().unwrap());
    println!("CSV_SEED={seed}");
    without_periods(|rig| {
        let (rng, dirs) = (StdRng::seed_from_u64(seed), vec![rig.co().fs().root()]);
        let mut model = Model { rng, dirs, files: BTreeMap::new(), freed: Vec::new() };
        for _ in 0..8 {
            let node = burst(rig);
            (0..model.rng.random_range(1..120)).for_each(|_| model.step(&node));
            drop(node);
            power_cut(rig);
            model.check(rig.co().fs());
        }
        rig.check_file_system();
    });
}

#[test]
fn a_log_that_is_full_begins_anew() {
    without_periods(|rig| {
        let node = burst(rig);
        let file = id(&make(&node, create(&node, rig.co().fs().root(), "f")));
        (1..=70).for_each(|round| drop(node.write(file, 0, vec![round; 64 << 10])));
        let last = id(&make(&node, create(&node, rig.co().fs().root(), "last")));
        node.write(last, 0, vec![1; 10]);
        drop(node);
        power_cut(rig);
        assert!(rig.event("intents-replayed").starts_with("2 changes"));
        assert!(content(rig.co().fs(), file) == vec![70; 64 << 10]);
    });
}
