//! The computer account of a `NetworkName` in Active Directory (decision 061).
//!
//! While the name is online and joined, its winbindd runs. That resolves the domain's users for the group's file server, and
//! changes the machine password every week.

mod account;
mod admin;
mod winbind;

pub(super) use account::is_unjoined;
pub(super) use admin::Request;
pub(super) use winbind::Winbind;

use super::mounts::Volumes;
use super::run::Program;
use crate::api::{Context, Failure};
use account::{Account, Store};
use admin::{Admin, principals};
use std::collections::BTreeSet;
use std::path::PathBuf;
use std::time::Duration;

/// What a member of a domain runs, each with its package.
pub(super) const PROGRAMS: [(&str, &str); 2] = [("winbindd", "winbind"), ("nsupdate", "bind9-dnsutils")];

const TOOL_LIMIT: Duration = Duration::from_secs(40);
/// For what runs during a failover or a health check.
const CHECK_LIMIT: Duration = Duration::from_secs(15);
/// Kerberos's default tolerance.
const SKEW_S_MAX: u64 = 300;
/// Stands in until the domain's NetBIOS name is known.
pub(super) const NO_WORKGROUP: &str = "WORKGROUP";

/// The first label of a DNS name.
pub(super) fn label(name: &str) -> &str {
    name.split('.').next().unwrap_or_default()
}

/// DNS names are in lower case, without the final dot, and consist of letters, digits, hyphens and dots.
#[derive(Debug, Clone)]
pub(super) struct Settings {
    pub(super) domain: String,
    pub(super) name: String,
    pub(super) aliases: BTreeSet<String>,
    pub(super) dir: PathBuf,
}

#[derive(Debug)]
pub(super) struct Member {
    context: Context,
    resource: String,
    settings: Settings,
    store: Store,
    winbind: Winbind,
    account: Option<Account>,
    volumes: Volumes,
}

impl Member {
    pub(super) fn new(context: &Context, resource: &str, settings: Settings) -> Member {
        Member {
            context: context.clone(),
            resource: resource.to_owned(),
            store: Store(settings.dir.clone()),
            settings,
            winbind: Winbind::of(context, resource),
            account: None,
            volumes: Volumes::default(),
        }
    }

    pub(super) fn domain(&self) -> &str {
        &self.settings.domain
    }

    /// The domain's NetBIOS name, if the name has joined.
    pub(super) fn workgroup(&self) -> Option<&str> {
        self.account.as_ref().map(|account| account.workgroup.as_str())
    }

    /// Aliases that have principals, but are no longer configured.
    pub(super) fn dropped_aliases(&self) -> Vec<String> {
        self.account
            .iter()
            .flat_map(|account| account.aliases.difference(&self.settings.aliases))
            .cloned()
            .collect()
    }

    /// The account's name without its dollar sign.
    fn server(&self) -> String {
        label(&self.settings.name).to_uppercase()
    }

    /// Reads the account. Starts nothing.
    pub(super) fn load(&mut self) -> Result<(), Failure> {
        let Settings { domain, name, dir, .. } = &self.settings;
        self.volumes = Volumes::below([dir])?;
        if self.volumes.is_empty() {
            return Err(Failure::new(format!(
                "account_dir {} is not on a mounted cluster volume",
                dir.display()
            )));
        }
        self.account = self.store.load()?;
        match self.account.as_ref().filter(|account| (&account.domain, &account.name) != (domain, name)) {
            None => Ok(()),
            Some(Account { domain, name, .. }) => Err(Failure::Config(format!(
                "account_dir {} holds the account of {name} in {domain}; restore that name and leave the domain first, \
                 or choose another directory",
                dir.display()
            ))),
        }
    }

    pub(super) fn start(&mut self) -> Result<(), Failure> {
        self.winbind.check_host()?;
        self.load()?;
        let options = self.configure(self.workgroup().unwrap_or(NO_WORKGROUP))?;
        if self.account.is_some() { self.winbind.start(options) } else { Ok(()) }
    }

    fn configure(&self, workgroup: &str) -> Result<[String; 2], Failure> {
        self.winbind.daemon.stop()?;
        self.winbind.configure(&self.store, [&self.settings.domain, workgroup, &self.server()])
    }

    pub(super) fn looks_alive(&self) -> Result<(), Failure> {
        self.volumes.check()?;
        self.account.as_ref().map_or(Ok(()), |_| self.winbind.daemon.check())
    }

    pub(super) fn require_joined(&self) -> Result<(), Failure> {
        let Settings { name, domain, .. } = &self.settings;
        let text = || format!("{name} has not joined {domain}; run `csvctl domain join {}`", self.resource);
        self.account.as_ref().map(drop).ok_or_else(|| Failure::Config(text()))
    }

    /// Checks the account with a domain controller. No failover would fix what this finds.
    pub(super) fn check_trust(&self) -> Result<(), Failure> {
        self.require_joined()?;
        self.check_controller()?;
        let repair = format!("csvctl domain join {}", self.resource);
        let what =
            format!("the domain rejects the computer account; if this persists, run `{repair} --replace`");
        self.net(&["testjoin"]).succeed(&self.context, &what)?;
        if self.account.as_ref().is_some_and(|account| account.aliases != self.settings.aliases) {
            return Err(Failure::new(format!(
                "the aliases have changed; run `{repair}` to update their Kerberos principals"
            )));
        }
        Ok(())
    }

    fn net(&self, arguments: &[&str]) -> Program<'static> {
        let net = self.winbind.program("net", "samba-common-bin", CHECK_LIMIT);
        net.args([&self.winbind.daemon.samba_option(), "ads"]).args(arguments.iter().copied())
    }

    /// Fails unless a domain controller responds, and its clock agrees with this node's.
    fn check_controller(&self) -> Result<(), Failure> {
        let info = self.query("info")?;
        let offset_s = info["Server time offset"].as_i64().unwrap_or(0).unsigned_abs();
        if offset_s < SKEW_S_MAX {
            return Ok(());
        }
        Err(Failure::new(format!(
            "clock skew: this node and the domain controller differ by {} min, and Kerberos allows 5; synchronize their clocks",
            (offset_s + 30) / 60
        )))
    }

    fn query(&self, subcommand: &str) -> Result<serde_json::Value, Failure> {
        let domain = &self.settings.domain;
        let reply = self.net(&[subcommand, "--json"]).succeed(&self.context, "the query failed").map_err(|why| {
            Failure::new(format!("no domain controller of {domain} responds; check that this node resolves that domain ({why})"))
        })?;
        serde_json::from_str(&reply.stdout)
            .map_err(|error| Failure::new(format!("net ads {subcommand}: {error}")))
    }

    fn ticket_cache(&self) -> String {
        format!("FILE:{}", self.winbind.daemon.path("private/ticket").display())
    }

    /// Gets the ticket that [`Member::nsupdate`] uses.
    pub(super) fn sign_in(&self) -> Result<(), Failure> {
        let kinit = self.net(&["kerberos", "kinit", "--machine-pass"]).env("KRB5CCNAME", self.ticket_cache());
        kinit.succeed(&self.context, "the computer account cannot get a Kerberos ticket").map(drop)
    }

    pub(super) fn nsupdate(&self) -> Program<'static> {
        self.winbind
            .program("nsupdate", "bind9-dnsutils", CHECK_LIMIT)
            .args(["-g", "-v"])
            .env("KRB5CCNAME", self.ticket_cache())
    }

    pub(super) fn change_password(&self) -> Result<(), Failure> {
        self.require_joined()?;
        let wbinfo = self.winbind.client("wbinfo", TOOL_LIMIT).args(["--change-secret"]);
        wbinfo
            .succeed(&self.context, "the change of the machine password is not complete; repeat it")
            .map(drop)
    }

    fn admin<'a>(&'a self, request: &'a Request) -> Admin<'a> {
        Admin { context: &self.context, winbind: &self.winbind, request }
    }

    fn own_filter(&self) -> String {
        format!("(sAMAccountName={}$)", self.server())
    }

    /// Checks the credentials, and returns true if the domain has an account of this name.
    pub(super) fn exists(&self, request: &Request) -> Result<bool, Failure> {
        self.check_controller()?;
        Ok(!self.admin(request).search(&self.own_filter(), "sAMAccountName")?.is_empty())
    }

    /// True if [`Member::join`] would set a new machine password, and not only update the principals.
    pub(super) fn would_enrol(&self, request: &Request) -> bool {
        self.account.is_none() || request.replace
    }

    /// Refuses names that belong to another computer, because `net ads join` would silently take its account.
    pub(super) fn check_names(&self, request: &Request, exists: bool) -> Result<(), Failure> {
        let Settings { name, aliases, domain, .. } = &self.settings;
        if exists && self.account.is_none() && !request.replace {
            return Err(Failure::new(format!(
                "the name {} is taken by a computer account in {domain}; choose another, or add --replace to take it over",
                self.server()
            )));
        }
        let any: String = principals(aliases.iter().chain([name]))
            .iter()
            .map(|it| format!("(servicePrincipalName={it})"))
            .collect();
        match self
            .admin(request)
            .search(&format!("(&(!{})(|{any}))", self.own_filter()), "sAMAccountName")?
            .first()
        {
            None => Ok(()),
            Some(other) => Err(Failure::new(format!(
                "the name or an alias is taken by the account {other}; choose another"
            ))),
        }
    }

    /// A deleted DNS name leaves a tombstone that belongs to its former account. Samba's DNS server lets no other account
    /// register that name.
    pub(super) fn remove_tombstones(&self, request: &Request, zone: &str) -> Result<(), Failure> {
        let (info, Settings { name, aliases, .. }) = (self.query("info")?, &self.settings);
        let [server, base] =
            ["LDAP server name", "Bind Path"].map(|key| info[key].as_str().unwrap_or_default());
        let mut names =
            aliases.iter().flat_map(|alias| [alias.clone(), format!("_csvfs.{alias}")]).chain([name.clone()]);
        names.try_for_each(|name| {
            let node = name.strip_suffix(&format!(".{zone}")).unwrap_or(&name);
            self.admin(request).remove_tombstone(
                server,
                &format!("DC={node},DC={zone},CN=MicrosoftDNS,DC=DomainDnsZones,{base}"),
            )
        })
    }

    /// Creates or takes over the account if necessary, and gives it the principals of the aliases.
    pub(super) fn join(&mut self, request: &Request) -> Result<(), Failure> {
        if self.would_enrol(request) {
            // After a failure, an earlier account still needs its winbindd.
            self.enrol(request).and(self.start())?;
        }
        let (admin, server) = (self.admin(request), self.server());
        let (present, wanted) =
            (admin.search(&self.own_filter(), "servicePrincipalName")?, principals(&self.settings.aliases));
        for principal in wanted.difference(&present) {
            admin.run("adding the principal of an alias", &["setspn", "add", &server, principal])?;
        }
        let needed = principals(self.settings.aliases.iter().chain([&self.settings.name]));
        for principal in (&principals(&self.dropped_aliases()) - &needed).intersection(&present) {
            admin.run("removing the principal of an alias", &["setspn", "delete", &server, principal])?;
        }
        Ok(())
    }

    /// Completes a join. Until then, a repeated one still knows the dropped aliases.
    pub(super) fn record_aliases(&mut self) -> Result<(), Failure> {
        self.account.iter_mut().try_for_each(|account| {
            account.aliases.clone_from(&self.settings.aliases);
            self.store.save(account)
        })
    }

    fn enrol(&mut self, request: &Request) -> Result<(), Failure> {
        let workgroup = self.query("lookup")?["Pre-Win2k Domain"].as_str().unwrap_or_default().to_owned();
        if !account::is_workgroup(&workgroup) {
            return Err(Failure::new(format!(
                "the domain's NetBIOS name {workgroup:?} has unsupported characters"
            )));
        }
        self.configure(&workgroup)?;
        let Settings { domain, name, .. } = self.settings.clone();
        let (host, ou) =
            (format!("dnshostname={name}"), request.ou.as_ref().map(|ou| format!("createcomputer={ou}")));
        let arguments: Vec<&str> =
            ["join", "--no-dns-updates", &host].into_iter().chain(ou.as_deref()).collect();
        self.admin(request).run("joining the domain", &arguments)?;
        let aliases = self.account.take().map(|account| account.aliases).unwrap_or_default();
        self.store.save(self.account.insert(Account {
            version: account::VERSION,
            domain,
            name,
            workgroup,
            aliases,
        }))
    }

    /// Deletes the account and its secret.
    pub(super) fn leave(&mut self, request: &Request) -> Result<(), Failure> {
        if self.exists(request)? {
            self.admin(request).run("leaving the domain", &["leave"])?;
        }
        self.winbind.daemon.stop()?;
        self.store.forget()?;
        self.start()
    }
}
