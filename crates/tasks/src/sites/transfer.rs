//! Sends one part of a snapshot to a destination.

use super::relatives::Files;
use crate::node::worker::{COPY_LIMIT_S, SHORT_LIMIT_S, follow_helper, in_helper};
use crate::snapshots::diff::Diff;
use crate::snapshots::sets;
use crate::snapshots::sets::Part;
use crate::snapshots::store::Store;
use crate::{Backend, Result, Running};
use csv_api_client::model::{ProblemKind, Retention, Role};
use csv_file_helper::files::Operation;
use csv_file_helper::replication::{Link, LinkJob, Sources, Status, Token, Transfer, id_of};
use csv_types::snapshot::RefusalKind;

pub(crate) fn status(task: &Running, link: Link) -> Result<Status> {
    in_helper(task, "", Operation::Replication(Box::new(LinkJob::Status(link))), SHORT_LIMIT_S)
}

/// Where the transfer of a part starts, its base among `bases`, and the files that it has there under other names.
pub fn start<'a>(
    node: &dyn Backend,
    (part, bases): (&Part, &'a [Part]),
    status: &Status,
) -> Result<(Token, Option<&'a Part>, Sources)> {
    let mut shared = Vec::from_iter(bases.iter().map(|other| (other, other.view(node, Role::Read))));
    shared.retain(|(_, view)| status.has(view));
    // The two sites may have different clocks.
    shared.sort_by_key(|(other, _)| {
        (other.label().vm.as_ref().and_then(|vm| vm.site_failovers), other.label().created_unix_ms)
    });
    let (shared, views): (Vec<_>, Vec<_>) = shared.into_iter().unzip();
    let (mut token, _) = status.start(&part.view(node, Role::Read), &views);
    let mut base = views.iter().position(|view| Some(id_of(view)) == token.base).map(|at| shared[at]);
    if part.label().vm.is_none() || !status.takes_sources {
        return Ok((token, base, Sources::new()));
    }
    let store = Store { node, volume: &part.volume };
    if base.is_none() && token.position == Default::default() {
        base = Files::of(store, part, None)?.nearest(&shared);
        token.base = base.map(|base| id_of(&base.view(node, Role::Read)));
    }
    let sources = base.map(|base| Files::of(store, part, Some(base))?.sources(base)).transpose()?;
    Ok((token, base, sources.unwrap_or_default().0))
}

/// Claims a snapshot for reading. Returns false if it has been pruned since it was listed, or is being pruned.
pub(crate) fn pin(task: &Running, part: &Part) -> Result<bool> {
    if let Err(problem) = task.claim([sets::reading(&part.volume, &part.label().name)]) {
        task.check_wanted()?;
        return if problem.kind == ProblemKind::Conflict { Ok(false) } else { Err(problem) };
    }
    match (Store { node: task, volume: &part.volume }).finish(&part.key(), &drop) {
        Err(failure) if failure.is(RefusalKind::NotFound) => Ok(false),
        found => Ok(found.map(|_| true)?),
    }
}

/// It is incremental if the destination has one of `bases`, which are on the part's volume.
pub(crate) fn push(
    task: &Running,
    (part, mut bases): (&Part, Vec<Part>),
    (link, mut known): (Link, Status),
    keep: Option<Retention>,
) -> Result<()> {
    if let Some((host, vm)) = link.to.host.as_ref().zip(part.label().vm.as_ref().and_then(|vm| vm.id)) {
        crate::config::guards::add(task, host, vm)?;
    }
    // Each further round has one base fewer. Either side may prune that of a relative until the transfer has begun.
    while !known.has(&part.view(task, Role::Read)) {
        let (token, base, sources) = start(task, (part, &bases), &known)?;
        let base = base.cloned();
        if base.as_ref().map_or(Ok(true), |base| pin(task, base))? {
            let job = |transfer| LinkJob::Push {
                link: link.clone(),
                transfer,
                status: known.clone(),
                keep: keep.clone(),
            };
            let Err(problem) = send(task, (part, base.as_ref()), (token, sources), job) else { break };
            let now = token
                .base
                .and_then(|id| status(task, link.clone()).ok().filter(|now| !now.snapshots.contains(&id)));
            known = now.ok_or(problem)?;
        }
        bases.retain(|other| Some(other.key()) != base.as_ref().map(Part::key));
    }
    Ok(())
}

fn send(
    task: &Running,
    (part, base): (&Part, Option<&Part>),
    (token, sources): (Token, Sources),
    job: impl FnOnce(Box<Transfer>) -> LinkJob,
) -> Result<()> {
    task.claim([sets::reading(&part.volume, &part.label().name)])?;
    let (store, old) = (Store { node: task, volume: &part.volume }, base.map(Part::key));
    let (diff, mut files, mut cursor) = (Diff { store, old, new: part.key(), sources }, Vec::new(), None);
    while let Some(next) = diff.page(cursor.as_deref())?.append_to(&mut files) {
        cursor = Some(next);
    }
    let snapshot = part.view(task, Role::Administer);
    let job = job(Box::new(Transfer { snapshot, token, diff: files, sources: diff.sources }));
    let show = |_: &str, percent| task.show(format!("sending {}", part.label().name), percent);
    show("", None);
    follow_helper(task, "", Operation::Replication(Box::new(job)), COPY_LIMIT_S, &show)
}
