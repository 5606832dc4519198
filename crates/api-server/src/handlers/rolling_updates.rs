//! The claim that keeps two rolling updates apart.

use crate::Result;
use crate::call::Call;
use csv_api_client::model::{Change, Problem};
use csv_tasks::watch::rolling_update::RollingUpdate;

fn named(call: &Call) -> Result<RollingUpdate> {
    let client = call
        .name()
        .parse::<uuid::Uuid>()
        .map_err(|_| Problem::invalid("the ID of a rolling update must be a UUID"))?;
    Ok(RollingUpdate { client: client.to_string() })
}

pub(crate) fn hold(call: &Call) -> Result<Change> {
    let update = call.fresh_db().and_then(|_| named(call))?;
    let change = call.begin(&update)?;
    update.renew(call.node()).map(|()| change)
}

pub(crate) fn release(call: &Call) -> Result<Change> {
    named(call)?.release(call.node()).map(Change::from)
}
