//! The winbindd of one domain member, and the environment of the programs that use it.
//!
//! libnss_winbind and smbd look for winbindd at a path that is compiled in. Each program therefore runs in a mount namespace that
//! has the member's socket there, so several members and the host's own winbindd can share a node.

use super::account::{DATABASES, Store};
use crate::api::{Context, Failure};
use crate::types::daemon::{self, Daemon, START_LIMIT, unwritable};
use crate::types::run::Program;
use std::fs;
use std::os::unix::fs::{PermissionsExt, symlink};
use std::os::unix::net::UnixStream;
use std::path::PathBuf;
use std::time::Duration;

/// `$0` is the member's socket directory.
const WITH_SOCKET: &str = r#"set -e
fixed=$(testparm --suppress-prompt --parameter-name='winbindd socket directory' /dev/null 2>/dev/null)
(umask 022; mkdir -p "$fixed")
mount --no-mtab --bind "$0" "$fixed"
exec "$@""#;

#[derive(Debug)]
pub(crate) struct Winbind {
    context: Context,
    pub(crate) daemon: Daemon,
}

impl Winbind {
    /// That of a `NetworkName` resource.
    pub(crate) fn of(context: &Context, resource: &str) -> Winbind {
        Winbind { context: context.clone(), daemon: Daemon::new(context, "winbindd", resource) }
    }

    /// The part of smb.conf that makes a file server use this member.
    pub(crate) fn settings_file(&self) -> PathBuf {
        self.daemon.path("member.conf")
    }

    /// A program with the member's Kerberos configuration.
    pub(super) fn program(
        &self,
        name: &'static str,
        package: &'static str,
        limit: Duration,
    ) -> Program<'static> {
        Program::new(name, package, limit)
            .env("KRB5_CONFIG", self.daemon.path("krb5.conf").display().to_string())
    }

    /// A program that resolves users through this winbindd.
    pub(crate) fn client(&self, name: &str, limit: Duration) -> Program<'static> {
        let socket = self.daemon.path("socket").display().to_string();
        self.program("unshare", "util-linux", limit).args([
            "--mount",
            "--propagation=slave",
            "sh",
            "-c",
            WITH_SOCKET,
            &socket,
            name,
        ])
    }

    pub(super) fn check_host(&self) -> Result<(), Failure> {
        for (name, package) in super::PROGRAMS {
            Program::new(name, package, START_LIMIT).args(["-V"]).run(&self.context)?;
        }
        let nsswitch = fs::read_to_string("/etc/nsswitch.conf").unwrap_or_default();
        let has_winbind = |database: &&str| {
            nsswitch.lines().any(|line| line.starts_with(database) && line.contains("winbind"))
        };
        if !["passwd:", "group:"].iter().all(has_winbind) {
            let text = "/etc/nsswitch.conf on this node lacks winbind for passwd and group; install the package libnss-winbind";
            return Err(Failure::NotHere(text.to_owned()));
        }
        let root = Program::new("findmnt", "util-linux", START_LIMIT).args([
            "--noheadings",
            "--output=PROPAGATION",
            "/",
        ]);
        if !root.succeed(&self.context, "cannot read the mount table")?.stdout.contains("shared") {
            let text = "mounts are private on this node, so the file server would not see volumes and disks come and go; \
                        run `mount --make-rshared /`";
            return Err(Failure::NotHere(text.to_owned()));
        }
        Ok(())
    }

    /// Writes the configuration, and returns winbindd's options. winbindd must not be running.
    pub(super) fn configure(
        &self,
        store: &Store,
        [domain, workgroup, server]: [&str; 3],
    ) -> Result<[String; 2], Failure> {
        // Caches from an earlier stay on this node are out of date.
        for name in ["private", "state", "cache", "lock"]
            .map(|name| self.daemon.path(name))
            .iter()
            .filter(|dir| dir.exists())
        {
            fs::remove_dir_all(name).map_err(|error| unwritable(name, error))?;
        }
        let options = self.daemon.configure_samba(&format!(
            "disable netbios = yes\ninclude = {}\n",
            self.settings_file().display()
        ))?;
        for (dir, name) in DATABASES {
            let link = self.daemon.path(dir).join(name);
            symlink(store.0.join(name), &link).map_err(|error| unwritable(&link, error))?;
        }
        // Samba replaces passdb.tdb by a rename, so it needs a link to the directory.
        let link = self.daemon.path("private/account");
        symlink(&store.0, &link).map_err(|error| unwritable(&link, error))?;
        let (socket, realm) = (self.daemon.path("socket"), domain.to_uppercase());
        daemon::create_private(&socket)?;
        fs::set_permissions(&socket, PermissionsExt::from_mode(0o755))
            .map_err(|error| unwritable(&socket, error))?;
        let kerberos = "dns_lookup_kdc = true\nrdns = false\ndns_canonicalize_hostname = false\n";
        daemon::write(
            &self.daemon.path("krb5.conf"),
            &format!("[libdefaults]\ndefault_realm = {realm}\n{kerberos}"),
        )?;
        let [private, state, cache] =
            ["private", "state", "cache"].map(|name| self.daemon.path(name).display().to_string());
        // The ranges are part of the stored format: files are owned by these IDs. Without mmap, an error of the volume is not a crash.
        let settings = format!(
            "server role = member server
security = ads
realm = {realm}
workgroup = {workgroup}
netbios name = {server}
private dir = {private}
passdb backend = tdbsam:{private}/account/passdb.tdb
state directory = {state}
cache directory = {cache}
winbindd socket directory = {}
use mmap = no
idmap config * : backend = tdb
idmap config * : range = 9000000-9999999
idmap config {workgroup} : backend = rid
idmap config {workgroup} : range = 10000000-1083741823
",
            socket.display()
        );
        daemon::write(&self.settings_file(), &settings).map(|()| options)
    }

    /// Every Kerberos ticket has a SID that says how its user was authenticated. A Samba domain controller cannot look these up,
    /// and smbd then drops all of the user's groups. A fixed ID needs no lookup.
    fn map_asserted_identities(&self) -> Result<(), Failure> {
        let lines: Vec<String> = (1..=6).map(|rid| format!("GID 999999{rid} S-1-18-{rid}\n")).collect();
        let net = self.program("net", "samba-common-bin", START_LIMIT).args([
            &self.daemon.samba_option(),
            "idmap",
            "restore",
        ]);
        net.input(lines.concat()).succeed(&self.context, "cannot write the ID map").map(drop)
    }

    /// Does not wait for a domain controller.
    pub(super) fn start(&self, options: [String; 2]) -> Result<(), Failure> {
        self.map_asserted_identities()?;
        let program = self.client("winbindd", START_LIMIT).args(["--daemon"]).args(options);
        self.daemon.start(program, || UnixStream::connect(self.daemon.path("socket/pipe")).is_ok())
    }
}
