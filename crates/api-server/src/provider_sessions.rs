//! The OpenID Connect sessions that have begun on this node, which it confirms with the provider for as long as they last.
//!
//! Only this node uses a session's refresh token, since providers replace it at each use. The list is in a file, so that a restart
//! leaves no session unchecked.

use crate::{Result, programs, unix_ms};
use csv_api_client::model::{Oidc, Problem};
use csv_api_client::web::{Job, Refreshed};
use csv_sys::replace;
use csv_types::config::LocalConfig;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::io;
use std::time::Duration;

pub(crate) const CONFIRM_EVERY: Duration = Duration::from_secs(60);
/// In the directory of the node's secrets.
const FILE: &str = "provider-sessions.json";
const SESSIONS_MAX: usize = 1000;
const REFRESH_LIMIT_S: u32 = 40;

/// Has no `Debug`, which would show the token.
#[derive(Clone, PartialEq, Serialize, Deserialize)]
pub(crate) struct Grant {
    pub(crate) issuer: String,
    /// `None` once the session has to end. It stays listed until all nodes know that.
    pub(crate) refresh_token: Option<String>,
    /// The provider's groups that gave the session a role.
    pub(crate) groups: Vec<String>,
    pub(crate) expires_unix_ms: u64,
}

impl Grant {
    /// The token for the next check, or `None` if the session ends. An outage of the provider ends no session.
    pub(crate) fn confirm(
        &self,
        provider: Option<&Oidc>,
        refresh: impl FnOnce(&Job) -> Result<Refreshed>,
    ) -> Option<String> {
        let provider = provider.filter(|provider| provider.issuer == self.issuer)?.clone();
        let used = self.refresh_token.clone()?;
        match refresh(&Job::Refresh { provider, refresh_token: used.clone() }) {
            Ok(Refreshed::Valid { refresh_token, groups }) => groups
                .is_none_or(|now| self.groups.iter().all(|group| now.contains(group)))
                .then(|| refresh_token.unwrap_or(used)),
            Ok(Refreshed::Refused) => None,
            Err(problem) => {
                tracing::warn!(why = problem.detail, "the OpenID Connect provider cannot confirm a session");
                Some(used)
            }
        }
    }
}

/// Has csv-web query the provider.
pub(crate) fn refresh(job: &Job) -> Result<Refreshed> {
    let reply =
        programs::run(&mut std::process::Command::new(programs::beside("csv-web")), job, REFRESH_LIMIT_S)?;
    serde_json::from_str(&reply).map_err(|_| Problem::internal("the reply of csv-web is malformed"))
}

/// By the ID of the session.
type Grants = BTreeMap<String, Grant>;

/// Serializes the accesses to the file.
#[derive(Debug, Default)]
pub(crate) struct ProviderSessions(Mutex<()>);

impl ProviderSessions {
    /// False if the session cannot be checked again.
    pub(crate) fn add(&self, config: &LocalConfig, id: &str, grant: Grant) -> bool {
        let add = |all: &mut Grants| all.len() < SESSIONS_MAX && all.insert(id.to_owned(), grant).is_none();
        self.edit(config, add).unwrap_or_default()
    }

    /// Runs `change` on the sessions that have not expired. `None` if the file cannot be read or written.
    pub(crate) fn edit<T>(&self, config: &LocalConfig, change: impl FnOnce(&mut Grants) -> T) -> Option<T> {
        let (_alone, path) = (self.0.lock(), config.secrets_dir.join(FILE));
        let edit = || {
            let before: Grants = match std::fs::read(&path) {
                Err(error) if error.kind() == io::ErrorKind::NotFound => Grants::new(),
                read => serde_json::from_slice(&read?).map_err(|_| io::ErrorKind::InvalidData)?,
            };
            let mut all = before.clone();
            all.retain(|_, grant| grant.expires_unix_ms > unix_ms());
            let result = change(&mut all);
            if all != before {
                replace::durably(&path, serde_json::to_vec(&all)?, replace::PRIVATE)?;
            }
            io::Result::Ok(result)
        };
        edit().inspect_err(|error| tracing::warn!(%error, "cannot update {}", path.display())).ok()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn grant() -> Grant {
        let (refresh_token, groups) = (Some("first".into()), vec!["ops".into()]);
        Grant { issuer: "idp".into(), refresh_token, groups, expires_unix_ms: u64::MAX }
    }

    #[test]
    fn a_session_ends_with_its_account_group_or_provider_but_not_with_an_outage() {
        let provider = |issuer: &str| Oidc { issuer: issuer.into(), ..Oidc::default() };
        let after = |reply| grant().confirm(Some(&provider("idp")), |_| reply);
        let valid = |next: Option<&str>, group: Option<&str>| {
            Ok(Refreshed::Valid {
                refresh_token: next.map(Into::into),
                groups: group.map(|one| vec![one.into()]),
            })
        };
        assert_eq!(after(valid(Some("second"), Some("ops"))).unwrap(), "second");
        assert_eq!(after(valid(None, None)).unwrap(), "first");
        assert_eq!(after(Err(Problem::internal("unreachable"))).unwrap(), "first");
        assert_eq!([after(valid(None, Some("guests"))), after(Ok(Refreshed::Refused))], [None, None]);
        for other in [Some(&provider("another")), None] {
            assert_eq!(grant().confirm(other, |_| unreachable!("the token goes only to its issuer")), None);
        }
    }

    #[test]
    fn the_list_survives_a_restart_and_is_bounded() {
        let dir = tempfile::tempdir().unwrap();
        let config = LocalConfig { secrets_dir: dir.path().into(), ..LocalConfig::default() };
        let fill = |all: &mut Grants| all.extend((1..SESSIONS_MAX).map(|id| (id.to_string(), grant())));
        ProviderSessions::default().edit(&config, fill).unwrap();
        let add = |id, expires_unix_ms| {
            ProviderSessions::default().add(&config, id, Grant { expires_unix_ms, ..grant() })
        };
        assert!(add("expired", 1) && add("last", u64::MAX) && !add("beyond", u64::MAX));
    }
}
