//! The session's lease. Layouts and cached metadata are used only while it is alive, and it expires before the coordinator may
//! presume this node dead (safety rules 1 and 6).

use super::attached::Attached;
use crate::client::channel::Channel;
use crate::clock::now_ms;
use crate::restart_file::{Key, Kind, RestartFile, value};
use csv_sys::standing::Standing;
use csv_types::Epoch;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

/// Limits of the time between two status reports, whatever the lease is.
const REPORT_EVERY_MIN: Duration = Duration::from_secs(1);
const REPORT_EVERY_MAX: Duration = Duration::from_secs(2);
/// A node is fenced for ignoring a recall only after it has been silent for longer than this.
const RENEWAL_FRESH_MS: u64 = 5000;
const LEASE: Key = Key(Kind::Lease, [0; 4]);

#[derive(Debug)]
pub(crate) struct SessionLease {
    chan: Arc<Channel>,
    attached: Arc<Attached>,
    restart_file: Arc<RestartFile>,
    /// In the time of [`now_ms`].
    until_ms: AtomicU64,
    lease_ms: AtomicU64,
    /// csvd forbids direct I/O, because the node may be presumed dead.
    suspended: AtomicBool,
    /// The LUN has refused this node since the last suspension.
    refused: AtomicBool,
    reclaiming: AtomicBool,
    /// What the last coordinator has promised; see [`SessionLease::is_fenced_first`].
    fenced_first: AtomicBool,
    /// This process has the file system mounted.
    is_coordinator: AtomicBool,
    standing: OnceLock<Standing>,
}

impl SessionLease {
    /// The epoch in which the previous csvfs had its lease.
    pub(super) fn recorded_epoch(restart_file: &RestartFile) -> Epoch {
        Epoch(restart_file.get(LEASE).unwrap_or_default()[2])
    }

    /// Continues the lease of the previous csvfs, if there was one.
    pub(super) fn new(
        chan: Arc<Channel>,
        attached: Arc<Attached>,
        restart_file: Arc<RestartFile>,
    ) -> SessionLease {
        let [until_ms, lease_ms, _, reclaiming, ..] = restart_file.get(LEASE).unwrap_or_default();
        SessionLease {
            chan,
            attached,
            restart_file,
            until_ms: until_ms.into(),
            lease_ms: lease_ms.into(),
            suspended: false.into(),
            refused: false.into(),
            reclaiming: (reclaiming != 0).into(),
            fenced_first: false.into(),
            is_coordinator: false.into(),
            standing: OnceLock::new(),
        }
    }

    pub(crate) fn set_terms(&self, welcome: &csv_proto::Welcome) {
        self.lease_ms.store(welcome.lease_ms, Ordering::Release);
        self.fenced_first.store(welcome.fences_first, Ordering::Release);
    }

    pub(crate) fn set_reclaiming(&self, is_reclaiming: bool) {
        self.reclaiming.store(is_reclaiming, Ordering::Release);
        self.record();
    }

    pub(crate) fn set_refused(&self, is_refused: bool) {
        self.refused.store(is_refused, Ordering::Release);
    }

    /// Allows renewals again. Returns false if the lease was not suspended.
    pub(crate) fn resume(&self) -> bool {
        self.suspended.swap(false, Ordering::AcqRel)
    }

    /// May layouts be used now?
    pub(crate) fn is_alive(&self) -> bool {
        self.lasts() && !self.chan.is_offline()
    }

    /// Is what was granted to this node still its own, also while the administrator has the volume offline?
    pub(crate) fn lasts(&self) -> bool {
        now_ms() < self.until_ms.load(Ordering::Acquire)
    }

    /// May cached metadata be used now?
    pub(crate) fn is_session_live(&self) -> bool {
        self.chan.is_open() && self.is_alive() && !self.may_be_replaced()
    }

    pub(crate) fn is_coordinator(&self) -> bool {
        self.is_coordinator.load(Ordering::Acquire)
    }

    pub(crate) fn set_coordinator(&self, on: bool) {
        self.is_coordinator.store(on, Ordering::Release);
    }

    /// True if this node is the coordinator, and csvd does not vouch that the cluster still counts it as up. Its lease then
    /// proves nothing, because it renews that itself, and a fence does not stop reads. Each read must query the coordinator,
    /// which checks the LUN's label first.
    pub(crate) fn may_be_replaced(&self) -> bool {
        self.is_coordinator() && self.standing.get().is_some_and(|standing| !standing.holds_at(now_ms()))
    }

    pub(crate) fn follow(&self, standing: Standing) {
        self.standing.get_or_init(|| standing);
    }

    /// True if this node cannot be fenced within `time`. A fence ends its leases without its knowledge.
    pub(crate) fn is_safe_from_fence(&self, time: Duration) -> bool {
        let then_ms = now_ms() + u64::try_from(time.as_millis()).unwrap_or_default();
        let renewed_ms =
            self.until_ms.load(Ordering::Acquire).saturating_sub(self.lease_ms.load(Ordering::Acquire));
        then_ms < renewed_ms + RENEWAL_FRESH_MS
            && self.standing.get().is_some_and(|standing| standing.holds_at(then_ms))
    }

    /// The coordinator answered a message that was sent at `sent_ms`.
    pub(crate) fn renew(&self, sent_ms: u64) {
        if self.suspended.load(Ordering::Acquire) {
            return;
        }
        let until = sent_ms + self.lease_ms.load(Ordering::Acquire);
        self.until_ms.fetch_max(until, Ordering::AcqRel);
        self.record();
    }

    /// Everything is revoked, or the lease is known to be over.
    pub(crate) fn end(&self) {
        self.until_ms.store(0, Ordering::Release);
        self.record();
        self.attached.ring(None);
    }

    /// Is this node fenced before blocks that it holds for writing are freed, however long it is silent?
    pub(crate) fn is_fenced_first(&self) -> bool {
        self.fenced_first.load(Ordering::Acquire)
    }

    /// Has a new session begun in which the coordinator does not know everything that is held here?
    pub(crate) fn is_reclaiming(&self) -> bool {
        self.reclaiming.load(Ordering::Acquire)
    }

    /// As `VolumeClient::suspend`, without a change of the mode, whose event would speak of a fence.
    pub(crate) fn stop_using_layouts(&self) {
        self.suspended.store(true, Ordering::Release);
        self.end();
    }

    /// May this node do no direct I/O, by order?
    pub(crate) fn is_suspended(&self) -> bool {
        self.suspended.load(Ordering::Acquire)
    }

    /// See `LunPath::refused_by_lun`.
    pub(crate) fn is_refused_by_lun(&self) -> bool {
        self.refused.load(Ordering::Acquire)
    }

    /// Status reports renew the lease: often enough that some may be lost.
    pub(crate) fn report_every(&self) -> Duration {
        let lease = Duration::from_millis(self.lease_ms.load(Ordering::Acquire));
        (lease / 10).clamp(REPORT_EVERY_MIN, REPORT_EVERY_MAX)
    }

    /// Notes until when layouts may be used, and in which session.
    pub(crate) fn record(&self) {
        if self.restart_file.is_kept() {
            let until_ms = self.until_ms.load(Ordering::Acquire);
            let lease_ms = self.lease_ms.load(Ordering::Acquire);
            let words = [until_ms, lease_ms, self.chan.epoch().0, u64::from(self.is_reclaiming())];
            self.restart_file.put(LEASE, value(words));
        }
    }
}
