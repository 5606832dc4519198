//! The volumes on this node.

pub(crate) mod agent;
pub(crate) mod copies;
pub(crate) mod directories;
pub(crate) mod fence_request;
