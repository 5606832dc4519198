//! The host's paths to its LUNs: iSCSI sessions and multipath devices.

pub(crate) mod iscsi;
pub(crate) mod multipath;
pub(crate) mod sock_diag;
