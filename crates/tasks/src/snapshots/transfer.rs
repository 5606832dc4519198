//! Sends one part of a snapshot to a destination.

use super::diff::Diff;
use super::sets::{self, Part};
use super::store::Store;
use crate::worker::{COPY_LIMIT_S, SHORT_LIMIT_S, follow_helper, in_helper};
use crate::{Result, Running};
use csv_api_client::model::{Retention, Role};
use csv_file_helper::files::Operation;
use csv_file_helper::replication::{Link, LinkJob, Status, Transfer};
use csv_types::snapshot::Key;

pub(crate) fn status(task: &Running, link: Link) -> Result<Status> {
    in_helper(task, "", Operation::Replication(Box::new(LinkJob::Status(link))), SHORT_LIMIT_S)
}

/// It is incremental if the destination has one of `bases`, which are on the part's volume.
pub(crate) fn push(
    task: &Running,
    (part, bases): (&Part, Vec<Part>),
    (link, status): (Link, Status),
    keep: Option<Retention>,
) -> Result<()> {
    let (snapshot, volume) = (part.view(task, Role::Administer), &part.volume);
    if status.has(&snapshot) {
        return Ok(());
    }
    let mut neighbours = Vec::from_iter(bases.iter().map(|other| other.view(task, Role::Read)));
    // The two sites may have different clocks.
    neighbours.sort_by_key(|other| {
        (other.origin.vm.as_ref().and_then(|vm| vm.site_failovers), other.origin.created_unix_ms)
    });
    let (token, base) = status.start(&snapshot, &neighbours);
    let old = base
        .map(|base| Key { name: base.origin.name.clone(), id: base.origin.id.parse().unwrap_or_default() });
    task.claim(old.iter().chain([&part.key()]).map(|key| sets::reading(volume, &key.name)))?;
    let (diff, mut files, mut cursor) =
        (Diff { store: Store { node: task, volume }, old, new: part.key() }, Vec::new(), None);
    while let Some(next) = diff.page(cursor.as_deref())?.append_to(&mut files) {
        cursor = Some(next);
    }
    let job = LinkJob::Push { link, transfer: Transfer { snapshot, token, diff: files }, status, keep };
    let show = |_: &str, percent| task.show(format!("sending {}", part.label().name), percent);
    show("", None);
    follow_helper(task, "", Operation::Replication(Box::new(job)), COPY_LIMIT_S, &show)
}
