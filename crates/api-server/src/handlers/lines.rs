//! Screens and serial lines of guests. A line lives on the guest's node, which its id names, so every node can carry its requests.

use crate::Result;
use crate::call::Call;
use csv_api_client::model::ProblemKind;
use csv_api_client::model::{Change, Line, LineData, NewLine, Problem};
use csv_requests::groups::LineStep;
use csv_requests::request;
use csv_types::NodeId;
use uuid::Uuid;

pub(crate) fn open(call: &Call, NewLine { kind }: NewLine) -> Result<Line> {
    let (db, id) = (call.node().db()?, Uuid::new_v4());
    let machine = super::vms::named(&db, call)?;
    let owner = super::groups::named(&db, &machine.group)?.owner;
    let node = owner.ok_or_else(|| {
        Problem::new(ProblemKind::Conflict, format!("{} is not running", machine.name), "Start it.")
    })?;
    call.node()
        .ask(request::Line { node, step: LineStep::Open { id, machine: machine.name.clone(), kind } })?;
    Ok(Line { id: format!("{}-{id}", node.0) })
}

fn take(call: &Call, step: impl FnOnce(Uuid) -> LineStep) -> Result<String> {
    let parts = call
        .name()
        .split_once('-')
        .and_then(|(node, id)| Some((NodeId(node.parse().ok()?), id.parse().ok()?)));
    let (node, id) = parts.ok_or_else(|| Problem::not_found("there is no such guest connection"))?;
    call.node().ask(request::Line { node, step: step(id) })
}

pub(crate) fn read(call: &Call) -> Result<LineData> {
    take(call, |id| LineStep::Read { id }).map(|base64| LineData { base64 })
}

pub(crate) fn write(call: &Call, LineData { base64 }: LineData) -> Result<Change> {
    take(call, |id| LineStep::Write { id, base64 }).map(|_| true.into())
}

pub(crate) fn close(call: &Call) -> Result<Change> {
    take(call, |id| LineStep::Close { id }).map(|answer| (answer != LineStep::NOT_OPEN).into())
}
