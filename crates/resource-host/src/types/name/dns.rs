//! The DNS records of a `NetworkName` and its aliases.
//!
//! Online registers the name at the server in one update (RFC 2136) that the server makes only if the name is free or
//! this cluster's; see `records`. It is registered again every `reregister_hours`, and whenever a thorough look finds that
//! the server says something else. Offline leaves it, because clients look it up while the group fails over;
//! `remove_on_offline` is for names that are given up.
//!
//! When the DNS server is down: with `require_dns` online fails and so does a thorough look; without it the
//! name comes online with a warning and is registered from later looks. Nothing of it runs on the node, so a new host has
//! only to know when it was registered last.

use super::client::{Client, DnsError};
use super::config::{addresses, aliases, full_name, open_client, parse_name};
use super::records::{Registration, When, reverse_name};
use super::secure;
use crate::api::{Context, EventLevel, Failure, Spec};
use crate::types::keep;
use crate::types::member::Member;
use crate::types::settings::{flag, number, text};
use crate::types::warning::Warning;
use hickory_proto::op::{Message, ResponseCode};
use hickory_proto::rr::{Name, RecordType};
use serde::{Deserialize, Serialize};
use std::net::IpAddr;
use std::time::{SystemTime, UNIX_EPOCH};

/// The account that signs updates. Without one they use the TSIG key, if there is one.
type Signer<'a> = Option<&'a Member>;
/// An error, with the name or alias that it concerns.
type Fault = Box<(Name, DnsError)>;

/// What a new host must know.
#[derive(Debug, Serialize, Deserialize)]
struct Saved {
    /// When it was registered last, in seconds since 1970; `None` when it is not yet.
    registered_s: Option<u64>,
    /// What it was started with. Earlier releases did not save this.
    spec: Option<Spec>,
}

pub(super) struct Registered {
    context: Context,
    spec: Spec,
    client: Client,
    registration: Registration,
    aliases: Vec<Registration>,
    reverse: bool,
    reverse_zone: Option<Name>,
    again_s: u64,
    require_dns: bool,
    pub(super) remove_on_offline: bool,
    replace_foreign: bool,
    pub(super) warning: Warning,
    pub(super) reverse_warning: Warning,
}

pub(super) fn now_s() -> u64 {
    SystemTime::now().duration_since(UNIX_EPOCH).map_or(0, |time| time.as_secs())
}

/// Down or not itself, rather than saying no?
fn is_outage(error: &DnsError) -> bool {
    matches!(error, DnsError::Silent { .. } | DnsError::Code { code: ResponseCode::ServFail, .. })
}

impl Registered {
    pub(super) fn new(spec: &Spec, context: &Context) -> Result<Registered, Failure> {
        let properties = &spec.properties;
        let (name, zone) = full_name(properties).map_err(Failure::Config)?;
        let registration = Registration {
            name,
            zone,
            addresses: addresses(spec).map_err(Failure::Config)?,
            target: None,
            ttl: u32::try_from(number(properties, "ttl", 60)).unwrap_or(60),
            owner: format!("csvfs-owner={}", context.node().cluster_id),
        };
        let reverse_zone = text(properties, "reverse_zone").map(|zone| parse_name("reverse_zone", zone));
        Ok(Registered {
            spec: spec.clone(),
            client: open_client(properties)?,
            aliases: aliases(properties)
                .map_err(Failure::Config)?
                .into_iter()
                .map(|name| registration.alias(name))
                .collect(),
            registration,
            reverse: flag(properties, "reverse", false),
            reverse_zone: reverse_zone.transpose().map_err(Failure::Config)?,
            again_s: number(properties, "reregister_hours", 24) * 3600,
            require_dns: flag(properties, "require_dns", true),
            remove_on_offline: flag(properties, "remove_on_offline", false),
            replace_foreign: flag(properties, "replace_foreign", false),
            warning: Warning::new(context),
            reverse_warning: Warning::new(context),
            context: context.clone(),
        })
    }

    fn saved(&self) -> Option<Saved> {
        serde_json::from_value(self.context.saved()?).ok()
    }

    pub(super) fn started_spec(&self) -> Option<Spec> {
        self.saved()?.spec
    }

    pub(super) fn keep(&self, registered_s: Option<u64>) -> Result<(), Failure> {
        keep(&self.context, &Saved { registered_s, spec: Some(self.spec.clone()) })
    }

    pub(super) fn name(&self) -> &Name {
        &self.registration.name
    }

    /// In lower case, without the final dot.
    pub(super) fn zone(&self) -> String {
        self.registration.zone.to_ascii().trim_end_matches('.').to_lowercase()
    }

    fn all(&self) -> impl Iterator<Item = &Registration> {
        [&self.registration].into_iter().chain(&self.aliases)
    }

    fn warn(&mut self, text: String) {
        self.warning.set(Some(text));
    }

    /// Must precede [`Registered::send`].
    fn sign_in(&self, signer: Signer<'_>) -> Result<(), DnsError> {
        let Some(member) = signer else { return Ok(()) };
        // This also notices an outage sooner than Kerberos does.
        self.check_zone()?;
        member.sign_in().map_err(|failure| DnsError::Secure(failure.to_string()))
    }

    fn check_zone(&self) -> Result<(), DnsError> {
        let zone = &self.registration.zone;
        match self.client.zone_of(zone) {
            Ok(found) if found.as_ref() == Some(zone) => Ok(()),
            Err(error) if is_outage(&error) => Err(error),
            Ok(_) | Err(_) => Err(DnsError::NoZone { server: self.client.server(), zone: zone.to_string() }),
        }
    }

    fn send(&self, signer: Signer<'_>, message: Message) -> Result<(), DnsError> {
        match signer {
            Some(member) => secure::update(&self.context, member, self.client.server(), &message),
            None => self.client.update(message),
        }
    }

    fn taken(&self) -> DnsError {
        DnsError::Code { server: self.client.server(), code: ResponseCode::YXDomain }
    }

    /// Registers the name if it is free or ours. Returns true if it was free.
    fn update(&self, signer: Signer<'_>, registration: &Registration) -> Result<bool, DnsError> {
        // The second "ours" is for a name that another node of this cluster has registered in between.
        for when in [When::Ours, When::Free, When::Ours] {
            match self.send(signer, registration.register(when)) {
                Err(DnsError::Code { code: ResponseCode::NXRRSet | ResponseCode::YXDomain, .. }) => {}
                other => return other.map(|()| when == When::Free),
            }
        }
        if self.replace_foreign {
            self.send(signer, registration.register(When::Always)).map(|()| false)
        } else {
            Err(self.taken())
        }
    }

    /// What the server has instead of the wanted records, if they differ.
    fn deviation(&self, registration: &Registration) -> Result<Option<String>, DnsError> {
        let (found, wanted): (Vec<String>, Vec<String>) = match &registration.target {
            Some(target) => {
                (self.client.values(&registration.name, RecordType::CNAME)?, vec![target.to_string()])
            }
            None => (
                self.client.addresses(&registration.name)?.iter().map(IpAddr::to_string).collect(),
                registration.addresses.iter().map(IpAddr::to_string).collect(),
            ),
        };
        Ok((found != wanted).then(|| if found.is_empty() { "nothing".to_owned() } else { found.join(", ") }))
    }

    /// Predicts whether a registration would be refused, for a join that should fail before it changes anything.
    pub(super) fn check_free(&self) -> Result<(), Failure> {
        self.check_zone().map_err(Failure::new)?;
        for registration in self.all().filter(|_| !self.replace_foreign) {
            let (name, values) = (&registration.name, |name: &Name, kind| {
                self.client.values(name, kind).map_err(Failure::new)
            });
            let is_used = !self.client.addresses(name).map_err(Failure::new)?.is_empty()
                || !values(name, RecordType::CNAME)?.is_empty();
            if is_used && !values(&registration.owner_name(), RecordType::TXT)?.contains(&registration.owner)
            {
                return Err(self.explain(name, &self.taken()));
            }
        }
        Ok(())
    }

    /// A refusal fails a name without a domain, so the records that this call created are removed again. A name with a domain
    /// stays online and needs them.
    fn update_all(&self, signer: Signer<'_>) -> Result<(), Fault> {
        let mut created = Vec::new();
        for registration in self.all() {
            self.context.progress(&format!("registering {}", registration.name));
            let fault = |error| Box::new((registration.name.clone(), error));
            match self.update(signer, registration) {
                Ok(is_new) => created.extend(is_new.then_some(registration)),
                Err(error) => {
                    if signer.is_none()
                        && !is_outage(&error)
                        && let Err(failure) = created.iter().try_for_each(|it| self.remove(signer, it))
                    {
                        self.context.event(EventLevel::Warning, &failure.to_string());
                    }
                    return Err(fault(error));
                }
            }
            if signer.is_some()
                && let Some(found) = self.deviation(registration).map_err(fault)?
            {
                return Err(fault(DnsError::Secure(format!("it resolves to {found} after the update"))));
            }
        }
        Ok(())
    }

    fn register(&mut self, signer: Signer<'_>) -> Result<(), Fault> {
        self.sign_in(signer).map_err(|error| (self.name().clone(), error))?;
        self.update_all(signer)?;
        self.warning.set(None);
        if let Err(failure) = self.keep(Some(now_s())) {
            // That it is online is kept already; it is registered again sooner than it had to be.
            self.warn(failure.to_string());
        }
        self.each_reverse(|this, addr| this.register_reverse(signer, addr));
        Ok(())
    }

    /// A fault of a PTR record is only a warning, which lasts until `action` succeeds for every address.
    fn each_reverse(&mut self, action: impl Fn(&Registered, IpAddr) -> Result<(), String>) {
        let fault = |addr: &IpAddr| {
            let why = action(self, *addr).err()?;
            Some(format!("{addr} could not be registered as {} (PTR): {why}", self.name()))
        };
        let faults: Vec<String> =
            self.registration.addresses.iter().filter(|_| self.reverse).filter_map(fault).collect();
        let advice = "correct the reverse zone and run the verb register, or set reverse=false";
        self.reverse_warning.set((!faults.is_empty()).then(|| format!("{}; {advice}", faults.join("; "))));
    }

    fn register_reverse(&self, signer: Signer<'_>, addr: IpAddr) -> Result<(), String> {
        let zone = self.reverse_zone_of(addr)?;
        self.send(signer, self.registration.reverse(&zone, addr)).map_err(|error| error.to_string())?;
        if signer.is_some() && !self.has_reverse(addr)? {
            return Err("the record is missing after the update".to_owned());
        }
        Ok(())
    }

    /// Fails if the address has only other names. Replacing those at every check would let two names compete for it.
    fn has_reverse(&self, addr: IpAddr) -> Result<bool, String> {
        let found =
            self.client.values(&reverse_name(addr), RecordType::PTR).map_err(|error| error.to_string())?;
        if found.is_empty() || found.contains(&self.name().to_string().to_lowercase()) {
            return Ok(!found.is_empty());
        }
        Err(format!("it resolves to {}", found.join(", ")))
    }

    fn restore_reverse(&self, signer: Signer<'_>, addr: IpAddr) -> Result<(), String> {
        self.reverse_zone_of(addr)?;
        if self.has_reverse(addr)? {
            return Ok(());
        }
        self.sign_in(signer).map_err(|error| error.to_string())?;
        self.register_reverse(signer, addr)?;
        let text = format!("{addr} had no PTR record; it has been registered again as {}", self.name());
        self.context.event(EventLevel::Warning, &text);
        Ok(())
    }

    fn reverse_zone_of(&self, addr: IpAddr) -> Result<Name, String> {
        if let Some(zone) = &self.reverse_zone {
            return Ok(zone.clone());
        }
        let name = reverse_name(addr);
        let zone = self.client.zone_of(&name).map_err(|error| error.to_string())?;
        zone.ok_or_else(|| format!("{} has no zone for {name}", self.client.server()))
    }

    /// In words for an administrator.
    fn explain(&self, name: &Name, error: &DnsError) -> Failure {
        let zone = &self.registration.zone;
        let DnsError::Code { server, code } = error else {
            return Failure::new(format!("the name {name} could not be registered: {error}"));
        };
        let text = if *code == ResponseCode::YXDomain {
            let says = self.client.addresses(name).unwrap_or_default();
            let says: Vec<String> = says.iter().map(IpAddr::to_string).collect();
            let says = if says.is_empty() { "no address".to_owned() } else { says.join(", ") };
            format!(
                "the name {name} is already in use: {server} has records for it ({says}) without this \
                 cluster's owner record; choose another name, remove those records, or set \
                 replace_foreign"
            )
        } else if matches!(code, ResponseCode::Refused | ResponseCode::NotAuth) {
            format!(
                "{server} returned {code} for the update of {name}: it is not the primary server of \
                 {zone}, or does not allow this key or account (or this node's address) to update it"
            )
        } else if *code == ResponseCode::NotZone {
            format!("{server} returned {code}: the name {name} is not in its zone {zone}")
        } else {
            format!("the name {name} could not be registered: {error}")
        };
        Failure::new(text)
    }

    /// Without `require_dns`, an outage is only worth a warning. So is any fault of a domain, which no failover would fix.
    fn judge(&mut self, signer: Signer<'_>, result: Result<(), Fault>) -> Result<(), Failure> {
        let Err((name, error)) = result.map_err(|fault| *fault) else { return Ok(()) };
        let failure = self.explain(&name, &error);
        if signer.is_none() && (self.require_dns || !is_outage(&error)) {
            return Err(failure);
        }
        self.warn(format!("{failure}; retrying at every thorough health check"));
        Ok(())
    }

    fn is_due(&self, registered_s: u64) -> bool {
        let now = now_s();
        // A clock that was set back makes it due too.
        self.again_s != 0 && (now < registered_s || now - registered_s >= self.again_s)
    }

    fn compare(&mut self, signer: Signer<'_>) -> Result<(), Fault> {
        let wrong = self.all().find_map(|it| Some((it.name.clone(), self.deviation(it).transpose()?)));
        match wrong {
            None => self.warning.set(None),
            Some((name, Err(error))) => return Err((name, error).into()),
            Some((name, Ok(found))) => {
                self.register(signer)?;
                self.context.event(
                    EventLevel::Warning,
                    &format!("{name} resolved to {found}; it has been registered again"),
                );
            }
        }
        Ok(())
    }

    /// Secure updates are slow and delay the shares, so correct records are left to the first health check.
    pub(super) fn start(&mut self, signer: Signer<'_>) -> Result<(), Failure> {
        let result = if signer.is_some() { self.compare(signer) } else { self.register(signer) };
        self.judge(signer, result)
    }

    /// Registers the names if that is due, or if the server has other records.
    pub(super) fn refresh(&mut self, signer: Signer<'_>) -> Result<(), Failure> {
        let result = match self.saved().and_then(|saved| saved.registered_s) {
            Some(registered_s) if !self.is_due(registered_s) => self
                .compare(signer)
                .map(|()| self.each_reverse(|this, addr| this.restore_reverse(signer, addr))),
            _ => self.register(signer),
        };
        self.judge(signer, result)
    }

    pub(super) fn register_now(&mut self, signer: Signer<'_>) -> Result<(), Failure> {
        self.register(signer).map_err(|fault| self.explain(&fault.0, &fault.1))
    }

    pub(super) fn unregister(&self, signer: Signer<'_>) -> Result<(), Failure> {
        self.sign_in(signer).map_err(|error| not_removed(self.name(), &error))?;
        if self.reverse {
            for addr in &self.registration.addresses {
                if let Ok(zone) = self.reverse_zone_of(*addr) {
                    // A stale PTR record harms nobody.
                    let _ = self.send(signer, Registration::remove_reverse(&zone, *addr));
                }
            }
        }
        self.all().try_for_each(|registration| self.remove(signer, registration))
    }

    /// Removes aliases that are no longer configured. `member` has just registered or unregistered the others.
    pub(super) fn remove_aliases(&self, member: &Member, names: &[String]) -> Result<(), Failure> {
        names.iter().try_for_each(|name| {
            self.remove(
                Some(member),
                &self.registration.alias(parse_name("alias", name).map_err(Failure::new)?),
            )
        })
    }

    /// True if the server still has this cluster's records of the name, an alias or a `dropped` alias, or cannot be queried.
    pub(super) fn may_have_records(&self, dropped: &[String]) -> bool {
        let dropped = dropped.iter().filter_map(|name| parse_name("alias", name).ok());
        self.all().cloned().chain(dropped.map(|name| self.registration.alias(name))).any(|it| {
            match self.client.values(&it.owner_name(), RecordType::TXT) {
                Ok(owners) => owners.contains(&it.owner),
                Err(error) => is_outage(&error),
            }
        })
    }

    fn remove(&self, signer: Signer<'_>, registration: &Registration) -> Result<(), Failure> {
        match self.send(signer, registration.remove()) {
            // Not ours any more: nothing to remove.
            Ok(()) | Err(DnsError::Code { code: ResponseCode::NXRRSet, .. }) => Ok(()),
            Err(error) => Err(not_removed(&registration.name, &error)),
        }
    }

    pub(super) fn check_online(&self) -> Result<(), Failure> {
        self.saved().map(drop).ok_or_else(|| Failure::new(format!("the name {} is not online", self.name())))
    }

    pub(super) fn lookup(&self) -> Result<serde_json::Value, Failure> {
        let found = self.client.addresses(self.name()).map_err(Failure::new)?;
        Ok(serde_json::json!({
            "name": self.name().to_string(),
            "server": self.client.server().to_string(),
            "addresses": found,
            "as_wanted": found == self.registration.addresses,
        }))
    }
}

fn not_removed(name: &Name, error: &DnsError) -> Failure {
    Failure::new(format!("the records of {name} could not be removed: {error}"))
}
