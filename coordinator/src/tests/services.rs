//! Each service on a file system, without a coordinator.

use super::rig::{N1, N2, id, on_unmounted};
use crate::backing::{CallKey, Outcome, WriterRecord};
use crate::coherence::Coherence;
use crate::journal::{Durability, open_outcomes};
use crate::operations::{Answers, Attributes, FileData, Locking, Namespace};
use crate::request::{Call, Done};
use crate::server::roster::Roster;
use crate::snapshots::{Snapshots, snapshot_count};
use crate::state::{CallRef, Core, State};
use csv_proto::{Hello, Welcome, reply::Body};
use csv_types::{ByteRange, FileId};
use std::sync::Arc;

/// Runs `test` with a call of N2 and an empty file.
fn with_parts(test: impl AsyncFn(&Coherence, &Arc<Durability>, &Call, FileId)) {
    on_unmounted(crate::FsKind::Xfs, |rig| {
        let (fs, mut core) = (Arc::new(rig.mount()), Core::new(super::rig::options(), drop));
        let outbox = Arc::<crate::state::tests::Sent>::default();
        let session = core.connect(N2, &Hello::default(), outbox, Welcome::default()).unwrap().session;
        let state = State::new(core, crate::runtime::Pool::new("test", 1).unwrap());
        let outcomes = open_outcomes(&fs, &state.options);
        outcomes.connect(N2, 0, Default::default());
        let durability = Arc::new(Durability::new(state.clone(), fs.clone(), outcomes));
        let names = (CallRef { node: N2, session, id: 1 }, CallKey { node: N2.0, session: 0, id: 1 });
        let call = Call::new(&state, &Arc::default(), names, &Default::default());
        let file = id(&fs.names().create(fs.root(), b"f", 0o600, 0).unwrap().0);
        let runtime = tokio::runtime::Builder::new_current_thread().build().unwrap();
        runtime.block_on(test(&Coherence::new(state, fs), &durability, &call, file));
    });
}

fn body(done: Done) -> Body {
    let Done::Answer(answer) = done else { panic!("the reply was sent") };
    answer.body.unwrap()
}

#[test]
fn the_coherence_services_settle_guard_and_delete_a_file() {
    with_parts(async |Coherence { fs, guards, holders, sizes, orphans, writers, .. }, _, call, file| {
        fs.sizes().set_logical_size(file, 5).unwrap();
        fs.space().make_written(file, ByteRange::new(0, 1 << 20)).unwrap();
        sizes.reclaim_file(file).await;
        assert_eq!((fs.sizes().logical_size(file), sizes.size(file).await), (Ok(None), Ok(5)));
        assert!(holders.lease(N1, file, crate::state::Subject::Attr).is_some());
        writers.claim(call, file, &Default::default()).await.unwrap();
        writers.displace_absent(file, N1).await.unwrap();
        assert_eq!(WriterRecord::load(fs, file).unwrap().unwrap().nodes, [].into());
        let guard = guards.guard(file, ByteRange::ALL, None, false).await.unwrap();
        assert!(orphans.begin_removal(file, N1).needs_orphan);
        drop(guard);
        fs.orphans().unlink_into(fs.root(), b"f", file).unwrap();
        orphans.orphaned(file);
        orphans.free_orphan(file).await;
        assert_eq!(fs.orphans().all(), []);
    });
}

#[test]
fn the_outcome_and_the_session_list_are_stored() {
    with_parts(async |parts, durability, call, _| {
        durability.once(call, None).run_plain(|| Ok(())).unwrap();
        assert!(matches!(durability.outcomes.outcome(call.key), Outcome::Applied(_)));
        Roster::load(parts.fs.clone(), false).unwrap().enlist(N2).unwrap();
        assert_eq!(Roster::load(parts.fs.clone(), true).unwrap().nodes, [N2].into());
    });
}

#[test]
fn the_operations_see_each_others_changes() {
    with_parts(async |parts, durability, call, id| {
        let (snapshots, answers, file) =
            (Snapshots::load(parts, durability).unwrap(), Answers::new(parts), Some(id.into()));
        assert_eq!(snapshot_count(&snapshots), Some(0));
        let data = FileData::new(parts, durability, &snapshots, &answers);
        data.write(call, csv_proto::Write { file, data: "abc".into(), ..Default::default() }).await.unwrap();
        let chmod = csv_proto::SetAttr { file, mode: Some(0o640), ..Default::default() };
        Attributes::new(parts, durability, &answers, &data).setattr(call, chmod).await.unwrap();
        let lookup = csv_proto::Lookup { parent: Some(parts.fs.root().into()), name: "f".into() };
        let found = Namespace::new(parts, durability, &snapshots, &answers, &data)
            .lookup(call, lookup)
            .await
            .unwrap();
        assert!(matches!(body(found), Body::Attr(attr) if (attr.size, attr.mode & 0o777) == (3, 0o640)));
        let test = csv_proto::GetLock { file, lock: Some(Default::default()), ..Default::default() };
        let lock = Locking::new(parts).getlk(call, test).await.unwrap();
        assert!(matches!(body(lock), Body::Lock(lock) if lock.r#type == libc::F_UNLCK.cast_unsigned()));
        let get = csv_proto::LayoutGet { file, len: 3, ..Default::default() };
        crate::layout::Granter::new(parts, &snapshots).layout_get(call, get).await.unwrap();
        assert!(parts.state.lock().layouts.table.holds(
            N2,
            id,
            ByteRange::new(0, 3),
            csv_layout::Access::Read
        ));
    });
}
