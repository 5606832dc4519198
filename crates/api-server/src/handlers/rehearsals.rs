//! Checks a request without carrying it out, so that a form can validate each step with the handler's own rules.

use super::{disks, new_volume, vms};
use crate::Result;
use crate::call::Call;
use csv_api_client::model::{Change, Rehearsal};

/// Each of these handlers changes things only through [`Call::begin`] and [`Call::order_all`].
pub(crate) fn run(call: &Call, rehearsal: Rehearsal) -> Result<Change> {
    let change = match rehearsal {
        Rehearsal::Volume(new) => new_volume::post(&call.rehearsal(Vec::new()), new),
        Rehearsal::Vm { name, spec } => vms::define(&call.rehearsal(vec![name]), *spec),
        Rehearsal::Disk { volume, file, spec } => disks::put(&call.rehearsal(vec![volume, file]), spec),
    };
    Ok(Change { changed: false, ..change? })
}
