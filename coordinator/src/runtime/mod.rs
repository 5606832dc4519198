//! The threads on which calls run, the containment of their panics, and the reporting of events.

mod events;
pub mod panics;
mod pool;

pub(crate) use events::Events;
pub(crate) use pool::Pool;
