//! The requests that csvd answers, for programs on its host and for other nodes, each with the type of its answer.

pub mod check;
pub mod facts;
pub mod fence_test;
pub mod groups;
pub mod open_files;
pub mod request;
#[cfg(feature = "testbed")]
pub mod testbed;
