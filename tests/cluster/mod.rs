//! Membership, quorum, resource groups and upgrades.

mod endurance;
mod host_changes;
mod hostile;
mod longevity;
mod membership;
mod networks;
mod outages;
mod quorum;
mod resources;
mod upgrade;
mod witness;
