//! Two real clients and a coordinator in one process.

mod clients;
mod parts;
mod rig;
