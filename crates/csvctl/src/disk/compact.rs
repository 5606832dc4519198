//! `csvctl disk compact`.

use crate::api::Api;
use crate::output::size;
use anyhow::{Result, ensure};
use csv_api_client::model::{DiskCompaction, NewDiskCompaction};
use std::io::IsTerminal as _;
use std::path::PathBuf;

#[derive(Debug, clap::Args)]
pub(crate) struct CompactArgs {
    /// Image file, on a volume that supports snapshots.
    file: PathBuf,
    /// Only show the cost.
    #[arg(long)]
    dry_run: bool,
    /// Skip the blocks that snapshots or clones share, so that no additional space is needed.
    #[arg(long)]
    keep_shared: bool,
    /// Copy shared blocks without confirmation.
    #[arg(long)]
    yes: bool,
}

pub(super) fn run(args: &CompactArgs, api: &Api) -> Result<()> {
    let path = api.node_path(&args.file)?;
    let request = |unshare, dry_run| -> Result<DiskCompaction> {
        let new = NewDiskCompaction { path: path.clone(), unshare, dry_run };
        Ok(serde_json::from_value(api.order("POST", "/v1/disk-compactions", &new)?.result())?)
    };
    let estimate = request(!args.keep_shared, true)?;
    if args.dry_run || estimate.copied_bytes == 0 {
        return api.show(&DiskCompaction { dry_run: args.dry_run, ..estimate.clone() }, || cost(&estimate));
    }
    if !api.json {
        print!("{}", cost(&estimate));
    }
    // If the estimate has found nothing shared, a snapshot that is taken meanwhile must not cost space either.
    let unshare = estimate.unshared_bytes > 0;
    ensure!(
        !unshare || args.yes || !api.json && is_confirmed()?,
        "compacting {path} takes {} of additional space; nothing was changed. Repeat with --yes, or with --keep-shared",
        size(estimate.unshared_bytes)
    );
    let done = request(unshare, false)?;
    api.show(&done, || {
        format!("compacted {path} from {} to {} extents\n", done.extents_before, done.extents_after)
    })
}

fn cost(estimate: &DiskCompaction) -> String {
    let DiskCompaction { path, extents_before, extents_after, .. } = estimate;
    if estimate.copied_bytes == 0 {
        return format!("nothing to compact in {path} (extents: {extents_before})\n");
    }
    format!(
        "{path} has {extents_before} extents. Compacting it copies {} and leaves about {extents_after}.\n\
         Additional space for blocks that are now shared with snapshots or clones: {}\n",
        size(estimate.copied_bytes),
        size(estimate.unshared_bytes)
    )
}

fn is_confirmed() -> Result<bool> {
    let mut reply = String::new();
    if std::io::stdin().is_terminal() {
        eprint!("Compact the image? [y/N] ");
        std::io::stdin().read_line(&mut reply)?;
    }
    Ok(["y", "yes"].iter().any(|word| reply.trim().eq_ignore_ascii_case(word)))
}
