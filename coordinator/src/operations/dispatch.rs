//! Which operation is done where. When it may run stands in [`super::rules`].

use crate::calls::{Call, Done, Fail};
use crate::coordinator::Coordinator;
use crate::operations::names::Make;
use crate::operations::rules::When;
use crate::sharing::{self, Catalog};
use csv_proto::{Count, Data, ListXattr, MapFile, MapReply, StateList, call::Op, reply};
use csv_types::ByteRange;
use rustix::io::Errno;

impl Coordinator {
    /// Does one operation, when it may run.
    pub(crate) async fn perform(&self, call: &Call, op: Op, when: When) -> Result<Done, Fail> {
        if when != When::Always {
            self.grace_over().await;
        }
        if when == When::Normal {
            self.maintenance_over().await;
        }
        // Begun before the hand-over, but what counts is what has been done.
        if *self.moved.borrow() {
            return Err(Errno::INTR.into());
        }
        if when == When::Normal && self.core.lock().is_withdrawn(call.at) {
            return Err(Errno::INTR.into());
        }
        Catalog(self).check_mutable(&op)?;
        let _admitted = sharing::Reservations(self).admit(call, &op).await?;
        match op {
            Op::Lookup(op) => self.lookup(call, op).await,
            Op::Getattr(op) => self.getattr(call, op).await,
            Op::Setattr(op) => self.setattr(call, op).await,
            Op::Readdir(op) => self.readdir(call, op),
            Op::Mknod(op) => self.make(call, Make::Node(op)).await,
            Op::Mkdir(op) => self.make(call, Make::Dir(op)).await,
            Op::Symlink(op) => self.make(call, Make::Symlink(op)).await,
            Op::Link(op) => self.make(call, Make::Link(op)).await,
            Op::Unlink(op) => self.unlink(call, op).await,
            Op::Rmdir(op) => self.rmdir(call, op).await,
            Op::Rename(op) => self.rename(call, op).await,
            Op::Open(op) => self.open(call, op).await,
            Op::Create(op) => self.create(call, op).await,
            // It is answered as it arrives.
            Op::Close(_) => Ok(Done::nothing()),
            Op::Setxattr(op) => self.setxattr(call, op).await,
            Op::Removexattr(op) => self.removexattr(call, op).await,
            Op::Fallocate(op) => self.fallocate(call, op).await,
            Op::Seek(op) => self.seek(op).await,
            Op::CopyRange(op) => self.copy_range(call, op).await,
            Op::Read(op) => self.read(op).await,
            Op::Write(op) => self.write(call, op).await,
            Op::LayoutGet(op) => self.layout_get(call, op).await,
            Op::LayoutCommit(op) => self.layout_commit(call, op).await,
            Op::LayoutReclaim(op) => self.layout_reclaim(call, op),
            Op::Getlk(op) => self.getlk(call, op).await,
            Op::Setlk(op) => self.setlk(call, op).await,
            Op::Fsync(op) => self.fsync(call, op).await,
            Op::AdminOrder(op) => Ok(self.order_from(call.at.node, op)),
            Op::Readlink(op) => Ok(data(self.fs.readlink(csv_proto::file_id(op.file)?)?)),
            Op::Statfs(op) => {
                let file = csv_proto::file_id(op.file).unwrap_or(self.fs.root());
                Ok(reply::Body::Statfs(self.fs.projects().statfs(file)?).into())
            }
            Op::Getxattr(op) => Ok(data(self.fs.getxattr(csv_proto::file_id(op.file)?, &op.name)?)),
            Op::Listxattr(op) => self.listxattr(call, op),
            Op::Syncfs(_) => Ok(self.fs.syncfs().map(|()| Done::nothing())?),
            Op::ListStates(_) => Ok(reply::Body::States(StateList { state_json: self.states() }).into()),
            Op::MapFile(op) => self.map_file(op),
            Op::SmbRight(_) => self.smb_right(call).await,
            Op::Snapshot(op) => sharing::serve(self, call, op).await,
            Op::Trim(op) => {
                let trimmed = self.fs.trim(ByteRange::at(op.offset, op.len), op.min_len)?;
                Ok(count(trimmed, None).into())
            }
        }
    }

    fn listxattr(&self, call: &Call, op: ListXattr) -> Result<Done, Fail> {
        let names = self.fs.listxattr(csv_proto::file_id(op.file)?, call.cred.uid == 0)?;
        Ok(data(names.into_iter().flat_map(|name| [name, vec![0]].concat()).collect()))
    }

    fn map_file(&self, op: MapFile) -> Result<Done, Fail> {
        let (extents, next) = self.map_path(&op.path, op.offset.unwrap_or(0))?;

        let extents = extents.iter().map(crate::lending::layouts::wire_extent).collect();
        Ok(reply::Body::Map(MapReply { extents, next }).into())
    }
}

fn data(data: Vec<u8>) -> Done {
    reply::Body::Data(Data { data: data.into() }).into()
}

/// A number as an answer.
pub(crate) fn count(value: u64, attr: Option<csv_proto::Attr>) -> reply::Body {
    reply::Body::Count(Count { value, attr })
}
