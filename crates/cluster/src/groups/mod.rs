//! Groups and resources: who gets a group ([`manager`]), on which nodes it can be ([`candidates`]), how load is evened out
//! ([`balance`]), how its owner brings a group online and keeps it so ([`local`]), what is left on a node of groups that it
//! does not have ([`leftovers`]), what depends on what ([`expr`]), and whether a node can use a volume ([`outage`]). All of it is
//! pure: time comes in as a value, and what is to be done goes out as one.

pub mod balance;
pub mod candidates;
pub mod capacity;
pub mod expr;
pub mod fit;
pub mod leftovers;
pub mod local;
pub mod manager;
pub mod outage;
pub mod paused;
pub mod site_watch;
pub mod start_order;
pub mod stop_order;
