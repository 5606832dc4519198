//! An Active Directory domain for a lab: Samba's domain controller on a [`Client`], with NTLM turned off.

use crate::client::{Client, ZONE};
use crate::lab::Lab;
use crate::wait;
use anyhow::Context as _;
use std::process::{Child, Stdio};
use std::time::Duration;

const DEADLINE: Duration = Duration::from_secs(180);
/// Of every user. Samba's tools give some of its characters a meaning on a command line.
pub const PASSWORD: &str = "Pa55 %w@rd-ä";

/// The domain `LAB`, whose DNS name is [`ZONE`]. Its controller stops when this is dropped.
#[derive(Debug)]
pub struct Domain<'a> {
    client: &'a Client,
    controller: Option<Child>,
}

impl<'a> Domain<'a> {
    /// Creates the domain with the users `anna`, who is in the group `staff`, and `ben`, and starts its controller.
    ///
    /// # Errors
    /// A tool of Samba fails.
    pub fn provision(client: &'a Client) -> anyhow::Result<Domain<'a>> {
        let (mut domain, addr, realm) =
            (Domain { client, controller: None }, client.addr(), ZONE.to_uppercase());
        std::fs::write(
            client.dir().join("krb5.conf"),
            format!("[libdefaults]\ndefault_realm = {realm}\nrdns = false\n"),
        )?;
        let own = ["lock directory", "state directory", "cache directory", "private dir"];
        let own = own.map(|option| format!("{option} = {}\n", client.dir().display())).concat();
        std::fs::write(
            client.dir().join("smb.conf"),
            format!("[global]\nrealm = {realm}\nworkgroup = LAB\n{own}"),
        )?;
        domain.sh(&format!(
            "samba-tool domain provision -s /dev/null --targetdir $PWD/dc --realm {realm} --domain LAB --host-name dc \
                --host-ip {addr} --adminpass '{PASSWORD}' --option interfaces={addr}/24 --option 'bind interfaces only=yes' \
                --option 'dns forwarder=' --option 'server services=-wrepl -drepl -kcc -ntp_signd -dnsupdate'
             samba_spnupdate -s dc/etc/smb.conf
             for user in anna ben; do tool user create $user '{PASSWORD}'; done
             tool group add staff; tool group addmembers staff anna; tool ou create OU=Servers"
        ))?;
        domain.start().map(|()| domain)
    }

    /// Starts the controller, and waits until it issues tickets.
    ///
    /// # Errors
    /// It does not.
    pub fn start(&mut self) -> anyhow::Result<()> {
        let script = "mkdir -p /run/samba; mount -t tmpfs dc /run/samba; mount -t tmpfs dc /var/log/samba
            exec samba -s dc/etc/smb.conf --foreground --no-process-group --model=single --debug-stdout \
                --option='ntlm auth=disabled' --option='wins support=yes' >dc/log 2>&1";
        // In a PID namespace, so that its helpers end with it.
        let mut command = self.client.command("unshare");
        command
            .args(["--pid", "--kill-child", "--mount-proc", "sh", "-ec", script])
            .current_dir(self.client.dir());
        self.controller = Some(command.stdin(Stdio::null()).spawn().context("starting samba")?);
        let ready = format!("login Administrator; as Administrator smbclient //dc.{ZONE}/netlogon -c ls");
        wait::until("the domain controller", DEADLINE, || self.sh(&ready).map(|_| Some(())))
    }

    /// Cuts the controller's power.
    pub fn stop(&mut self) {
        if let Some(mut controller) = self.controller.take() {
            controller.kill().ok();
            controller.wait().ok();
        }
    }

    /// Gives a node the resolver and the shared mounts that a real host has. They last until it restarts.
    ///
    /// # Errors
    /// The node is down.
    pub fn prepare(&self, lab: &Lab, node: &str) -> anyhow::Result<()> {
        let resolver = self.client.dir().join("resolv.conf");
        lab.sh(node, &format!("mount --bind {} /etc/resolv.conf; mount --make-rshared /", resolver.display()))
            .map(drop)
    }

    /// Runs a script on the client. `tool` is samba-tool on the controller's database, `login USER` gets a new ticket, and
    /// `as USER PROGRAM` runs a Samba client with that ticket.
    ///
    /// # Errors
    /// The script fails.
    pub fn sh(&self, script: &str) -> anyhow::Result<String> {
        let functions = format!(
            r#"export KRB5_CONFIG=$PWD/krb5.conf
            tool() {{ samba-tool "$@" -s dc/etc/smb.conf; }}
            login() {{ echo '{PASSWORD}' | kinit -c $1.ticket $1 >/dev/null; }}
            as() {{ user=$1; shift; KRB5CCNAME=$PWD/$user.ticket timeout 10 "$@" -s smb.conf -N --use-kerberos=required; }}"#
        );
        let mut command = self.client.command("sh");
        wait::run(
            command.current_dir(self.client.dir()).args(["-ec", &format!("{functions}\n{script}")]),
            DEADLINE,
        )?
        .ok(script)
    }
}

impl Drop for Domain<'_> {
    fn drop(&mut self) {
        self.stop();
    }
}
