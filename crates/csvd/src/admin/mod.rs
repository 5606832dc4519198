//! Serves the requests of administrators, of csvfs and of other nodes that involve more than one part.

pub(crate) mod canonical;
pub(crate) mod commands;
pub(crate) mod open_files;
pub(crate) mod validation;
pub(crate) mod view;
