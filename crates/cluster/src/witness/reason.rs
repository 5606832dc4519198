//! Why a node does not get the disk witness, or stops running it.

/// Why a challenge or a tenure ended.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum Reason {
    /// The counter or the holder changed during the challenge.
    #[error("another node holds it and is alive")]
    HolderAlive,
    /// The preemption met a conflict.
    #[error("another node was faster")]
    LostRace,
    /// The reservation that was read back is not this node's.
    #[error("the reservation is another node's after all")]
    NotReserved,
    /// A renewal or a verify met a conflict.
    #[error("another node has taken the reservation")]
    Preempted,
    /// An operation failed.
    #[error("the witness LUN cannot be reached: {0}")]
    Unreachable(String),
    /// An operation timed out.
    #[error("the witness LUN does not answer")]
    TimedOut,
    /// The challenger's second read took too long to act on.
    #[error("the last look at the holder is too long ago")]
    StaleRead,
    /// The defender missed its deadline.
    #[error("the reservation was not renewed in time")]
    RenewalLate,
    /// This node released it.
    #[error("it was given up in good order")]
    Yielded,
    /// The outcome does not fit the operation.
    #[error("the driver answered another question")]
    WrongOutcome,
}

impl Reason {
    /// True if another node has the witness, which is no fault of this node or of its path to the LUN.
    #[must_use]
    pub fn is_held_elsewhere(&self) -> bool {
        matches!(self, Reason::HolderAlive | Reason::LostRace | Reason::NotReserved | Reason::Preempted)
    }
}
