//! The address by which other nodes reach this one, where its file names none.
//!
//! A machine with one network needs no word about it. With several, the name that the administrator gave the machine
//! counts, as in /etc/hosts, and then the way to everywhere else; whoever wants another one writes it down.

use anyhow::{Result, anyhow};
use csv_types::config::LocalConfig;
use ipnet::IpNet;
use nix::ifaddrs::getifaddrs;
use nix::net::if_::InterfaceFlags;
use std::net::{IpAddr, ToSocketAddrs};

/// The address in the node's file, else the one that this machine is known by.
///
/// # Errors
/// There is none, or there are several of which none stands out; the text names them and says where to choose.
pub fn of_node(config: &LocalConfig) -> Result<IpAddr> {
    if let Some(addr) = config.addr {
        return Ok(addr);
    }
    let own = own()?;
    // A name that nobody knows has no address.
    let named = (config.node.as_str(), 0).to_socket_addrs().into_iter().flatten();
    let named: Vec<IpAddr> = named.map(|addr| addr.ip()).collect();
    let routes = std::fs::read_to_string("/proc/net/route").unwrap_or_default();
    choose(&own, &named, default_interface(&routes)).map_err(|why| {
        anyhow!("{why}: set `addr` in the [local] section of /etc/csv/csv.toml and restart csvd")
    })
}

/// Addresses of this machine with the networks in which they are, in the kernel's order.
///
/// # Errors
/// The kernel does not tell them.
pub fn networks() -> Result<Vec<IpNet>> {
    let networks = own_networks()?.into_iter().map(|(_, network)| network);
    Ok(networks.collect())
}

/// Whether a connection to this address would end on this host. That includes the addresses of interfaces that are down.
///
/// # Errors
/// The addresses cannot be listed.
pub fn is_local(addr: IpAddr) -> Result<bool> {
    let mut assigned = getifaddrs()?.filter_map(|interface| interface.address);
    Ok(addr.is_loopback()
        || assigned.any(|own| match addr {
            IpAddr::V4(addr) => own.as_sockaddr_in().is_some_and(|own| own.ip() == addr),
            IpAddr::V6(addr) => own.as_sockaddr_in6().is_some_and(|own| own.ip() == addr),
        }))
}

fn own() -> Result<Vec<(String, IpAddr)>> {
    Ok(own_networks()?.into_iter().map(|(interface, network)| (interface, network.addr())).collect())
}

/// Addresses of interfaces that are up and lead to other machines.
fn own_networks() -> Result<Vec<(String, IpNet)>> {
    let mut found = Vec::new();
    for interface in getifaddrs()? {
        let leads_out = interface.flags.contains(InterfaceFlags::IFF_UP)
            && !interface.flags.contains(InterfaceFlags::IFF_LOOPBACK);
        let Some(storage) = interface.address.filter(|_| leads_out) else { continue };
        let addr = match (storage.as_sockaddr_in(), storage.as_sockaddr_in6()) {
            (Some(addr), _) => IpAddr::V4(addr.ip()),
            (_, Some(addr)) if !addr.ip().is_unicast_link_local() => IpAddr::V6(addr.ip()),
            _ => continue,
        };
        let mask = interface.netmask.and_then(|mask| match (mask.as_sockaddr_in(), mask.as_sockaddr_in6()) {
            (Some(mask), _) => Some(IpAddr::V4(mask.ip())),
            (_, Some(mask)) => Some(IpAddr::V6(mask.ip())),
            _ => None,
        });
        let network = mask.and_then(|mask| IpNet::with_netmask(addr, mask).ok());
        found.push((interface.interface_name, network.unwrap_or_else(|| IpNet::from(addr))));
    }
    Ok(found)
}

/// The interface of the way to everywhere, by the kernel's table (proc(5), /proc/net/route).
fn default_interface(routes: &str) -> Option<&str> {
    routes.lines().skip(1).find_map(|line| {
        let mut fields = line.split_ascii_whitespace();
        let (interface, destination) = (fields.next()?, fields.next()?);
        (destination == "00000000" && fields.nth(5) == Some("00000000")).then_some(interface)
    })
}

fn choose(
    own: &[(String, IpAddr)],
    named: &[IpAddr],
    default_interface: Option<&str>,
) -> Result<IpAddr, String> {
    let only = |fits: &dyn Fn(&(String, IpAddr)) -> bool| {
        let mut found = own.iter().filter(|own| fits(own));
        found.next().filter(|_| found.next().is_none()).map(|(_, addr)| *addr)
    };
    only(&|(_, addr)| named.contains(addr))
        .or_else(|| only(&|_| true))
        .or_else(|| only(&|(name, addr)| Some(name.as_str()) == default_interface && addr.is_ipv4()))
        .ok_or_else(|| match own {
            [] => "this node has no address on any network".to_owned(),
            several => {
                let list: Vec<_> = several.iter().map(|(name, addr)| format!("{addr} ({name})")).collect();
                format!("this node has several addresses, {}", list.join(", "))
            }
        })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_address_that_stands_out_is_taken() {
        let own = |list: &[(&str, &str)]| -> Vec<(String, IpAddr)> {
            list.iter().map(|(name, addr)| ((*name).to_owned(), addr.parse().unwrap())).collect()
        };
        let addr = |text: &str| text.parse::<IpAddr>().unwrap();
        let one = own(&[("eth0", "10.0.0.1")]);
        assert_eq!(choose(&one, &[addr("127.0.1.1")], None), Ok(addr("10.0.0.1")));
        let two = own(&[("eth0", "10.0.0.1"), ("eth0", "fd00::1"), ("eth1", "10.9.0.1")]);
        assert_eq!(choose(&two, &[addr("10.9.0.1")], Some("eth0")), Ok(addr("10.9.0.1")), "by its name");
        assert_eq!(choose(&two, &[], Some("eth0")), Ok(addr("10.0.0.1")), "by the default route");
        let refused = choose(&two, &[], None).unwrap_err();
        assert!(refused.contains("10.0.0.1 (eth0)") && refused.contains("10.9.0.1 (eth1)"), "{refused}");
        assert!(choose(&[], &[], None).unwrap_err().contains("no address"));
    }

    #[test]
    fn the_default_route_is_found() {
        let routes = "Iface Destination Gateway Flags RefCnt Use Metric Mask MTU Window IRTT\n\
            eth1 0000000A 00000000 0001 0 0 0 00FFFFFF 0 0 0\n\
            eth0 00000000 0101A8C0 0003 0 0 0 00000000 0 0 0\n";
        assert_eq!(default_interface(routes), Some("eth0"));
        assert_eq!(default_interface(""), None);
    }
}
