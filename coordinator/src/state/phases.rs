//! The phases during which operations wait. They change under the core's lock, and can be read without it.

use parking_lot::Condvar;
use tokio::sync::watch;

#[derive(Debug, Default)]
pub(crate) struct Phases {
    pub(super) grace: watch::Sender<bool>,
    pub(crate) maintenance: watch::Sender<bool>,
    pub(super) moving: watch::Sender<bool>,
    /// Wakes a handover when something that it waits for has ended.
    pub(crate) progress: Condvar,
}

impl Phases {
    /// True while nodes reclaim what they held at the previous coordinator.
    pub(crate) fn is_in_grace(&self) -> bool {
        *self.grace.borrow()
    }

    pub(crate) fn is_in_maintenance(&self) -> bool {
        *self.maintenance.borrow()
    }

    /// True from the start of a handover: no call begins, and one that waits ends.
    pub(crate) fn is_moving(&self) -> bool {
        *self.moving.borrow()
    }

    /// A few leases bound this wait. As the next one, it also ends with a handover.
    pub(crate) async fn grace_over(&self) {
        self.until_false(&self.grace).await;
    }

    pub(crate) async fn maintenance_over(&self) {
        self.until_false(&self.maintenance).await;
    }

    pub(crate) async fn handover_begun(&self) {
        let _sender_outlives_this = self.moving.subscribe().wait_for(|is_on| *is_on).await.is_ok();
    }

    async fn until_false(&self, phase: &watch::Sender<bool>) {
        let mut phase = phase.subscribe();
        tokio::select! {
            _ = phase.wait_for(|is_on| !*is_on) => {}
            () = self.handover_begun() => {}
        }
    }
}
