//! `csvctl snapshot verify`. Each cluster reads its own copy, so only checksums cross the link.

use super::transfer::{Source, at_destination, id_of};
use super::{Selection, fetch};
use crate::api::Api;
use crate::target::Target;
use crate::{backup, output};
use anyhow::{Context as _, Result, ensure};
use csv_admin::model::{BackupVerification, ReplicaVerification};
use csv_host::pace::Pace;
use csv_host::replication::{Destination, Digests, digests};
use serde_json::json;
use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use uuid::Uuid;

const REPORTED_MAX: usize = 100;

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
    /// Without it, print the checksums, or null if the volume lacks the snapshot.
    #[arg(long)]
    to: Option<Destination>,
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

fn read(api: &Api, volume: &str, id: Uuid, mibps: Option<u32>) -> Result<Option<Digests>> {
    let find = || {
        let listed = fetch(api, Some(volume), None, false)?;
        ensure!(listed.unavailable_volumes.is_empty(), "{volume} is unavailable");
        Ok(listed.snapshots.into_iter().find(|part| id_of(part) == id))
    };
    let Some(part) = find()? else { return Ok(None) };
    let found = digests(Path::new(&part.directory), &mut Pace::new(mibps));
    ensure!(find()?.is_some(), "the snapshot was deleted while it was being read");
    found.map(Some)
}

pub(super) fn compare(CompareArgs { id, volume, to, mibps }: &CompareArgs, target: &Target) -> Result<()> {
    let Some(to) = to else {
        return output::json(&read(&Api::local(target.enter()?, true), volume, *id, *mibps)?);
    };
    let source =
        Source::find(target, Some(volume), "that snapshot", |part| part.origin.id == id.to_string())?;
    let id = id_of(&source.snapshot);
    let options = Vec::from_iter(
        [format!("--id={id}")].into_iter().chain(mibps.map(|mibps| format!("--mibps={mibps}"))),
    );
    let mut other = at_destination(to, target, "compare", &options)?.spawn().context("cannot run ssh")?;
    let own = read(&source.api, volume, id, *mibps).inspect_err(|_| drop(other.kill()));
    let reply = other.wait_with_output()?;
    let own = own?.context("the snapshot was deleted")?;
    ensure!(reply.status.success(), "the destination could not read its copy; it needs this release too");
    let theirs: Option<Digests> =
        serde_json::from_slice(&reply.stdout).context("the destination's reply is not understood")?;
    let paths = theirs.iter().flat_map(|theirs| {
        own.keys().chain(theirs.keys()).filter(|path| own.get(*path) != theirs.get(*path))
    });
    let differing = Vec::from_iter(BTreeSet::from_iter(paths).into_iter().take(REPORTED_MAX));
    output::json(&json!({ "present": theirs.is_some(), "differing": differing }))
}
