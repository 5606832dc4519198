//! Disk imports. csvd must not wait for a volume that it serves, so `csvctl disk import` does the work.

use crate::call::Call;
use crate::tasks::{Cancel, Running};
use crate::{Backend, Result, programs};
use csv_admin::model::{Change, DiskImport, NewDiskImport, Problem};
use csv_admin::text::word;
use csv_cluster::db::ClusterDb;
use csv_host::import::{Progress, Step};
use std::io::{BufRead, BufReader};
use std::path::{Component, Path};

const IMPORT_LIMIT_S: u32 = 7 * 24 * 3600;

pub(crate) fn start(call: &Call, new: NewDiskImport) -> Result<Change> {
    let (db, mount_dir) = (call.node().fresh_db()?, &call.node().config().mount_dir);
    check_path(&db, mount_dir, &new.source)?;
    check_path(&db, mount_dir, &new.target)?;
    let title = format!("Import {} to {}", new.source, new.target);
    call.task(title, Cancel::Possible, move |api, task| import(&*api.node, &new, task))
}

/// Checks only the text. csvctl keeps the path on its volume when it opens it.
fn check_path(db: &ClusterDb, mount_dir: &Path, path: &str) -> Result<()> {
    let below = Path::new(path).strip_prefix(mount_dir).ok().filter(|below| {
        let is_plain = below.components().all(|part| matches!(part, Component::Normal(_)));
        is_plain && below.iter().count() > 1 && !path.contains('\0')
    });
    let (volume, _) =
        below.and_then(|below| db.find_directory(below.iter().next()?.to_str()?)).ok_or_else(|| {
            let example = mount_dir.join("VOLUME/FILE");
            Problem::invalid(format!("{path:?} is not a file on a volume, such as {}", example.display()))
        })?;
    if volume.want_online {
        return Ok(());
    }
    Err(Problem::new(409, format!("{} is offline", volume.name), "Bring it online to use its files."))
}

fn import(node: &dyn Backend, new: &NewDiskImport, task: &Running) -> Result<()> {
    let mut command = programs::csvctl(node, IMPORT_LIMIT_S);
    command.args(["disk", "import", "--on-volumes"]).args(new.sparse.then_some("--sparse"));
    command.args(new.format.map(|format| format!("--format={format}")));
    let mut child = programs::start(command.args(["--", &new.source, &new.target]), &())?;
    // When its output is closed, csvctl aborts and removes the partial image.
    let lines = child.stdout.take().into_iter().flat_map(|stdout| BufReader::new(stdout).lines());
    for line in lines.map_while(std::io::Result::ok) {
        if let Ok(imported) = serde_json::from_str::<DiskImport>(&line) {
            task.set_result(imported);
        } else if let Ok(Progress { step, percent }) = serde_json::from_str(&line) {
            // After its last report csvctl names the image, so a cancellation comes too late.
            if task.is_cancelled() && step != Step::Finishing {
                break;
            }
            task.show(word(step), percent);
        }
    }
    programs::finish(child).map(drop)
}
