//! The name and its aliases in NetBIOS, served by an nmbd of the resource.

use crate::api::{Context, Failure};
use crate::types::daemon::{Daemon, START_LIMIT};
use crate::types::run::Program;
use std::net::{IpAddr, Ipv4Addr, UdpSocket};

const PORT: u16 = 137;

pub(super) fn daemon(context: &Context, resource: &str) -> Daemon {
    Daemon::new(context, "nmbd", resource)
}

#[derive(Debug)]
pub(super) struct NetBios {
    /// The name, then its aliases.
    pub(super) names: Vec<String>,
    /// With the length of its prefix.
    pub(super) address: (IpAddr, u8),
    pub(super) wins_server: Option<Ipv4Addr>,
}

impl NetBios {
    pub(super) fn start(&self, nmbd: &Daemon, workgroup: &str) -> Result<(), Failure> {
        let (ip, prefix) = self.address;
        nmbd.stop()?;
        // Two nmbd would both bind the port, and take each other's packets.
        UdpSocket::bind((ip, PORT)).map_err(|error| {
            Failure::NotHere(format!(
                "cannot listen on UDP port {PORT}: {error}; a node can run only one nmbd, so stop the host's own, and keep \
                 other groups with NetBIOS on other nodes"
            ))
        })?;
        let options = nmbd.configure_samba(&format!(
            "workgroup = {workgroup}\nnetbios name = {}\nnetbios aliases = {}\ninterfaces = {ip}/{prefix}\n\
             bind interfaces only = yes\nwins server = {}\nlocal master = no\ndns proxy = no\nnmbd:socket dir = {}\n",
            self.names[0],
            self.names[1..].join(" "),
            self.wins_server.map(|server| server.to_string()).unwrap_or_default(),
            nmbd.path("socket").display(),
        ))?;
        nmbd.start(Program::new("nmbd", "samba", START_LIMIT).args(["--daemon"]).args(options), || true)
    }

    /// Queries each name from the WINS server, or else by broadcast, as clients do.
    pub(super) fn check(&self, nmbd: &Daemon, context: &Context) -> Result<(), Failure> {
        let wins = self
            .wins_server
            .iter()
            .flat_map(|server| ["--recursion".to_owned(), format!("--unicast={server}")]);
        let lookup =
            Program::new("nmblookup", "samba-common-bin", START_LIMIT).args([nmbd.samba_option()]).args(wins);
        let (replies, ip) = (lookup.args(&self.names).run(context)?.stdout, self.address.0);
        match self.names.iter().find(|name| !replies.lines().any(|line| line == format!("{ip} {name}<00>"))) {
            None => Ok(()),
            Some(name) => Err(Failure::new(format!(
                "the NetBIOS name {name} does not resolve to {ip}; check the WINS server, and that no other host has this name"
            ))),
        }
    }
}
