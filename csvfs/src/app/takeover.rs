//! What happens between "this node is to coordinate the volume" and a coordinator that serves: the label is checked,
//! nobody else may have the file system mounted, the epoch begins, the file system is mounted.
//!
//! Whatever fails leaves nothing mounted; the epoch may be used up.

use super::admin::ask_csvd;
use super::heartbeat::Heartbeat;
use crate::client::VolumeClient;
use anyhow::{Context, Result, bail};
use csv_coordinator::backing::BackingFs;
use csv_coordinator::{Coordinator, FsKind};
use csv_lun::format::Corrected;
use csv_lun::{Lun, LunOptions, bare_mount};
use csv_ondisk::Label;
use csv_types::admin::{Answer, Request, TakeOrder};
use csv_types::config::{Config, VolumeConfig};
use csv_types::{Epoch, LunOffset, NodeId};
use rustix::io::Errno;
use rustix::thread::CapabilitySet;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

/// Heartbeat periods for which a label that says "in use" is watched.
const HEARTBEATS_WATCHED: u32 = 3;
/// How long the cluster has to fence a node before it counts as failed.
const FENCE_LIMIT: Duration = Duration::from_secs(10);
/// Time for the last users of the file system, or of the device, to let go of it.
pub(crate) const RELEASE_LIMIT: Duration = Duration::from_secs(10);
/// For errors in a file system to be corrected: less than a start may take.
const CORRECT_LIMIT: Duration = Duration::from_secs(30);
/// An ext4 grows by so much at a time: a move of the volume waits for one of these steps.
const GROW_STEP_BYTES: u64 = 256 << 30;
/// An XFS grows while the volume starts, and the headers of this many allocation groups take seconds to write. Many
/// more would exceed the time limit of the start, on every node in turn.
const XFS_NEW_GROUPS_MAX: u64 = 16_384;
/// Between looks whether the kernel has let go of the device.
pub(crate) const RELEASE_STEP: Duration = Duration::from_millis(2);

/// Opens the volume's LUN, which must carry the label of this volume and cluster.
pub(crate) fn open_labelled(config: &Config, volume: &VolumeConfig, path: &Path) -> Result<Arc<Lun>> {
    let lun = Lun::open(path, LunOptions::default())?;
    let label = csv_lun::label::read_label(&lun)?.with_context(|| {
        format!(
            "{} has no csvfs label; if it is the LUN of {name}, run `csvctl volume offline {name}` and `csvctl volume repair \
             {name}`, which rewrites the label and keeps the files",
            path.display(),
            name = volume.name
        )
    })?;
    check_identity(config, volume, path, &label)?;
    Ok(Arc::new(lun))
}

fn check_identity(config: &Config, volume: &VolumeConfig, path: &Path, label: &Label) -> Result<()> {
    if label.cluster_id != config.cluster.id {
        bail!(
            "{} belongs to another cluster (id {}); this cluster is {}. If that cluster no longer exists, run \
             `csvctl volume create --lun {} --name {} --keep-data` to import the volume with all its data",
            path.display(),
            label.cluster_id,
            config.cluster.id,
            path.display(),
            volume.name
        );
    }
    if label.name != volume.name {
        bail!(
            "{} is volume {}, not {2}; if {2} has moved to another LUN, remove it with --force and add it again, otherwise \
             correct [local.luns] in /etc/csv/csv.toml on this node and restart csvd",
            path.display(),
            label.name,
            volume.name
        );
    }
    Ok(())
}

/// What a take-over is made of.
pub(crate) struct Takeover<'a> {
    pub(crate) config: &'a Config,
    pub(crate) volume: &'a VolumeConfig,
    pub(crate) client: &'a Arc<VolumeClient>,
    pub(crate) lun: &'a Arc<Lun>,
    pub(crate) heartbeat: &'a Arc<Heartbeat>,
}

impl Takeover<'_> {
    /// Carries the order out. The heartbeat goes on afterwards, unless it fails: then nothing is mounted.
    pub(crate) fn run(&self, order: &TakeOrder) -> Result<Arc<Coordinator>> {
        self.client.path.release_for_mount(RELEASE_LIMIT);
        let taken = self.begin(order);
        if taken.is_err() {
            self.heartbeat.end();
            self.client.path.use_device();
        }
        taken
    }

    fn begin(&self, order: &TakeOrder) -> Result<Arc<Coordinator>> {
        let name = &self.volume.name;
        let me = self.client.node;
        let device = self.volume.lun.clone().context("no LUN")?;
        if let Some(user) = csv_lun::is_mounted(&device)? {
            bail!("{} is in use: {user}; stop that first, because csvfs mounts it itself", device.display());
        }
        let label = self.label()?;
        // The LUN may have been relabelled or formatted since this process opened it.
        check_identity(self.config, self.volume, &device, &label)?;
        if let Some(listed) = order.volume_id.filter(|listed| *listed != label.volume_id) {
            bail!(
                "{} holds another volume named {name} (ID {}, not {listed}); to use that one, take {name} offline, remove it \
                 with --force and add it again",
                device.display(),
                label.volume_id
            );
        }
        if label.in_use && label.owner != me && !order.certain {
            self.refuse_in_use_elsewhere(order)?;
        }
        csv_lun::label::begin_epoch(self.lun, me, order.epoch)?;
        self.heartbeat.begin(order.epoch);
        // What this node's page cache knows of the LUN is older than what other coordinators wrote.
        self.lun.drop_page_cache()?;
        let unsynced_lost = self.unsynced_lost(&label)?;
        if label.in_use && order.certain && label.fs == csv_ondisk::FsKind::Ext4 {
            // The kernel would wait 11 seconds to see what the fence has made certain.
            csv_lun::format::clear_mmp(&device)?;
        }
        let was_checked = label.fs == csv_ondisk::FsKind::Ext4 && self.correct(&device, order.check)?;
        let grows_to = order.grow.map(|lun_bytes| self.begin_growth(&device, &label, lun_bytes));
        let (events, orders) = (self.client.events.clone(), order);
        let options = csv_coordinator::Options {
            volume_name: name.clone(),
            volume_id: label.volume_id.0,
            epoch: order.epoch,
            read_only: false,
            unsynced_lost,
            lease_ms: self.config.cluster.lease_ms,
            recall_ms: self.config.cluster.recall_ms,
            limits: csv_coordinator::Limits::default(),
            nodes: orders.nodes.iter().map(|node| (node.id, node.name.clone())).collect(),

            gone: orders.gone.clone(),
            redirect_all: orders.redirect_all,
            redirect_nodes: orders.redirect_nodes.clone(),
            maintenance: orders.maintenance,
            own_node: me,
            on_event: Arc::new(move |kind, message| events.report(kind, message)),
            has_reservations: order.certain,
            fence: self.fence(order.epoch),
            confirm: self.confirm(),
            is_owner: owner_check(self.client.clone(), self.lun.clone(), order.epoch, self.confirm()),
            tasks: self.tasks(),
        };
        let coordinator = self
            .mount(&device, &label, order.epoch)
            .and_then(|fs| Ok(Coordinator::start(fs, options)?))
            .with_context(|| format!("cannot take ownership of volume {name}"))?;
        coordinator.set_feature_level(order.feature_level);
        self.heartbeat.health.watch(order.epoch, coordinator.fs().damage().clone(), was_checked);
        if let Some(end) = grows_to {
            self.grow(&coordinator, end);
        }
        Ok(coordinator)
    }

    /// The part of a growth that precedes the mount: the label moves, and an XFS grows. Returns where an ext4 has to
    /// grow to afterwards.
    fn begin_growth(&self, device: &Path, label: &Label, lun_bytes: u64) -> Result<Option<LunOffset>> {
        self.may_grow(label, lun_bytes)?;
        if label.in_use {
            // The log may hold an interrupted growth, and a replay would overwrite what is written next.
            self.without_writes(|| bare_mount::replay_log(device, label.fs)).context("replaying the log")?;
        }
        let end = csv_lun::label::move_to_end(self.lun)?;
        self.lun.drop_page_cache()?;
        if label.fs == csv_ondisk::FsKind::Ext4 {
            return Ok(Some(end));
        }
        self.without_writes(|| bare_mount::grow_xfs(device, end))
            .context("the file system rejected the request")?;
        Ok(None)
    }

    /// The kernel mounts no device that is open for writing.
    fn without_writes(&self, mount: impl FnOnce() -> Result<(), Errno>) -> Result<()> {
        self.client.path.suspend_io();
        let withheld = self.lun.withhold_writes(RELEASE_LIMIT);
        let done = withheld.map(|()| mount());
        self.lun.allow_writes();
        Ok(done??)
    }

    /// What can be known before the label leaves its place: a file system that then does not grow would leave it far behind.
    fn may_grow(&self, label: &Label, lun_bytes: u64) -> Result<()> {
        let here = self.lun.check_capacity()?;
        if here != lun_bytes {
            bail!("the LUN now has {here} bytes on this node, but all nodes had agreed on {lun_bytes}");
        }
        if let Some(group_bytes) = csv_lun::probe::xfs_group_bytes(self.lun)? {
            let most_bytes = group_bytes.saturating_mul(XFS_NEW_GROUPS_MAX);
            if csv_lun::label::room(self.lun)?.is_some_and(|room| room > most_bytes) {
                bail!(
                    "this XFS has allocation groups of {} MiB and can grow by at most {} GiB at a time; move its files to a \
                     new volume of the size that you need",
                    group_bytes >> 20,
                    most_bytes >> 30
                );
            }
        }
        if label.fs != csv_ondisk::FsKind::Ext4 {
            return Ok(());
        }
        // capabilities(7); a container or a unit may have taken it away.
        if !rustix::thread::capabilities(None)?.effective.contains(CapabilitySet::SYS_RESOURCE) {
            bail!("growing ext4 requires CAP_SYS_RESOURCE, which csvfs does not have on this node");
        }
        if csv_lun::probe::ext4_has_errors(self.lun)? == Some(true) {
            bail!(
                "its file system has recorded errors; take the volume offline and run `csvctl volume repair` first"
            );
        }
        Ok(())
    }

    /// Does what [`Takeover::begin_growth`] has left in the background, and reports the outcome.
    fn grow(&self, coordinator: &Arc<Coordinator>, end: Result<Option<LunOffset>>) {
        let growth = Growth { coordinator: Arc::downgrade(coordinator), lun: self.lun.clone() };
        let (client, heartbeat, epoch) =
            (self.client.clone(), self.heartbeat.clone(), coordinator.options().epoch);
        let grow = move || {
            let Some(grown) = end.and_then(|end| end.map_or(Ok(Some(())), |end| growth.run(end))).transpose()
            else {
                return;
            };
            let grown = grown.map_err(|error| format!("{error:#}"));
            let text = match &grown {
                Ok(()) => "the volume has grown with its LUN".to_owned(),
                Err(why) => format!("the volume has not grown with its LUN: {why}"),
            };
            heartbeat.set_grown(epoch, grown);
            client.events.report("volume-grown", text);
        };
        if let Err(error) = std::thread::Builder::new().name("grow".into()).spawn(grow) {
            tracing::error!(%error, "cannot grow the volume");
        }
    }

    /// An ext4 that could not be written for a moment may contradict itself, and its journal does not mend
    /// that. `failed`: so the cluster says; the kernel could perhaps not note it. True when a check has left no errors.
    fn correct(&self, device: &Path, failed: bool) -> Result<bool> {
        if !failed && csv_lun::probe::ext4_has_errors(self.lun)? != Some(true) {
            return Ok(false);
        }
        let name = &self.volume.name;
        let corrected = csv_lun::format::correct_ext4(device, CORRECT_LIMIT).context("running e2fsck")?;
        let text = match &corrected {
            Corrected::Yes(said) => format!("the file system of {name} had failed, and was checked: {said}"),
            Corrected::Late => format!(
                "the file system of {name} has errors, and correcting them takes longer than {} s: it is \
                 mounted unrepaired. When it is not in use, take it offline and run `csvctl volume repair \
                 {name}`",
                CORRECT_LIMIT.as_secs()
            ),
            Corrected::No(said) => bail!(
                "the file system of {name} has errors that e2fsck cannot correct automatically ({said}): take \
                 the volume offline, run `csvctl volume repair {name}`, and bring it online again"
            ),
        };
        self.client.events.report("file-system-checked", text);
        Ok(matches!(corrected, Corrected::Yes(_)))
    }

    /// Mounts the file system. The place of this node's disk heartbeat has to be in the label before, so a file
    /// system that never had one is mounted twice.
    fn mount(&self, device: &Path, label: &Label, epoch: Epoch) -> Result<BackingFs> {
        let fs = self.mount_once(device, label)?;
        let alive_at = fs.heartbeat().alive_at();
        if alive_at == label.alive_at {
            return Ok(fs);
        }
        drop(fs);
        if !wait_unmounted(device, || false) {
            bail!("{} was not unmounted in time", device.display());
        }
        self.lun.allow_writes();
        csv_lun::label::set_alive_at(self.lun, epoch, alive_at)?;
        self.mount_once(device, label)
    }

    /// This node's own data waits from now on until the mount is served or has failed.
    fn mount_once(&self, device: &Path, label: &Label) -> Result<BackingFs> {
        self.client.path.suspend_io();
        self.lun.withhold_writes(RELEASE_LIMIT)?;
        let kind = match label.fs {
            csv_ondisk::FsKind::Ext4 => FsKind::Ext4,
            csv_ondisk::FsKind::Xfs => FsKind::Xfs,
        };
        Ok(BackingFs::mount(device, kind, false)?)
    }

    fn label(&self) -> Result<Label> {
        csv_lun::label::read_label(self.lun)?.ok_or_else(|| csv_lun::LabelIoError::NoLabel.into())
    }

    /// Watches the owner's disk heartbeat when another node has the volume in use by its own account: the first
    /// guard for every file system, before ext4's `mmp`.
    fn refuse_in_use_elsewhere(&self, order: &TakeOrder) -> Result<()> {
        let watch = csv_lun::label::HEARTBEAT_PERIOD * HEARTBEATS_WATCHED;
        if csv_lun::label::is_alive(self.lun, watch, || ())? {
            let now = self.label()?;
            let name = order.nodes.iter().find(|node| node.id == now.owner);
            let name = name.map_or_else(|| now.owner.to_string(), |node| node.name.clone());
            bail!(
                "volume {0} is currently mounted on node {name} (epoch {1}); stop csvd there, or its csvfs if \
                 csvd is not running, then run `csvctl volume online {0}`",
                now.name,
                now.epoch
            );
        }
        Ok(())
    }

    /// Did the last ownership end without writing back what was not synced? See [`may_have_lost`].
    fn unsynced_lost(&self, label: &Label) -> Result<bool> {
        let boot = boot_id();
        let note = mount_note(self.config, &self.volume.name);
        let same_boot = !boot.is_empty() && std::fs::read_to_string(&note).is_ok_and(|noted| noted == boot);
        let only_killed = label.owner == self.client.node && same_boot;
        let lost = may_have_lost(csv_lun::probe::ext4_needs_recovery(self.lun)?, label.in_use, only_killed);
        self.heartbeat.lost_before(lost);
        if lost {
            // Else a second try, or a csvfs that is killed before everybody was told, would take nothing for
            // lost.
            let _was_there = std::fs::remove_file(&note);
        } else {
            note_mount(self.config, &self.volume.name)?;
        }
        Ok(lost)
    }

    fn confirm(&self) -> csv_coordinator::Confirm {
        let (lun, client, heartbeat) = (self.lun.clone(), self.client.clone(), self.heartbeat.clone());
        Arc::new(move || heartbeat.confirm(&client, &lun))
    }

    /// The majority decides who is fenced, so csvd is asked.
    fn fence(&self, epoch: Epoch) -> csv_coordinator::Fence {
        let socket = self.config.local.run_dir.join("csvd.sock");
        let (volume, events) = (self.volume.name.clone(), self.client.events.clone());
        Arc::new(move |node: NodeId| {
            let reason = "it did not return its layouts in time".to_owned();
            let request = Request::Fence { volume: volume.clone(), epoch, node, reason };
            match ask_csvd(&socket, &request, FENCE_LIMIT) {
                Ok(_) => true,
                Err(error) => {
                    let text = format!(
                        "node {node} cannot be fenced now: {error:#}; it keeps its locks and layouts for now"
                    );
                    events.report("fence", text);
                    false
                }
            }
        })
    }

    /// Keeps asking while csvd restarts, or the cluster elects a leader.
    fn tasks(&self) -> csv_coordinator::Tasks {
        let (socket, volume) = (self.config.local.run_dir.join("csvd.sock"), self.volume.name.clone());
        Arc::new(move |id, query, limit| {
            let (request, deadline) =
                (Request::Task { volume: volume.clone(), id, query }, Instant::now() + limit);
            loop {
                let left = deadline.checked_duration_since(Instant::now())?;
                if let Ok(Answer::Task { is_so }) = ask_csvd(&socket, &request, left) {
                    return Some(is_so);
                }
                std::thread::sleep(Duration::from_millis(200));
            }
        })
    }
}

/// A successor writes its epoch to the label before it mounts, so the label decides when csvd cannot. If the label is another
/// node's or cannot be read, `confirm` finds out why and ends the ownership.
pub(crate) fn owner_check(
    client: Arc<VolumeClient>,
    lun: Arc<Lun>,
    epoch: Epoch,
    confirm: csv_coordinator::Confirm,
) -> csv_coordinator::IsOwner {
    Arc::new(move || {
        !client.lease.may_be_replaced() || csv_lun::label::check_epoch(&lun, epoch).is_ok() || confirm()
    })
}

/// An ext4 that grows while it is used.
struct Growth {
    coordinator: Weak<Coordinator>,
    lun: Arc<Lun>,
}

impl Growth {
    /// `None` when another node has the volume now, which goes on with it.
    fn run(&self, end: LunOffset) -> Result<Option<()>> {
        let fs = csv_lun::probe::probe_fs(&self.lun)?.context("the LUN holds no file system")?;
        let mut at = fs.fs_bytes;
        while at < end.0 {
            at = at.saturating_add(GROW_STEP_BYTES).min(end.0);
            let Some(coordinator) = self.coordinator.upgrade() else { return Ok(None) };
            coordinator.fs().space().grow(LunOffset(at)).context("the file system rejected the request")?;
        }
        Ok(Some(()))
    }
}

/// ext4 tells by its superblock that its journal was not written back, XFS does not. Neither tells that data could not be
/// written: that label stays in use, as after any end that was not in good order. Only a csvfs that was killed (same node,
/// same boot: the kernel has unmounted and written back) has lost nothing; it is told from a power cut by a note of the
/// boot. Whatever is not certain counts as lost.
fn may_have_lost(ext4_needs_recovery: Option<bool>, in_use: bool, only_killed: bool) -> bool {
    ext4_needs_recovery == Some(true) || (in_use && !only_killed)
}

/// Waits until nobody has the file system mounted and `used` is false; false when that takes too long. The
/// kernel tells nobody when it is done, so it is asked.
pub(crate) fn wait_unmounted(device: &Path, used: impl Fn() -> bool) -> bool {
    let deadline = Instant::now() + RELEASE_LIMIT;
    while used() || !matches!(csv_lun::is_mounted(device), Ok(None)) {
        if Instant::now() >= deadline {
            return false;
        }
        std::thread::sleep(RELEASE_STEP);
    }
    true
}

fn boot_id() -> String {
    std::fs::read_to_string("/proc/sys/kernel/random/boot_id").unwrap_or_default()
}

/// Notes that this node has the volume mounted in this boot.
pub(crate) fn note_mount(config: &Config, volume: &str) -> Result<()> {
    let note = mount_note(config, volume);
    std::fs::write(&note, boot_id()).with_context(|| format!("cannot write {}", note.display()))
}

/// Where this node notes that it has the volume mounted, and since which boot.
pub(crate) fn mount_note(config: &Config, volume: &str) -> PathBuf {
    config.local.state_dir.join(format!("{volume}.mounted"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_an_end_in_good_order_or_a_kill_has_lost_nothing() {
        for ext4 in [Some(false), None] {
            assert!(!may_have_lost(ext4, false, false), "handed over");
            assert!(!may_have_lost(ext4, true, true), "csvfs was killed, on this node and in this boot");
            assert!(may_have_lost(ext4, true, false), "a sync failed, or the end is not known");
        }
        for (in_use, only_killed) in [(false, false), (true, true), (true, false)] {
            assert!(may_have_lost(Some(true), in_use, only_killed), "the journal was not written back");
        }
    }
}
