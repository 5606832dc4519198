//! Disk imports.

use crate::Result;
use crate::call::Call;
use csv_admin::model::{Change, NewDiskImport, Problem};
use csv_ops::kinds::new_file::{Contents, NewFile};

pub(crate) fn start(
    call: &Call,
    NewDiskImport { source, target, format, sparse }: NewDiskImport,
) -> Result<Change> {
    let import =
        NewFile::new(call.node(), &*call.fresh_db()?, target, Contents::Import { source, format, sparse });
    // This route reports a path on an unknown volume as invalid.
    call.begin(
        &import.map_err(
            |problem| if problem.status == 404 { Problem::invalid(problem.detail) } else { problem },
        )?,
    )
}
