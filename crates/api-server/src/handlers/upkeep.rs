//! Inspecting, trimming and checking volumes.

use crate::call::Call;
use crate::{Result, programs};
use csv_api_client::model::{Change, Extent, FileQuery, IoState, Locks, Problem};
use csv_cluster::db::Claim;
use csv_tasks::runner::Job;
use csv_tasks::volumes;
use csv_types::admin::{Answer, Request};
use serde_json::{Value, json};

const CHECK_LIMIT_S: u32 = 24 * 3600;

fn name(call: &Call) -> Result<String> {
    Ok(volumes::named(&*call.node().db()?, call.name())?.name.clone())
}

fn shown_name(call: &Call) -> Result<String> {
    Ok(volumes::named(&*call.node().db()?, call.name())?.directory().clone())
}

fn unexpected<T>() -> Result<T> {
    Err(Problem::internal("csvfs has sent a reply of the wrong kind"))
}

pub(crate) fn io(call: &Call) -> Result<Vec<IoState>> {
    let volume = call.names.first().map(|_| name(call)).transpose()?;
    let Answer::State { mut rows } = call.node().volume(&Request::State { volume })? else {
        return unexpected();
    };
    rows.sort_by(|a, b| (&a.volume, &a.node).cmp(&(&b.volume, &b.node)));
    Ok(rows.into_iter().map(IoState).collect())
}

pub(crate) fn locks(call: &Call) -> Result<Locks> {
    let Answer::Locks { mut rows, silent } = call.node().volume(&Request::Locks { volume: name(call)? })?
    else {
        return unexpected();
    };
    rows.sort_by(|a, b| (&a.file, a.waits, a.start, &a.node).cmp(&(&b.file, b.waits, b.start, &b.node)));
    Ok(Locks { locks: rows, silent })
}

pub(crate) fn extents(call: &Call) -> Result<Vec<Extent>> {
    let request = Request::Map { volume: name(call)?, path: call.query::<FileQuery>()?.path };
    let Answer::Map { extents } = call.node().volume(&request)? else { return unexpected() };
    Ok(extents.into_iter().map(Extent).collect())
}

pub(crate) fn trim(call: &Call) -> Result<Change> {
    let (volume, shown) = (name(call)?, shown_name(call)?);
    let claims = vec![Claim::on_volume("trim", &volume)];
    call.job(
        Job { title: format!("Trim {shown}"), claims, can_cancel: true, joins: true, ..Job::default() },
        move |api, task| {
            let (mut sum, mut position) = (0, Some(0));
            while let Some(from) = position {
                if task.is_cancelled() {
                    return Err(Problem::conflict("the trim was cancelled"));
                }
                let Answer::Trimmed { bytes, next, size } =
                    api.node.volume(&Request::Trim { volume: volume.clone(), from })?
                else {
                    return unexpected();
                };
                (sum, position) = (sum + bytes, next);
                let percent = next.and_then(|next| u8::try_from((next * 100).checked_div(size)?).ok());
                task.show("discarding free space".to_owned(), percent);
            }
            // XFS reports the length of each range that it has searched, and discards all free space in it.
            let Answer::State { rows } = api.node.volume(&Request::State { volume: Some(volume.clone()) })?
            else {
                return unexpected();
            };
            let bytes = crate::monitor::space(&rows).map_or(sum, |space| sum.min(space.free_bytes));
            task.set_result(json!({ "volume": volume, "bytes": bytes }));
            Ok(())
        },
    )
}

/// The task succeeds when it has a report, whatever the report says.
pub(crate) fn check(call: &Call) -> Result<Change> {
    let (volume, shown) = (name(call)?, shown_name(call)?);
    let claims = vec![Claim::on_volume("check", &volume)];
    call.job(
        Job { title: format!("Check {shown}"), claims, joins: true, ..Job::default() },
        move |api, task| {
            let csvctl = programs::csvctl(&*api.node);
            let mut command = csv_sys::scope::Scope::Helper("check").command(csvctl.get_program());
            let report: Value = programs::report(
                command.args(csvctl.get_args()).args(["volume", "check", &volume]),
                CHECK_LIMIT_S,
            )?;
            task.set_result(report);
            Ok(())
        },
    )
}
