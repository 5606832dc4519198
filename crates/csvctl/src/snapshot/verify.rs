//! `csvctl snapshot verify`. Each cluster reads its own copy, so only checksums cross the link.

use super::{Selection, fetch};
use crate::api::Api;
use crate::target::Target;
use crate::{backup, output};
use anyhow::{Result, ensure};
use csv_api_client::model::{BackupVerification, ReplicaVerification};
use csv_file_helper::pace::Pace;
use csv_file_helper::replication::{Digests, digests, id_of};
use serde_json::json;

use std::path::{Path, PathBuf};
use uuid::Uuid;

#[derive(Debug, clap::Args)]
pub(crate) struct VerifyArgs {
    /// Name of the snapshot. With --backups, that of a backup [default: all].
    #[arg(required_unless_present = "backups")]
    name: Option<String>,
    /// Volume of the snapshot. Needed if several snapshots have the name.
    #[arg(long)]
    volume: Option<String>,
    /// Where its other copy is [default: where its schedule replicates].
    #[arg(long, value_name = "[HOST:]VOLUME")]
    to: Option<String>,
    /// Verify the backups in this directory instead, as `csvctl backup verify` does.
    #[arg(long, value_name = "DIR", conflicts_with_all = ["volume", "to"])]
    backups: Option<PathBuf>,
    /// Limit the rate of each side, in MiB/s.
    #[arg(long, value_name = "RATE")]
    mibps: Option<u32>,
}

#[derive(Debug, clap::Args)]
pub(crate) struct CompareArgs {
    /// ID of the snapshot.
    #[arg(long)]
    id: Uuid,
    /// Its volume.
    #[arg(long)]
    volume: String,
    /// Include owners, modes and extended attributes.
    #[arg(long)]
    attributes: bool,
    /// Limit the rate, in MiB/s.
    #[arg(long)]
    mibps: Option<u32>,
}

pub(super) fn run(VerifyArgs { name, volume, to, backups, mibps }: VerifyArgs, api: &Api) -> Result<()> {
    if let Some(directory) = backups {
        return backup::verify(
            api,
            &BackupVerification { directory: api.node_path(&directory)?, vm: None, backup: name, mibps },
        );
    }
    let snapshot = Selection { name: name.unwrap_or_default(), volume };
    api.order("POST", &snapshot.path("/verify"), &ReplicaVerification { to, mibps })?;
    api.show(&json!({ "name": snapshot.name }), || {
        format!("Both copies of snapshot {} are equal.", snapshot.name)
    })
}

fn read(
    api: &Api,
    &CompareArgs { id, ref volume, attributes, mibps }: &CompareArgs,
) -> Result<Option<Digests>> {
    let find = || {
        let listed = fetch(api, Some(volume), None)?;
        ensure!(listed.unavailable_volumes.is_empty(), "{volume} is unavailable");
        Ok(listed.snapshots.into_iter().find(|part| id_of(part) == id))
    };
    let Some(part) = find()? else { return Ok(None) };
    let found = digests(Path::new(&part.directory), attributes, &mut Pace::new(mibps));
    ensure!(find()?.is_some(), "the snapshot was deleted while it was being read");
    found.map(Some)
}

/// Prints the checksums, or null if the volume lacks the snapshot.
pub(super) fn compare(args: &CompareArgs, target: &Target) -> Result<()> {
    output::json(&read(&Api::local(target.enter()?, true), args)?)
}
