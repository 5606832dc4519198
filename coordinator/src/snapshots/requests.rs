//! Decodes a request about snapshots or clones, runs it, and encodes the reply.

use super::runner::Caller;
use super::{
    Catalog, Error, Result, Snapshots, Subvolumes, clone, compaction, compare, deduplication, restore, space,
    taking, usage,
};
use crate::request::{Call, Done, Fail};
use csv_proto::{Data, SnapshotCall, reply};
use csv_types::snapshot::{Envelope, RefusalKind, Reply, Request};
use rustix::io::Errno;
use tracing::Instrument;

pub(crate) async fn serve(service: &Snapshots, call: &Call, op: SnapshotCall) -> Result<Done, Fail> {
    let Envelope { request, job, task, span } =
        serde_json::from_slice(&op.request_json).map_err(|_| Errno::NOSYS)?;
    let span = csv_sys::log::span(span);
    tracing::debug!(parent: &span, ?request, "snapshot request");
    let reply = match run(Caller { service, call, job, task }, request).instrument(span).await {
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

/// The paths that a request resolves, apart from a restore's.
#[expect(clippy::wildcard_enum_match_arm, reason = "the others use only snapshots")]
fn paths(request: &Request) -> Vec<&String> {
    use csv_types::subvolume::Request::Remove;
    match request {
        Request::Begin { from: Some(dir), .. } => vec![dir],
        Request::Begin { label, .. } => label.paths.iter().collect(),
        Request::Space { paths, .. } => paths.iter().collect(),
        Request::Clone { source, target } => vec![source, target],
        Request::Compare { old, new, .. } => old.iter().chain([new]).collect(),
        Request::Compact(step) => vec![&step.path],
        Request::Deduplicate(step) => vec![&step.source, &step.target],
        Request::Subvolumes { request: Remove(name) } => vec![name],
        _ => Vec::new(),
    }
}

async fn run(caller: Caller<'_>, request: Request) -> Result<Reply> {
    let Caller { service, call, .. } = caller;
    let catalog = Catalog(service);
    if !service.fs.reflinks().is_enabled()
        && !matches!(request, Request::List { .. } | Request::Reserve { .. } | Request::Space { .. })
    {
        let lacking = if matches!(request, Request::Subvolumes { .. }) {
            "have subvolumes"
        } else if matches!(request, Request::Compact(_)) {
            "compact files"
        } else {
            "share blocks"
        };
        let text = format!(
            "volume {} cannot {lacking}, because it is ext4 or an XFS of an earlier release. Create a new volume, \
             which uses XFS with reflink, and move the files there",
            service.state.options.volume_name
        );
        return Err(RefusalKind::Unsupported.because(text).into());
    }
    // A release only ends a pause, which the check would lengthen.
    if !request.is_read_only() && !matches!(request, Request::Release(_)) && call.applied.is_none() {
        caller.check_driver(super::drivers::PATIENT)?;
    }
    // A reservation would refuse what a node has gathered and acknowledged before.
    let reserves = matches!(request, Request::Reserve { .. } | Request::Replace(_));
    let mut excluded = Vec::new();
    // A lower limit would refuse acknowledged changes too.
    if reserves
        || matches!(request, Request::Subvolumes { request: csv_types::subvolume::Request::Put { .. } })
    {
        excluded.push(service.directories.exclude_all().await?);
    }
    for path in paths(&request) {
        excluded.extend(service.exclude_path(path.as_bytes()).await?);
    }
    let _undelegated = if reserves { Some(service.delegations.exclude_all(|_| true).await?) } else { None };
    match request {
        Request::Subvolumes { request } => return Subvolumes(service).serve(request).await,
        Request::Compact(step) => return compaction::run(service, &step).await.map(Reply::Compacted),
        Request::Deduplicate(step) => deduplication::run(service, &step).await?,
        _ if call.applied.is_some() => {}
        Request::Begin { label, from, hold, is_successor } => {
            taking::begin(caller, *label, from, hold, is_successor).await?
        }
        Request::Release(key) => taking::release(service, &key).await?,
        Request::Hold { key, is_held } => catalog.hold(&key, is_held).await?,
        Request::Delete(key) => taking::delete(service, &key).await?,
        Request::DeleteDamaged { name } => catalog.delete_damaged(&name).await?,
        Request::Reserve { selection, files } => restore::reserve(caller, selection.as_ref(), files).await?,
        Request::Replace(selection) => return restore::restore(caller, selection).await,
        Request::Clone { source, target } => return clone::clone(caller, &source, &target).await,
        Request::Finish(key) => return taking::finish(caller, &key).await,
        Request::List { after, prefix, vm, with_check, .. } => {
            return catalog.list(after.as_deref(), &prefix, vm, with_check);
        }
        Request::Usage(from) => return usage::measure(service, &from),
        Request::Space { paths, from } => return space::measure(service, &paths, from),
        Request::Files { key, skip } => return catalog.files(&key, skip),
        Request::Compare { old, new, offset } => {
            return compare::compare(service, old.as_deref(), &new, offset).await;
        }
    }
    Ok(Reply::Done)
}
