//! What the cluster serves over the network, and its public surface.

mod api;
mod balancer;
mod compat;
mod console;
mod domain;
mod shares;
