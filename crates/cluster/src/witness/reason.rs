//! Why a node does not get the disk witness, or stops running it.

/// Why a challenge or a tenure ended.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum Reason {
    /// The counter or the holder changed during the challenge.
    #[error("another node holds it and is alive")]
    HolderAlive,
    /// The preemption met a conflict.
    #[error("another node acquired it first")]
    LostRace,
    /// The reservation that was read back is not this node's.
    #[error("the reservation is held by another node")]
    NotReserved,
    /// A renewal or a verify met a conflict.
    #[error("another node has taken the reservation")]
    Preempted,
    /// An operation failed.
    #[error("the witness LUN cannot be reached: {0}")]
    Unreachable(String),
    /// An operation timed out.
    #[error("the witness LUN does not respond")]
    TimedOut,
    /// The challenger's second read took too long to act on.
    #[error("the holder was last checked too long ago")]
    StaleRead,
    /// The defender missed its deadline.
    #[error("the reservation was not renewed in time")]
    RenewalLate,
    /// This node released it.
    #[error("it was released gracefully")]
    Yielded,
    /// The outcome does not fit the operation.
    #[error("the driver replied to a different request")]
    WrongOutcome,
}

impl Reason {
    /// True if another node has the witness, which is no fault of this node or of its path to the LUN.
    #[must_use]
    pub fn is_held_elsewhere(&self) -> bool {
        matches!(self, Reason::HolderAlive | Reason::LostRace | Reason::NotReserved | Reason::Preempted)
    }
}
