//! `csvctl volume create`: makes a file system and a label on a LUN.
//!
//! With `--cluster-id` it runs in this process and needs no csvd. Otherwise the API runs that form under its formatting lock.
//!
//! Refuses a LUN that is in use; refuses one with anything known on it without
//! `--force`. An interrupted create leaves no valid volume on the LUN.

use crate::api::{Api, path};
use crate::output::{self, Bar, during};
use crate::target::{Target, load_config};
use anyhow::Context;
use csv_api_client::model::ProblemKind;
use csv_api_client::model::{ClusterStatus, FileSystem, Problem, VolumeFormat};
use csv_api_client::rest::OldServer;
use csv_lun::array::Array;
use csv_lun::format::{Adoption, create_checked_volume};
use csv_lun::{CreateRequest, keep_volume};
use csv_node_tools::fence_test::{self, Form, Outcome};
use csv_ondisk::FsKind;
use csv_types::input;
use serde_json::{Value, json};
use std::path::PathBuf;
use std::time::{Duration, Instant};
use uuid::Uuid;

/// How long a format waits for others.
const LOCK_WAIT: Duration = Duration::from_secs(600);

/// Create a volume on a LUN.
#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    /// Block device of the LUN, or a file in a lab. Its contents are lost unless --keep-data is given.
    #[arg(long, value_name = "DEVICE")]
    lun: PathBuf,
    /// Name of the volume: its directory under /ClusterStorage.
    #[arg(long)]
    name: String,
    /// File system: xfs, which has snapshots, or ext4 [default: xfs; ext4 for a LUN under
    /// 301 MiB, and with --cluster-id unless --reflink is given].
    #[arg(long, value_name = "FS", value_parser = |text: &str| input::keyword(text).parse::<FsKind>())]
    fs: Option<FsKind>,
    /// With --cluster-id, declare that the cluster supports snapshots, so that XFS can have them.
    #[arg(long, requires = "cluster_id", conflicts_with = "keep_data")]
    reflink: bool,
    /// With --fs xfs, keep up to 1 GiB of zeroed blocks ready for first writes. Requires Linux 6.10 or later
    /// on every node.
    #[arg(long)]
    xfs_exchange: bool,
    /// Cluster that the volume belongs to [default: this node's cluster]. With it, no csvd is needed, and nothing
    /// keeps another node from formatting the LUN at the same time.
    #[arg(long, value_name = "UUID")]
    cluster_id: Option<Uuid>,
    /// Keep the file system on the LUN: a copy (snapshot, clone) of a volume, or a removed volume that lost its label.
    #[arg(long, conflicts_with_all = ["force", "fs", "xfs_exchange"])]
    keep_data: bool,
    /// With --keep-data, remove the reservation keys from a LUN that lost its label. The cluster that registered them
    /// must be shut down for good.
    #[arg(long, requires = "keep_data")]
    clear_keys: bool,
    /// Overwrite existing data on the LUN. A LUN that is in use is still refused.
    #[arg(long)]
    force: bool,
    /// Do not test, before formatting, that the array rejects the writes of a fenced node.
    #[arg(long, conflicts_with = "keep_data")]
    skip_fence_test: bool,
    /// Accept a LUN without persistent reservations. Nothing can then stop a hung node from writing to it, which can destroy the volume.
    #[arg(long, conflicts_with = "keep_data")]
    without_reservations: bool,
}

pub(super) fn run(args: Args, target: &Target, json: bool) -> anyhow::Result<()> {
    // A volume that has lost its label may need a name that a new one cannot have.
    let is_old_name = args.keep_data && input::check_name(&args.name, input::NAME_BYTES_MAX).is_ok();
    if !is_old_name {
        input::check_new_volume_name(&args.name).map_err(anyhow::Error::msg)?;
    }
    let label = match args.cluster_id {
        Some(cluster_id) => here(args, cluster_id, target)?,
        None => by_api(&args, target)?,
    };
    let [name, id, lun, fs] =
        ["name", "volume_id", "lun", "fs"].map(|field| label[field].as_str().unwrap_or_default());
    let mib = label["fs_bytes"].as_u64().unwrap_or(0) >> 20;
    let fencing =
        label["fence_test"].as_str().map(|text| format!("Fence test: {text}.\n")).unwrap_or_default();
    let text = format!(
        "Created volume {name} ({id}) on {lun}: {fs}, {mib} MiB.\n{fencing}Next: run `csvctl volume add {name}` on a node of its cluster."
    );
    output::line(json, &label, &text);
    Ok(())
}

fn by_api(args: &Args, target: &Target) -> anyhow::Result<Value> {
    const UNKNOWN: &str = "the cluster is not known; specify it with --cluster-id";
    let api = if target.is_remote() {
        target.api(false)?
    } else {
        // A lab is used only if it is named, because it shares this host's devices.
        target.enter_named()?;
        Api::local(load_config(&target.config).context(UNKNOWN)?, false)
    };
    let advise = |error: anyhow::Error| if error.is::<OldServer>() { error } else { error.context(UNKNOWN) };
    let ClusterStatus { node, .. } = api.get("/v1/status").map_err(advise)?;
    let Args { xfs_exchange, keep_data, clear_keys, force, skip_fence_test, without_reservations, .. } =
        *args;

    let (lun, fs) = (
        api.device_to_write(&args.lun)?,
        args.fs.map(|fs| if fs == FsKind::Xfs { FileSystem::Xfs } else { FileSystem::Ext4 }),
    );
    let spec = VolumeFormat {
        lun,
        lun_node: Some(node),
        fs,
        xfs_exchange,
        keep_data,
        clear_keys,
        force,
        skip_fence_test,
        without_reservations,
    };
    let (begun, is_busy) = (Instant::now(), |problem: &Problem| problem.kind == ProblemKind::Busy);
    // csvctl waits, not the node, so that an interrupted command formats nothing later.
    loop {
        match api.order("POST", &path("volumes", &args.name, "/format"), &spec) {
            Err(error) if begun.elapsed() < LOCK_WAIT && error.downcast_ref().is_some_and(is_busy) => {
                // Two nodes that saw each other must not retry in step.
                let pause =
                    begun.elapsed() / 8 + Duration::from_millis(8 * u64::from(Uuid::new_v4().as_bytes()[0]));
                during(&format!("waiting: {error}"), || std::thread::sleep(pause));
            }
            done => return Ok(done?.result()),
        }
    }
}

/// A LUN that cannot be opened is reported by the format itself.
fn fits_xfs(lun: &std::path::Path) -> bool {
    let opened = csv_lun::Lun::open(lun, csv_lun::LunOptions { read_only: true, ..Default::default() });
    !opened.is_ok_and(|lun| lun.capacity_bytes() < csv_lun::format::XFS_LUN_BYTES_MIN)
}

fn check_reservations(lun: &std::path::Path) -> Result<(), String> {
    match csv_lun::reservation::Reservations::open(lun).and_then(|reservations| reservations.read_keys()) {
        Ok(_) => Ok(()),
        Err(error) if error.is_unsupported() => Err(format!(
            "it has no persistent reservations ({error}), so nothing could stop a hung node from writing to it. Enable them on \
             the array, or add --without-reservations to accept the risk"
        )),
        Err(error) => Err(format!(
            "its persistent reservations cannot be read: {error}. Check its paths, and repeat the command"
        )),
    }
}

/// Returns whether the test has passed, and what it has shown. It is an error if fencing is shown not to work, or if the test has not ended cleanly.
fn test_fencing(request: &CreateRequest, target: &Target) -> Result<(bool, String), String> {
    let run = || {
        let member = load_config(&target.config)
            .and_then(|config| Ok((csv_node_tools::node::database(&config)?, config)));
        let (db, config) = member
            .ok()
            .filter(|(db, _)| db.id == request.cluster_id)
            .context("this host is not a running node of the cluster")?;
        fence_test::run(&config, &db, &request.lun, Form::Short)
    };
    let findings = match run() {
        Ok(findings) => findings,
        Err(error) => return Ok((false, format!("not run: {error:#}"))),
    };
    let with = |outcome| findings.iter().find(|finding| finding.outcome == outcome);
    if let Some(failure) = with(Outcome::Failed) {
        return Err(format!(
            "fencing does not work on {}: {}. Correct the array's support for persistent reservations, or accept the risk with \
             --skip-fence-test",
            Array::of(&request.lun),
            failure.text
        ));
    }
    if let Some(unsettled) = with(Outcome::Unsettled) {
        return Err(format!(
            "the fence test did not end cleanly: {}. Then repeat the command",
            unsettled.text
        ));
    }
    let passed = with(Outcome::Passed);
    Ok((
        passed.is_some(),
        passed.or(findings.first()).map(|finding| finding.text.clone()).unwrap_or_default(),
    ))
}

fn here(args: Args, cluster_id: Uuid, target: &Target) -> anyhow::Result<Value> {
    target.enter_named()?;
    let Args {
        lun,
        name,
        fs,
        reflink,
        xfs_exchange,
        keep_data,
        clear_keys,
        force,
        skip_fence_test,
        without_reservations,
        ..
    } = args;
    let fs = fs.unwrap_or_else(|| if reflink && fits_xfs(&lun) { FsKind::Xfs } else { FsKind::Ext4 });
    // This host need not be in a cluster.
    let db =
        keep_data.then(|| csv_node_tools::node::database(&load_config(&target.config)?)).and_then(Result::ok);
    let volumes = db.map(|db| db.volumes).unwrap_or_default();
    input::check_not_taken("volume", volumes.keys(), &name).map_err(anyhow::Error::msg)?;
    let adoption = Adoption {
        listed: volumes.into_values().map(|volume| (volume.name, volume.id)).collect(),
        clear_keys,
    };
    let (request, bar) =
        (CreateRequest { lun, name, fs, xfs_exchange, reflink, cluster_id, force }, Bar::new());
    let progress = &mut |step: &str| bar.show(step.to_owned(), None);
    let mut fence_test = None;
    let made = if keep_data {
        keep_volume(&request, &adoption, progress)
    } else {
        create_checked_volume(&request, progress, &mut || {
            if !without_reservations {
                check_reservations(&request.lun)?;
            }
            fence_test = (!skip_fence_test).then(|| test_fencing(&request, target)).transpose()?;
            Ok(())
        })
    };
    bar.clear();
    let label = made?;
    let (has_passed, fence_test) = fence_test.unzip();
    Ok(json!({
        "name": label.name, "volume_id": label.volume_id, "cluster_id": label.cluster_id, "fs": label.fs.as_str(),
        "fs_bytes": label.fs_bytes, "lun": request.lun, "created_unix_s": label.created_unix_s, "fence_test": fence_test,
        "fence_test_passed": has_passed,
    }))
}
