//! The cluster engine's decisions. Pure: time comes in as a value, effects and commands go out as values.
//!
//! | module | decides |
//! | --- | --- |
//! | [`db`] | what the cluster knows: the replicated database and every change of it |
//! | [`clock`] | what time it is, whatever wall clocks do |
//! | [`quorum`] | who votes, and whether a partition may go on |
//! | [`membership`] | who is heard, from heartbeats |
//! | [`contact`] | whether the majority still counts on this node, by the leader's word |
//! | [`timers`] | when a node fences itself, and when others may rely on that |
//! | [`witness`] | who may run the voter on the disk witness |
//! | [`failover`] | which node owns which volume |
//! | [`groups`] | which node has which group of resources |
//! | [`stop`] | when a node that is stopping may exit |
//! | [`networks`] | by which network nodes talk |
//! | [`migrate`] | when the stored database of an old release is upgraded |
//!
//! The drivers are csvd (wall clock, network, LUNs) and the simulation. All safety against late, doubled and reordered
//! commands lies in [`db::ClusterDb::apply`]; `membership` and `failover` only propose.

pub mod agent;
pub mod clock;
pub mod contact;
pub mod db;
pub mod failover;
pub mod groups;
pub mod hang;
pub mod membership;
pub mod migrate;
pub mod networks;
pub mod quorum;
pub mod stop;
pub mod timers;
pub mod witness;
