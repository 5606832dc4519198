//! What this node and its kernel cache of the volume, and how it is invalidated.

pub(crate) mod attrs;
pub(crate) mod kernel;
pub(crate) mod kernel_names;
mod listings;
pub(crate) mod meta;
pub(crate) mod pages;
