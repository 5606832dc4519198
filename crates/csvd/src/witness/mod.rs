//! The additional vote. A **disk witness** runs on the node that holds its LUN ([`driver`]); a **witness node** on a third host ([`node`]).
//!
//! * The disk witness replies only after a check of the reservation that began after the request was processed.
//! * A stopped voter starts no write, and the LUN is not taken again before its writes in flight have ended.
//! * A new witness starts empty, and does not vote before it has the log. The previous one is no member by then.

pub(crate) mod driver;
mod effects;
pub(crate) mod lun;
pub(crate) mod node;
pub(crate) mod setup;
