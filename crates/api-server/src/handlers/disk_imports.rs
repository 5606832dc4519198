//! Disk imports.

use crate::Result;
use crate::call::Call;
use csv_api_client::model::ProblemKind;
use csv_api_client::model::{Change, NewDiskImport, Problem};
use csv_tasks::volumes::new_file::{Contents, NewFile};

pub(crate) fn start(
    call: &Call,
    NewDiskImport { source, target, format, sparse }: NewDiskImport,
) -> Result<Change> {
    let import =
        NewFile::new(call.node(), &*call.fresh_db()?, target, Contents::Import { source, format, sparse });
    // This route reports a path on an unknown volume as invalid.
    call.begin(&import.map_err(|problem| {
        if problem.kind == ProblemKind::NotFound { Problem::invalid(problem.detail) } else { problem }
    })?)
}
