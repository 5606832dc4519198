//! `NetworkName`: the name under which clients reach a group. It is registered in the DNS (`dns`), and optionally has a computer
//! account in Active Directory (`super::member`) and a NetBIOS name (`netbios`).

mod client;
mod config;
mod dns;
mod netbios;
mod records;
mod secure;
#[cfg(test)]
mod tests;

use super::daemon::Daemon;
use super::member::{Member, NO_WORKGROUP, Request, Winbind};
use super::warning::Warning;
use crate::api::{Context, EventLevel, Failure, Resource, ResourceType, Spec, TypeInfo};
use dns::Registered;
use netbios::NetBios;
use rustix::process::Signal;
use serde_json::{Value, json};
use std::collections::BTreeMap;
use std::time::Duration;

const STOP_LIMIT: Duration = Duration::from_secs(3);
const VERBS: [(&str, &str); 7] = [
    ("register", "re-register the name now"),
    ("lookup", "query the DNS server for the name"),
    ("status", "show the domain membership, and the warnings of the last health check"),
    ("check", "check every registration and the computer account now, and show the status"),
    ("join-domain", "create the computer account, or update its aliases; see `csvctl domain join`"),
    ("leave-domain", "delete the computer account and the DNS records; see `csvctl domain leave`"),
    ("change-password", "change the machine password now"),
];

/// The type.
#[derive(Debug, Clone, Copy, Default)]
pub struct NetworkName;

impl ResourceType for NetworkName {
    fn info(&self) -> TypeInfo {
        TypeInfo {
            name: "NetworkName".into(),
            help: "A DNS name for the group's IP addresses".into(),
            properties: config::properties(),
            verbs: VERBS.map(|(verb, help)| (verb.to_owned(), help.to_owned())).into(),
            looks_alive: Duration::from_secs(5),
            is_alive: Duration::from_secs(60),
            shared: false,
        }
    }

    fn check(&self, properties: &BTreeMap<String, String>) -> Result<(), String> {
        config::check(properties)
    }

    fn open(&self, spec: Spec, context: Context) -> Result<Box<dyn Resource>, Failure> {
        self.check(&spec.properties).map_err(Failure::Config)?;
        Ok(Box::new(Name::new(spec, context)?))
    }
}

struct Name {
    context: Context,
    /// For the next start. After an adoption, the other fields follow what the name was started with.
    spec: Spec,
    dns: Registered,
    member: Option<Member>,
    netbios: Option<NetBios>,
    /// Both are stopped whatever the properties say, because those may have been edited since the start.
    nmbd: Daemon,
    winbindd: Daemon,
    trust_warning: Warning,
    netbios_warning: Warning,
}

fn no_domain() -> Failure {
    Failure::Config(
        "the name has no domain; set the properties domain and account_dir, and restart it".to_owned(),
    )
}

/// Turns a failure into a warning.
fn warn(warning: &mut Warning, outcome: Result<(), Failure>) {
    warning.set(outcome.err().map(|failure| failure.to_string()));
}

impl Name {
    fn new(spec: Spec, context: Context) -> Result<Name, Failure> {
        let member = config::member(&spec.properties).map_err(Failure::Config)?;
        Ok(Name {
            dns: Registered::new(&spec, &context)?,
            member: member.map(|settings| Member::new(&context, &spec.name, settings)),
            netbios: config::netbios(&spec).map_err(Failure::Config)?,
            nmbd: netbios::daemon(&context, &spec.name),
            winbindd: Winbind::of(&context, &spec.name).daemon,
            trust_warning: Warning::new(&context),
            netbios_warning: Warning::new(&context),
            spec,
            context,
        })
    }

    /// A name with a domain has no right to update the DNS before it has joined.
    fn check_may_register(&self) -> Result<(), Failure> {
        self.member.as_ref().map_or(Ok(()), Member::require_joined)
    }

    /// A running file server would keep using the previous account.
    fn check_no_share(&self) -> Result<(), Failure> {
        if super::share::is_serving(self.context.node(), &self.spec.group) {
            return Err(Failure::new(format!(
                "the group {} has a share online; take its shares offline first",
                self.spec.group
            )));
        }
        Ok(())
    }

    fn join(&mut self, request: &Request) -> Result<(), Failure> {
        if self.member.as_ref().is_some_and(|member| member.would_enrol(request)) {
            self.check_no_share()?;
        }
        let member = self.member.as_mut().ok_or_else(no_domain)?;
        let exists = member.exists(request)?;
        member.check_names(request, exists)?;
        self.dns.check_free()?;
        let (is_new, dropped) = (!exists && member.workgroup().is_none(), member.dropped_aliases());
        // This matters only if the registration fails, because not every DNS server needs it.
        let cleared = member.remove_tombstones(request, &self.dns.zone());
        let joined =
            member.join(request).and_then(|()| match (self.dns.register_now(Some(member)), cleared) {
                (Err(failure), Err(why)) => {
                    Err(Failure::new(format!("{failure}. A former account may still own the name: {why}")))
                }
                (registered, _) => registered,
            });
        match joined {
            Ok(()) => self.dns.remove_aliases(member, &dropped).and_then(|()| member.record_aliases()),
            Err(failure) if is_new && member.workgroup().is_some() => {
                Err(Failure::new(match self.leave(request) {
                    Ok(()) => format!("{failure}. The new computer account was removed"),
                    Err(why) => format!(
                        "{failure}. The new computer account remains ({why}); repeat the join, or leave"
                    ),
                }))
            }
            Err(failure) => Err(failure),
        }
    }

    fn leave(&mut self, request: &Request) -> Result<(), Failure> {
        self.check_no_share()?;
        let member = self.member.as_mut().ok_or_else(no_domain)?;
        member.require_joined()?;
        // Wrong credentials must not cost the DNS records, and the records can be removed only while the account exists.
        let (exists, dropped) = (member.exists(request)?, member.dropped_aliases());
        let removed =
            self.dns.unregister(Some(member)).and_then(|()| self.dns.remove_aliases(member, &dropped));
        if let Err(failure) = &removed
            && exists
            && self.dns.may_have_records(&dropped)
        {
            return Err(Failure::new(format!(
                "{failure}. The computer account was kept, because it owns the records; repeat `csvctl domain leave {}` \
                 when the DNS server accepts updates, or after deleting the records there",
                self.spec.name
            )));
        }
        member.leave(request)?;
        // Without the right to delete an account, `net ads leave` disables it.
        let remains =
            || Failure::new("the computer account was only disabled; have a domain administrator delete it");
        let deleted = member.exists(request).and_then(|exists| if exists { Err(remains()) } else { Ok(()) });
        warn(&mut self.dns.warning, removed.and(deleted));
        self.dns.reverse_warning.set(None);
        Ok(())
    }

    fn status(&self) -> Value {
        let workgroup = self.member.as_ref().and_then(Member::workgroup);
        let warnings =
            [&self.trust_warning, &self.dns.warning, &self.dns.reverse_warning, &self.netbios_warning];
        json!({
            "name": self.dns.name().to_string(),
            "domain": self.member.as_ref().map(Member::domain),
            "joined": workgroup.is_some(),
            "workgroup": workgroup,
            "warnings": warnings.into_iter().filter_map(Warning::text).collect::<Vec<_>>(),
        })
    }
}

impl Resource for Name {
    fn adopt(&mut self) -> Result<(), Failure> {
        self.dns.check_online()?;
        if let Some(started) = self.dns.started_spec() {
            *self = Name { spec: self.spec.clone(), ..Name::new(started, self.context.clone())? };
        }
        self.member.as_mut().map_or(Ok(()), Member::load)?;
        self.looks_alive()
    }

    fn online(&mut self) -> Result<(), Failure> {
        *self = Name::new(self.spec.clone(), self.context.clone())?;
        self.dns.keep(None)?;
        self.member.as_mut().map_or(Ok(()), Member::start)?;
        if let Some(netbios) = &self.netbios {
            netbios.start(
                &self.nmbd,
                self.member.as_ref().and_then(Member::workgroup).unwrap_or(NO_WORKGROUP),
            )?;
        }
        let allowed = self.check_may_register();
        warn(&mut self.trust_warning, allowed.clone());
        allowed.map_or(Ok(()), |()| self.dns.start(self.member.as_ref()))
    }

    fn offline(&mut self) -> Result<(), Failure> {
        if self.dns.remove_on_offline
            && self.check_may_register().is_ok()
            && let Err(failure) = self.dns.unregister(self.member.as_ref())
        {
            // The name has no part in whether the group may move.
            self.context.event(EventLevel::Warning, &failure.to_string());
        }
        self.nmbd.shut_down(Signal::TERM, STOP_LIMIT)?;
        self.winbindd.shut_down(Signal::TERM, STOP_LIMIT).map(|()| self.context.forget())
    }

    fn terminate(&mut self) -> Result<(), Failure> {
        self.nmbd.stop().and(self.winbindd.stop()).map(|()| self.context.forget())
    }

    fn looks_alive(&mut self) -> Result<(), Failure> {
        self.dns.check_online()?;
        self.member.as_ref().map_or(Ok(()), Member::looks_alive)?;
        self.netbios.as_ref().map_or(Ok(()), |_| self.nmbd.check())
    }

    fn is_alive(&mut self) -> Result<(), Failure> {
        self.looks_alive()?;
        if let Some(member) = &self.member {
            warn(&mut self.trust_warning, member.check_trust());
        }
        if let Some(netbios) = &self.netbios {
            warn(&mut self.netbios_warning, netbios.check(&self.nmbd, &self.context));
        }
        self.check_may_register().map_or(Ok(()), |()| self.dns.refresh(self.member.as_ref()))
    }

    fn control(&mut self, verb: &str, arguments: &Value) -> Result<Value, Failure> {
        let online = self.dns.check_online();
        match verb {
            "lookup" => return self.dns.lookup(),
            "register" => {
                online.and(self.check_may_register())?;
                self.dns.register_now(self.member.as_ref())?;
                return self.dns.lookup();
            }
            "status" => online?,
            "check" => self.is_alive()?,
            "change-password" => online.and(self.member.as_ref().ok_or_else(no_domain))?.change_password()?,
            "join-domain" | "leave-domain" => {
                let request = online.and(Request::read(arguments))?;
                if verb == "join-domain" { self.join(&request) } else { self.leave(&request) }?;
                self.trust_warning.set(None);
            }
            _ => {
                let known = VERBS.map(|(verb, _)| verb).join(", ");
                return Err(Failure::Unsupported(format!(
                    "NetworkName does not support \"{verb}\"; supported verbs: {known}"
                )));
            }
        }
        Ok(self.status())
    }
}
