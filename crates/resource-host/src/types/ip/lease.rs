//! The address of an `IPAddress` resource on a node that no longer runs the resource. It has a lifetime, so the kernel removes it if
//! its holder dies.

use super::{IP_LIMIT, interfaces};
use crate::api::address_with_prefix;
use crate::types::settings::text;
use std::collections::BTreeMap;
use std::process::Command;

/// Dropping it removes the address.
#[derive(Debug)]
pub struct Lease {
    address: String,
    interface: String,
    is_ipv6: bool,
}

impl Lease {
    /// [`Lease::renew`] must follow within this time.
    pub const LIFETIME_S: u32 = 5;

    /// Adds the address of a resource with these properties. The caller must know that no other host has it.
    pub fn take(properties: &BTreeMap<String, String>) -> Result<Lease, String> {
        let (addr, prefix) =
            text(properties, "address").and_then(address_with_prefix).ok_or("the resource has no address")?;
        let all =
            interfaces::all().map_err(|errno| format!("cannot list the network interfaces: {errno}"))?;
        if all.iter().any(|interface| interface.has(addr)) {
            return Err(format!("the address {addr} is still on this node"));
        }
        let interface = interfaces::choose(&all, text(properties, "interface"), addr)?.name;
        let lease = Lease { address: format!("{addr}/{prefix}"), interface, is_ipv6: addr.is_ipv6() };
        lease.renew().map(|()| lease)
    }

    pub fn renew(&self) -> Result<(), String> {
        // Deprecated, so that the node's own connections do not use it.
        let lifetime = ["valid_lft", &Self::LIFETIME_S.to_string(), "preferred_lft", "0"];
        self.ip("replace", lifetime.into_iter().chain(self.is_ipv6.then_some("nodad")))
    }

    fn ip<'a>(&self, verb: &str, options: impl IntoIterator<Item = &'a str>) -> Result<(), String> {
        let mut command = Command::new("ip");
        command.args(["address", verb, &self.address, "dev", &self.interface]).args(options);
        csv_sys::child::run(&mut command, IP_LIMIT).map_err(|error| error.to_string())?.ok().map(drop)
    }
}

impl Drop for Lease {
    fn drop(&mut self) {
        let _expires_anyway = self.ip("delete", []);
    }
}
