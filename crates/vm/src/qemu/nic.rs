//! Network cards of a virtual machine.
//!
//! A tap device is given to QEMU open and vanishes with it, so that nothing is left behind whatever ends QEMU; it is put
//! on its bridge before the guest starts.
#![allow(unsafe_code, reason = "ioctls of the tun driver")]

use super::disk::split_commas;
use super::process::{User, installed_name};
use crate::bridge;
use crate::devices::{NIC_MODELS, VLAN_MAX};
use crate::stable;
use csv_resource_api::api::{Context, Failure};
use csv_resource_api::run::Program;
use nix::libc;
use std::fs::File;
use std::os::fd::{AsRawFd, OwnedFd};
use std::os::unix::process::CommandExt;
use std::process::Command;
use std::time::Duration;

const PROBE_LIMIT: Duration = Duration::from_secs(10);

// TUNSETIFF of linux/if_tun.h. It takes a `struct ifreq`, whatever its number says.
nix::ioctl_write_ptr_bad!(
    tunsetiff,
    nix::request_code_write!(b'T', 202, size_of::<libc::c_int>()),
    libc::ifreq
);

/// For `ip`.
const IP_LIMIT: Duration = Duration::from_secs(10);
/// Longest name of an interface (IFNAMSIZ without its end).
const INTERFACE_NAME_MAX: usize = 15;

/// What a card is connected to.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Link {
    /// A bridge of the node.
    Bridge(String),
    /// QEMU's own NAT: out, not in.
    User,
}

/// A card.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Nic {
    pub(crate) link: Link,
    pub(crate) mac: Option<String>,
    /// One of [`NIC_MODELS`].
    pub(crate) model: &'static str,
    /// The bridge puts the guest's untagged frames into this VLAN.
    pub(crate) vlan: Option<u16>,
}

/// The tap device of a card.
#[derive(Debug)]
pub(crate) struct Tap {
    pub(crate) name: String,
    pub(crate) property: String,
    pub(crate) bridge: String,
    pub(crate) vlan: Option<u16>,
}

impl Nic {
    /// Reads the property `name`; `None` for no card.
    pub(crate) fn parse(name: &str, text: &str) -> Result<Option<Nic>, String> {
        let takes = || {
            format!(
                "{name} takes tap,bridge=NAME[,vlan=1..{VLAN_MAX}], user or none, and then [,mac=..][,model={}], not \"{text}\"",
                NIC_MODELS.join("|")
            )
        };
        let mut parts = split_commas(text.trim()).into_iter();
        let kind = parts.next().unwrap_or_default();
        let (mut bridge, mut mac, mut model, mut vlan) = (None, None, NIC_MODELS[0], None);
        for part in parts {
            match part.split_once('=') {
                Some(("bridge", value)) if kind == "tap" => bridge = Some(value.to_owned()),
                Some(("mac", value)) => mac = Some(checked_mac(name, value)?),
                Some(("model", value)) => {
                    model = NIC_MODELS.into_iter().find(|known| *known == value).ok_or_else(takes)?
                }
                Some(("vlan", value)) if kind == "tap" => {
                    vlan =
                        Some(value.parse().ok().filter(|id| (1..=VLAN_MAX).contains(id)).ok_or_else(takes)?);
                }
                _ => return Err(takes()),
            }
        }
        let link = match (kind.as_str(), bridge) {
            ("none", _) => return Ok(None),
            ("user", _) => Link::User,
            ("tap", Some(bridge)) if interface_name(&bridge) => Link::Bridge(bridge),
            ("tap", _) => {
                return Err(format!("{name}: a tap needs the name of a bridge, such as tap,bridge=br0"));
            }
            _ => return Err(takes()),
        };
        Ok(Some(Nic { link, mac, model, vlan }))
    }

    pub(crate) fn can_use_vhost(&self) -> bool {
        matches!(self.link, Link::Bridge(_)) && self.model == NIC_MODELS[0]
    }

    /// QEMU's name for its model.
    pub(crate) fn driver(&self) -> &'static str {
        if self.model == NIC_MODELS[0] { "virtio-net-pci" } else { self.model }
    }

    /// Its address: the one given, else one that is the same on every node and at every start.
    pub(crate) fn mac(&self, cluster: &str, vm: &str, index: usize) -> String {
        self.mac.clone().unwrap_or_else(|| {
            let (cluster, vm) = stable::origin(cluster, vm);
            let [a, b, c, d, ..] = stable::hash(&[cluster, vm, "nic", &index.to_string()]).to_be_bytes();
            format!("52:54:{a:02x}:{b:02x}:{c:02x}:{d:02x}")
        })
    }
}

/// Machine types from 10.2 on offer a virtio card the segmentation of UDP tunnels. The driver in some Linux guests then leaves inner
/// checksums out, which breaks VXLAN.
pub(super) const NO_HOST_TUNNEL: &str = ",host_tunnel=off,host_tunnel_csum=off";

/// Whether this QEMU takes [`NO_HOST_TUNNEL`]. One that does not has no such feature. Not cached, since QEMU may be upgraded.
pub(super) fn knows_host_tunnel(program: &str, user: Option<User>) -> bool {
    let mut qemu = Command::new(installed_name(program));
    if let Some(User { uid, gid }) = user {
        qemu.uid(uid).gid(gid);
    }
    csv_sys::child::run(qemu.args(["-device", "virtio-net-pci,help"]), PROBE_LIMIT)
        .is_ok_and(|output| output.stdout.contains("host_tunnel_csum="))
}

/// Name of the tap of a card on this node.
pub(crate) fn tap_name(cluster: &str, vm: &str, run_dir: &str, index: usize) -> String {
    let hash = stable::hash(&[cluster, vm, run_dir, "tap", &index.to_string()]);
    let mut name = format!("vm{hash:016x}");
    name.truncate(INTERFACE_NAME_MAX);
    name
}

const DEFAULT_MTU: &str = "1500";

/// Makes a tap, which is there for as long as somebody has it open.
pub(crate) fn open_tap(name: &str) -> Result<OwnedFd, Failure> {
    let failed = |error: std::io::Error| {
        Failure::NotHere(format!("cannot create a tap device (/dev/net/tun): {error}"))
    };
    let tun = File::options().read(true).write(true).open("/dev/net/tun").map_err(failed)?;
    // SAFETY: a structure of numbers, for which zero is a value.
    let mut request: libc::ifreq = unsafe { std::mem::zeroed() };
    // The last byte stays zero.
    for (to, from) in request.ifr_name.iter_mut().zip(name.bytes().take(INTERFACE_NAME_MAX)) {
        *to = from.cast_signed();
    }
    let flags = libc::IFF_TAP | libc::IFF_NO_PI | libc::IFF_VNET_HDR;
    request.ifr_ifru.ifru_flags = libc::c_short::try_from(flags).unwrap_or_default();
    // SAFETY: the request is valid for the call and is not kept.
    unsafe { tunsetiff(tun.as_raw_fd(), &raw const request) }.map_err(|errno| failed(errno.into()))?;
    Ok(tun.into())
}

/// Puts a tap on its bridge and into its VLAN, and then up, so that no frame reaches another VLAN.
pub(crate) fn attach(context: &Context, Tap { name: tap, bridge, vlan, .. }: &Tap) -> Result<(), Failure> {
    if !bridge::exists(bridge) {
        return Err(Failure::NotHere(format!(
            "this node has no bridge \"{bridge}\" for the virtual machine's network card; create it (ip \
             link add {bridge} type bridge) or specify another"
        )));
    }
    if vlan.is_some() {
        bridge::check_vlan_filtering(bridge)?;
    }
    let what = format!("the network card could not be added to the bridge {bridge}");
    let run = |program, args: &[&str]| {
        Program::new(program, "iproute2", IP_LIMIT)
            .args(args.iter().copied())
            .succeed(context, &what)
            .map(drop)
    };
    // Leaving the bridge clears the VLANs that the tap had.
    run("ip", &["link", "set", "dev", tap, "down", "nomaster"])?;
    // A bridge takes the lowest MTU and the lowest address of its ports, unless they were set explicitly.
    let [a, b, c, d] = rand::random::<[u8; 4]>();
    let address = format!("fe:ff:{a:02x}:{b:02x}:{c:02x}:{d:02x}");
    let mtu = bridge::attribute(bridge, "mtu");
    run("ip", &["link", "set", "dev", tap, "mtu", &mtu, "address", &address])?;
    // It would return to the default when its last port leaves. Only a change counts as explicit.
    if mtu != DEFAULT_MTU && bridge::ports(bridge).is_empty() {
        run("ip", &["link", "set", "dev", bridge, "mtu", DEFAULT_MTU])?;
        run("ip", &["link", "set", "dev", bridge, "mtu", &mtu])?;
    }
    if bridge::would_take_address(bridge) {
        run("ip", &["link", "set", "dev", bridge, "address", &bridge::attribute(bridge, "address")])?;
    }
    run("ip", &["link", "set", "dev", tap, "master", bridge])?;
    if let Some(vlan) = vlan {
        let default = bridge::setting(bridge, "default_pvid");
        if default != "0" {
            run("bridge", &["vlan", "del", "dev", tap, "vid", &default])?;
        }
        run("bridge", &["vlan", "add", "dev", tap, "vid", &vlan.to_string(), "pvid", "untagged"])?;
    }
    run("ip", &["link", "set", "dev", tap, "up"])
}

fn interface_name(name: &str) -> bool {
    (1..=INTERFACE_NAME_MAX).contains(&name.len())
        && !matches!(name, "." | "..")
        && name.bytes().all(|byte| byte.is_ascii_graphic() && byte != b'/')
}

fn checked_mac(name: &str, text: &str) -> Result<String, String> {
    let bytes: Vec<u8> = text
        .split(':')
        .filter_map(|part| (part.len() == 2).then(|| u8::from_str_radix(part, 16).ok()).flatten())
        .collect();
    match bytes.first() {
        Some(first) if bytes.len() == 6 && text.len() == 17 && first & 1 == 0 => {
            Ok(text.to_ascii_lowercase())
        }
        _ => Err(format!("{name}: \"{text}\" is not a valid MAC address, such as 52:54:00:12:34:56")),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn cards_are_read() {
        assert_eq!(Nic::parse("nic", "none"), Ok(None));
        assert_eq!(
            Nic::parse("nic", "user"),
            Ok(Some(Nic { link: Link::User, mac: None, model: "virtio", vlan: None }))
        );
        let tagged = Nic::parse("nic", "tap,bridge=br0,vlan=4094,model=e1000").unwrap().unwrap();
        assert_eq!((tagged.vlan, tagged.driver()), (Some(4094), "e1000"));
        for bad in ["user,vlan=5", "tap,bridge=b,vlan=0", "tap,bridge=b,vlan=4095", "user,model=ne2k"] {
            assert!(Nic::parse("nic", bad).is_err(), "{bad}");
        }
        let tap = Nic::parse("nic", "tap,bridge=br0,mac=52:54:00:AA:00:01").unwrap().unwrap();
        assert_eq!(tap.link, Link::Bridge("br0".into()));
        assert_eq!(tap.mac("c", "vm", 0), "52:54:00:aa:00:01");
        for bad in ["tap", "tap,bridge=", "tap,bridge=a/b", "user,mac=01:00:00:00:00:00", "user,mac=1:2", "x"]
        {
            assert!(Nic::parse("nic", bad).is_err(), "{bad}");
        }
    }

    #[test]
    fn addresses_are_stable_and_differ() {
        let nic = Nic::parse("nic", "user").unwrap().unwrap();
        assert_eq!(nic.mac("c", "vm", 0), nic.mac("c", "vm", 0));
        assert_ne!(nic.mac("c", "vm", 0), nic.mac("c", "vm", 1));
        assert_ne!(nic.mac("c", "vm", 0), nic.mac("c2", "vm", 0));
        assert!(checked_mac("nic", &nic.mac("c", "vm", 0)).is_ok());
        assert_eq!(tap_name("c", "vm", "/run", 0).len(), INTERFACE_NAME_MAX);
    }
}
