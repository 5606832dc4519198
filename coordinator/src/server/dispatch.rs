//! Which operation is done where. When it may run stands in [`crate::request::rules`].

use super::Coordinator;
use crate::backing::id_in;
use crate::coherence::{Excluded, Undelegated};
use crate::operations::names::Make;
use crate::options::Order;
use crate::request::rules::{Objects, When, needs_gathered, objects};
use crate::request::{Call, Done, Fail, count, data};
use crate::snapshots::{Catalog, Reservations};
use crate::state::{Right, wire_extent};
use csv_layout::Extent;
use csv_proto::{ListXattr, MapFile, MapReply, StateList, call::Op, reply};
use csv_types::{ByteRange, NodeId};
use rustix::io::Errno;

/// Extents and holes in one page of a map. That many always fit into a message.
const MAP_PAGE_EXTENTS: usize = 16_384;

impl Coordinator {
    /// Waits until the file system has all that any node has changed of the operation's objects under a directory delegation.
    async fn await_changes(&self, call: &Call, op: &Op) -> Result<Vec<Excluded>, Errno> {
        let (node, directories, mut excluded) = (call.at.node, &self.parts.directories, Vec::new());
        directories.await_change(node, call.after_change).await?;
        if matches!(op, Op::Fsync(_) | Op::Syncfs(_)) {
            self.delegator.make_durable(node, call.after_change)?;
        }
        let Objects { renamed, changed, read } = objects(op);
        for file in [renamed, changed, read].concat() {
            let blocked = call.held.contains(&file).then(|| directories.block(Some(file)));
            match blocked.filter(|_| self.state.lock().directories.holder(file) == Some(node)) {
                Some(blocked) => excluded.push(blocked),
                None => excluded.push(directories.exclude(file, node).await?),
            }
        }
        Ok(excluded)
    }

    /// Waits until an operation may run. Its files are not delegated again while the result is kept.
    async fn await_turn(
        &self,
        call: &Call,
        op: &Op,
        when: When,
    ) -> Result<(Vec<Excluded>, Vec<Undelegated>), Errno> {
        if when != When::Always {
            self.state.phases.grace_over().await;
        }
        let is_holder = |file| self.state.lock().delegations.holder(file) == Some(call.at.node);
        // Gathered appends were acknowledged before the maintenance began, and every look at their file waits for them.
        let is_gathered = matches!(op, Op::Write(write) if write.attr.is_some() && csv_proto::file_id(write.file).is_ok_and(is_holder));
        if when == When::Normal && !is_gathered {
            self.state.phases.maintenance_over().await;
        }
        let (excluded, mut undelegated) = (self.await_changes(call, op).await?, Vec::new());
        for file in needs_gathered(op, is_holder) {
            undelegated.push(self.parts.delegations.exclude(file).await?);
        }
        // Begun before the handover, but what counts is what has been done.
        let is_withdrawn = when == When::Normal && self.state.lock().sessions.is_withdrawn(call.at);
        if is_withdrawn || self.state.phases.is_moving() {
            Err(Errno::INTR)
        } else {
            Ok((excluded, undelegated))
        }
    }

    /// Does one operation, when it may run.
    pub(crate) async fn perform(&self, call: &Call, op: Op, when: When) -> Result<Done, Fail> {
        let _undelegated = self.await_turn(call, &op, when).await?;
        Catalog(&self.snapshots).check_mutable(&op)?;
        crate::snapshots::templates::check_unchanged(&self.fs, &op)?;
        let _admitted = Reservations(&self.snapshots).admit(call, &op).await?;
        match op {
            Op::Lookup(op) => self.names.lookup(call, op).await,
            Op::Getattr(op) => self.attributes.getattr(call, op).await,
            Op::Setattr(op) => self.attributes.setattr(call, op).await,
            Op::Readdir(op) => self.names.readdir(call, op),
            Op::Mknod(op) => self.names.make(call, Make::Node(op)).await,
            Op::Mkdir(op) => self.names.make(call, Make::Dir(op)).await,
            Op::Symlink(op) => self.names.make(call, Make::Symlink(op)).await,
            Op::Link(op) => self.names.make(call, Make::Link(op)).await,
            Op::Unlink(op) => self.names.unlink(call, op).await,
            Op::Rmdir(op) => self.names.rmdir(call, op).await,
            Op::Rename(op) => self.names.rename(call, op).await,
            Op::Open(op) => self.names.open(call, op).await,
            Op::Create(op) => self.names.create(call, op).await,
            // It is answered as it arrives.
            Op::Close(_) => Ok(Done::nothing()),
            Op::Setxattr(op) => self.attributes.setxattr(call, op).await,
            Op::Removexattr(op) => self.attributes.removexattr(call, op).await,
            Op::Fallocate(op) => self.data.fallocate(call, op).await,
            Op::ChangeRanges(op) => self.data.change_ranges(call, op).await,
            Op::Seek(op) => self.data.seek(op).await,
            Op::CopyRange(op) => self.data.copy_range(call, op).await,
            Op::Read(op) => self.data.read(op).await,
            Op::Write(op) => self.data.write(call, op).await,
            Op::LayoutGet(op) => self.granter.layout_get(call, op).await,
            Op::LayoutCommit(op) => self.attributes.layout_commit(call, op).await,
            Op::LayoutReclaim(op) => self.granter.layout_reclaim(call, op),
            Op::Getlk(op) => self.locking.getlk(call, op).await,
            Op::Setlk(op) => self.locking.setlk(call, op).await,
            Op::Fsync(op) => self.data.fsync(call, op).await,
            Op::AdminOrder(op) => {
                tracing::info!(node = %call.at.node, ?op, "received a command over the control protocol");
                self.order(Order {
                    redirect: op.redirect,
                    maintenance: op.maintenance,
                    node: op.node.map(NodeId),
                });
                Ok(Done::nothing())
            }
            Op::Readlink(op) => Ok(data(self.fs.names().readlink(csv_proto::file_id(op.file)?)?)),
            Op::Statfs(op) => {
                let file = csv_proto::file_id(op.file).unwrap_or(self.fs.root());
                Ok(reply::Body::Statfs(self.fs.projects().statfs(file)?).into())
            }
            Op::Getxattr(op) => Ok(data(self.fs.xattrs().getxattr(csv_proto::file_id(op.file)?, &op.name)?)),
            Op::Listxattr(op) => self.listxattr(call, op),
            Op::Syncfs(_) => Ok(self.fs.syncfs().map(|()| Done::nothing())?),
            Op::ListStates(_) => Ok(reply::Body::States(StateList { state_json: self.states() }).into()),
            Op::MapFile(op) => self.map_file(&op).await,
            Op::Directory(op) => self.delegator.serve(call, op).await,
            Op::RedirectRight(_) => self.redirect_right(call).await,
            Op::Snapshot(op) => crate::snapshots::serve(&self.snapshots, call, op).await,
            Op::Trim(op) => {
                let trimmed = self.fs.space().trim(ByteRange::at(op.offset, op.len), op.min_len)?;
                Ok(count(trimmed, None).into())
            }
        }
    }

    fn listxattr(&self, call: &Call, op: ListXattr) -> Result<Done, Fail> {
        let names = self.fs.xattrs().listxattr(csv_proto::file_id(op.file)?, call.cred.uid == 0)?;
        Ok(data(names.into_iter().flat_map(|name| [name, vec![0]].concat()).collect()))
    }

    /// Waits until the node's I/O under its earlier rights has ended.
    async fn redirect_right(&self, call: &Call) -> Result<Done, Fail> {
        let older = {
            let core = &mut *self.state.lock();
            let number = core.sessions.of_call(call.at).ok_or(Errno::STALE)?.redirect_right;
            core.redirect.wait_for_older(Right { node: call.at.node, session: call.at.session, number })
        };
        if let Some(older) = older {
            let _sender_is_dropped = older.await;
        }
        Ok(Done::nothing())
    }

    async fn map_file(&self, op: &MapFile) -> Result<Done, Fail> {
        let _excluded = self.snapshots.exclude_path(&op.path).await?;
        let mut names = op.path.split(|byte| *byte == b'/').filter(|name| !name.is_empty());
        let file =
            names.try_fold(self.fs.root(), |dir, name| id_in(self.fs.names().lookup(dir, name)?.file))?;
        let size = self.fs.attr(file)?.size;
        let extents = self.fs.space().map_first(file, ByteRange::new(op.offset(), size), MAP_PAGE_EXTENTS)?;
        let next = extents.last().map(Extent::end).filter(|end| *end < size);
        Ok(reply::Body::Map(MapReply { extents: extents.iter().map(wire_extent).collect(), next }).into())
    }
}
