//! Changes to the domain that need an administrator's credentials, through `net ads`.

use super::winbind::Winbind;
use super::{TOOL_LIMIT, label};
use crate::api::{Context, Failure};
use crate::types::run::Program;
use serde::Deserialize;
use std::collections::BTreeSet;

/// The arguments of `join-domain` and `leave-domain`. It has no `Debug`, because of the password.
#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct Request {
    user: String,
    password: String,
    /// Where to create the account.
    pub(super) ou: Option<String>,
    /// Take over an existing account of this name.
    #[serde(default)]
    pub(super) replace: bool,
}

impl Request {
    pub(crate) fn read(arguments: &serde_json::Value) -> Result<Request, Failure> {
        // serde's message could quote the password. `net` would read one after a percent sign in the user.
        let is_valid = |it: &Request| {
            [&it.user, &it.password].iter().all(|text| !text.is_empty() && !text.contains('\0'))
                && !it.user.contains('%')
        };
        Request::deserialize(arguments).ok().filter(is_valid).ok_or_else(|| {
            Failure::Config(
                "expected a \"user\" without %, a \"password\", and optionally \"ou\" and \"replace\""
                    .to_owned(),
            )
        })
    }
}

/// The service principals of these DNS names, in lower case. The domain maps `cifs` to `host`.
pub(super) fn principals<'a>(names: impl IntoIterator<Item = &'a String>) -> BTreeSet<String> {
    names.into_iter().flat_map(|name| [name, label(name)].map(|host| format!("host/{host}"))).collect()
}

pub(super) struct Admin<'a> {
    pub(super) context: &'a Context,
    pub(super) winbind: &'a Winbind,
    pub(super) request: &'a Request,
}

impl Admin<'_> {
    /// The password is in the environment, which only root can read, and the ticket stays in memory.
    fn program(&self, name: &'static str, package: &'static str) -> Program<'static> {
        let Request { user, password, .. } = self.request;
        (self.winbind.program(name, package, TOOL_LIMIT))
            .args([&self.winbind.daemon.samba_option(), &format!("--user={user}"), "--use-kerberos=required"])
            .env("PASSWD", password)
            .env("KRB5CCNAME", "MEMORY:csvfs")
    }

    /// Deletes a DNS name's object on the domain controller `server`, if it has no records left.
    pub(super) fn remove_tombstone(&self, server: &str, object: &str) -> Result<(), Failure> {
        let found = self.run("searching the DNS zone", &["dn", object, "dNSTombstoned"]);
        if !found.is_ok_and(|found| found.contains("dNSTombstoned: TRUE")) {
            return Ok(());
        }
        let delete = self.program("ldbdel", "ldb-tools").args([&format!("--url=ldap://{server}"), object]);
        delete.succeed(self.context, &format!("cannot delete {object}")).map(drop)
    }

    pub(super) fn run(&self, what: &str, arguments: &[&str]) -> Result<String, Failure> {
        let user = &self.request.user;
        self.context.progress(what);
        let net = self.program("net", "samba-common-bin").args(["ads"]);
        let output = net.args(arguments.iter().copied()).run(self.context)?;
        if output.success() {
            return Ok(output.stdout);
        }
        let said =
            [&output.stdout, &output.stderr].map(|text| text.lines().last().unwrap_or_default()).join(" ");
        let is_logon = ["Preauthentication failed", "not found in Kerberos database", "logon is invalid"];
        let cause = is_logon
            .iter()
            .any(|words| said.contains(words))
            .then(|| format!("wrong password or unknown user {user}: "));
        Err(Failure::new(format!("{what} failed: {}{}", cause.unwrap_or_default(), said.trim())))
    }

    /// The values of one attribute in all objects that match an LDAP filter, in lower case.
    pub(super) fn search(&self, filter: &str, attribute: &str) -> Result<BTreeSet<String>, Failure> {
        let found = self.run("searching the domain", &["search", filter, attribute])?;
        Ok(found
            .lines()
            .filter_map(|line| line.strip_prefix(attribute)?.strip_prefix(": "))
            .map(str::to_lowercase)
            .collect())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn a_refusal_does_not_repeat_the_password() {
        for arguments in [
            json!({ "user": "a", "password": 4711 }),
            json!({ "user": "a%4711", "password": "b" }),
            json!({}),
        ] {
            assert!(!Request::read(&arguments).err().unwrap().to_string().contains("4711"));
        }
    }
}
