//! Decodes a request about snapshots or clones, runs it, and encodes the reply.

use super::restore::Mode;
use super::{Catalog, Error, Result, Subvolumes, compare, restore, taking};
use crate::calls::{Call, Done, Fail};
use crate::coordinator::Coordinator;
use csv_proto::{Data, SnapshotCall, reply};
use csv_types::snapshot::{RefusalKind, Reply, Request};
use rustix::io::Errno;

pub(crate) async fn serve(coordinator: &Coordinator, call: &Call, op: SnapshotCall) -> Result<Done, Fail> {
    let request = serde_json::from_slice(&op.request_json).map_err(|_| Errno::NOSYS)?;
    let reply = match run(coordinator, call, request).await {
        Ok(reply) => reply,
        Err(Error::Refused(refusal)) => Reply::Refused(refusal),
        Err(Error::Failed(fail)) if fail.errno == Errno::NOSPC => Reply::Refused(
            RefusalKind::Full
                .because("the volume or subvolume is full; grow it, or delete files or snapshots"),
        ),
        Err(Error::Failed(fail)) if fail.errno == Errno::STALE => {
            Reply::Refused(RefusalKind::Interrupted.because("a file was removed meanwhile; try again"))
        }
        Err(Error::Failed(fail)) => return Err(fail),
    };
    let data = serde_json::to_vec(&reply).map_err(|_| Errno::INVAL)?.into();
    Ok(reply::Body::Data(Data { data }).into())
}

async fn run(coordinator: &Coordinator, call: &Call, request: Request) -> Result<Reply> {
    let catalog = Catalog(coordinator);
    if !coordinator.fs.reflinks().is_enabled() && !matches!(request, Request::List { .. }) {
        let lacking =
            if matches!(request, Request::Subvolumes { .. }) { "have subvolumes" } else { "share blocks" };
        let text = format!(
            "volume {} cannot {lacking}, because it is ext4 or an XFS of an earlier release. Create a new volume, \
             which uses XFS with reflink, and move the files there",
            coordinator.options.volume_name
        );
        return Err(RefusalKind::Unsupported.because(text).into());
    }
    match request {
        Request::Subvolumes { request } => return Subvolumes(coordinator).serve(request).await,
        _ if call.applied.is_some() => {}
        Request::Begin { label, from, hold } => taking::begin(coordinator, *label, from, hold).await?,
        Request::Release(key) => taking::release(coordinator, &key).await?,
        Request::Hold { key, is_held } => catalog.hold(&key, is_held).await?,
        Request::Delete(key) => catalog.delete(&key).await?,
        Request::DeleteDamaged { name } => catalog.delete_damaged(&name).await?,
        Request::Restore { key, paths } => {
            restore::restore(coordinator, call, &key, &paths, Mode::Apply).await?
        }
        Request::CheckRestore { key, paths } => {
            restore::restore(coordinator, call, &key, &paths, Mode::Check).await?
        }
        Request::Clone { source, target } => restore::clone(coordinator, call, &source, &target).await?,
        Request::Finish(key) => return Ok(Reply::Taken(Box::new(taking::finish(coordinator, &key).await?))),
        Request::List { after, with_usage } => return catalog.list(after.as_deref(), with_usage),
        Request::Files { key, skip } => return catalog.files(&key, skip),
        Request::Compare { old, new, offset } => {
            return compare::compare(coordinator, old.as_deref(), &new, offset).await;
        }
    }
    Ok(Reply::Done)
}
