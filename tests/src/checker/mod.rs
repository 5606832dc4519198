//! Checks that a volume keeps what it promises while everything goes wrong (decision 030).
//!
//! Workers on all nodes change files side by side, each its own places of them, by all ways that programs
//! have. What they write says by itself what it is (`cells`), and the `oracle` knows what each place may
//! hold. A run has rounds: the workers work, trouble comes and goes, they end, and then every node must see
//! the same, and what it may see.

mod appends;
mod blocks;
mod guards;
pub mod history;
mod images;
pub mod locks;
pub mod log;
pub mod oracle;
mod plain;
mod rounds;
mod seats;
mod sharing;
mod tails;
pub mod ways;
mod worker;

pub use rounds::Checker;
pub use seats::{LabNode, LocalNode};
pub use sharing::Sharing;
pub use worker::{Excuse, Excused, Node, Seat, Shared};
