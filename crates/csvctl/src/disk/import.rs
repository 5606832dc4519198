//! `csvctl disk import`.

use crate::api::Api;
use crate::output::{self, Bar};
use anyhow::Context as _;
use csv_api_client::model::{DiskImport, ImageFormat, NewDiskImport};
use csv_api_client::text::word;
use csv_file_helper::import::{Import, Location, Progress};
use serde_json::json;
use std::io::Write as _;
use std::path::{Path, PathBuf};

#[derive(Debug, clap::Args)]
pub(crate) struct ImportArgs {
    /// Image to convert; for a VMDK, its descriptor. Its extents and backing files must be in its directory
    /// or below. With --url, it must be on a volume.
    source: PathBuf,
    /// Image to create, on a volume: qcow2 if the name ends in .qcow2, otherwise raw.
    target: PathBuf,
    /// Allocate space only for data. A sparse image is slower and cannot be attached.
    #[arg(long)]
    sparse: bool,
    /// Format of the source: raw, qcow2, vmdk, vhdx, vhd, vdi or qed [default: detected].
    #[arg(long)]
    format: Option<ImageFormat>,
}

pub(super) fn here(args: &ImportArgs, mount_dir: &Path, json: bool) -> anyhow::Result<()> {
    let bar = Bar::new();
    let report = |progress: Progress| {
        bar.show(word(progress.step), progress.percent);
        if json { writeln!(std::io::stdout(), "{}", json!(progress)) } else { Ok(()) }
    };
    let imported = locate(args, mount_dir).and_then(|import| import.run(&report));
    bar.clear();
    let failed = || format!("cannot import {} to {}", args.source.display(), args.target.display());
    print(&imported.with_context(failed)?, json);
    Ok(())
}

fn locate(args: &ImportArgs, mount_dir: &Path) -> anyhow::Result<Import> {
    let (source, target) =
        (Location::anywhere(mount_dir, &args.source)?, Location::anywhere(mount_dir, &args.target)?);
    Ok(Import { source, target, format: args.format, sparse: args.sparse })
}

pub(super) fn remotely(args: &ImportArgs, api: &Api) -> anyhow::Result<()> {
    let (source, target) = (api.node_path(&args.source)?, api.node_path(&args.target)?);
    let new = NewDiskImport { source, target, format: args.format, sparse: args.sparse };
    print(&serde_json::from_value(api.order("POST", "/v1/disk-imports", &new)?.result())?, api.json);
    Ok(())
}

fn print(imported: &DiskImport, json: bool) {
    let DiskImport { target, target_format, source_format, size_bytes } = imported;
    let size = output::size(*size_bytes);
    let text = format!("imported and verified {target} ({source_format} to {target_format}, {size})");
    output::line(json, &json!(imported), &text);
}
