//! Who asks. csvd checks every credential itself, so whoever breaks into csv-web gets only what its users send from then on; and, with
//! a provider of OpenID Connect, the roles of its groups.
//!
//! A session is its own record, signed with a key that all nodes have: it counts on each of them, and can begin while there is no
//! majority. Its role follows from its groups at each request. Of a program's token the database has the hash.

use crate::provider_sessions::{self, Grant, ProviderSessions};
use crate::web::Settings;
use crate::{Backend, Result, programs, unix_ms};
use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD as BASE64;
use csv_api_client::model::ProblemKind;
use csv_api_client::model::{Credential, NewToken, Problem, Role, Session, SignIn, Token};
use csv_api_client::web::PasswordCheck;
use csv_cluster::db::ClusterDb;
use csv_cluster::db::record::Table;
use parking_lot::Mutex;
use ring::{digest, hmac};
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, VecDeque};
use std::time::{Duration, Instant};

/// By their names.
pub(crate) const TOKENS: Table<Kept> = Table::new("secret.token.");
/// By the name of a node: the sessions that were signed out there.
pub(crate) const ENDED: Table<Ended> = Table::new("secret.ended.");
/// By this a token is told from a session, also by those who look for secrets that have leaked.
const TOKEN_PREFIX: &str = "csvfs_";
const TOKENS_MAX: usize = 256;
const TOKEN_NAME_BYTES_MAX: usize = 40;
/// A node remembers so many sign-outs.
const ENDED_MAX: usize = 1000;
/// `LOGIN_NAME_MAX` of Linux. A longer name is no account's, and would only fill the log.
const USER_BYTES_MAX: usize = 256;
const PAM_LIMIT_S: u32 = 30;
/// How long a node relies on what it has found out about the account of a session.
pub(crate) const ACCOUNT_CHECK_EVERY: Duration = Duration::from_secs(15);
const ACCOUNT_LIMIT_S: u32 = 5;
const DAY_MS: u64 = 86_400_000;

#[derive(Debug, Clone, Serialize, Deserialize)]
struct Signed {
    id: String,
    user: String,
    /// Only those that gave a role.
    groups: Vec<String>,
    expires_unix_ms: u64,
    /// The node that has checked the password, and the client's address. Absent for a provider's user.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    checked: Option<(String, String)>,
}

#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct Kept {
    token: Token,
    sha256: String,
}

/// Sessions that were signed out, and when they would have ended.
type Ended = BTreeMap<String, u64>;

/// A user's groups that have a role, or `None` if this node has no such account.
type Account = Option<Vec<String>>;

#[derive(Debug, Default)]
pub(crate) struct Access {
    /// This node knows these even while the cluster cannot be told.
    ended: Mutex<Ended>,
    /// What is known of each user's account, and when it was read.
    accounts: Mutex<BTreeMap<String, (Instant, Account)>>,
    /// The sessions that have begun here with a password, oldest first.
    begun: Mutex<VecDeque<Signed>>,
    of_provider: ProviderSessions,
}

impl Access {
    pub(crate) fn session(&self, node: &dyn Backend, bearer: &str) -> Result<Session> {
        let db = node.db()?;
        let session = if bearer.starts_with(TOKEN_PREFIX) {
            let sha256 = hash(bearer);
            let kept = kept_tokens(&db).find(|kept| kept.sha256 == sha256);
            let Kept { token, .. } =
                kept.ok_or_else(|| Problem::not_signed_in("the token is not known, or was revoked"))?;
            Session {
                user: format!("token:{}", token.name),
                role: token.role,
                expires_unix_ms: Some(token.expires_unix_ms),
            }
        } else {
            let settings = Settings::of(node);
            let signed = verified(&key(&db, &settings), bearer).ok_or_else(|| {
                Problem::not_signed_in(if bearer.is_empty() {
                    "no user is signed in"
                } else {
                    "the token or session is not valid"
                })
            })?;
            let has_ended = self.ended.lock().contains_key(&signed.id) || has_ended(&db, &signed.id);
            let role =
                (!has_ended).then(|| role_of(&settings, &self.present_groups(node, &signed))).flatten();
            let role = role.ok_or_else(|| Problem::not_signed_in("the session has ended"))?;
            Session { user: signed.user, role, expires_unix_ms: Some(signed.expires_unix_ms) }
        };
        if session.expires_unix_ms <= Some(unix_ms()) {
            return Err(Problem::not_signed_in("the session or token has ended"));
        }
        Ok(session)
    }

    /// Those of the session's groups that its user is still in. An account that is locked, has expired or was deleted is in none.
    fn present_groups(&self, node: &dyn Backend, signed: &Signed) -> Vec<String> {
        let Some((checker, from)) = &signed.checked else { return signed.groups.clone() };
        let mut groups = signed.groups.clone();
        match self.account(node, &signed.user, from) {
            Some(now) => groups.retain(|group| now.contains(group)),
            None if *checker == node.config().node => groups.clear(),
            // A local account may exist on one node only, which then ends its sessions.
            None => {}
        }
        groups
    }

    fn account(&self, node: &dyn Backend, user: &str, from: &str) -> Account {
        self.accounts.lock().retain(|_, (at, _)| at.elapsed() < ACCOUNT_CHECK_EVERY);
        if let Some((_, groups)) = self.accounts.lock().get(user) {
            return groups.clone();
        }
        let groups = Settings::of(node).roles.into_keys().collect();
        let check = PasswordCheck { user: user.to_owned(), password: None, from: from.to_owned(), groups };
        let said = programs::run(
            &mut std::process::Command::new(programs::beside("csv-pam")),
            &check,
            ACCOUNT_LIMIT_S,
        );
        // An outage of the directory service must not lock administrators out.
        let groups =
            said.ok().and_then(|said| serde_json::from_str(&said).ok()).unwrap_or(Some(check.groups));
        self.accounts.lock().insert(check.user, (Instant::now(), groups.clone()));
        groups
    }

    /// Ends, on all nodes, the sessions that have begun here and whose accounts have no role any more.
    pub(crate) fn end_orphaned(&self, node: &dyn Backend) {
        self.begun.lock().retain(|signed| signed.expires_unix_ms > unix_ms());
        let begun = self.begun.lock().clone();
        for signed in begun.iter().filter(|signed| self.present_groups(node, signed).is_empty()) {
            if self.end(node, &signed.id, signed.expires_unix_ms).is_ok() {
                self.begun.lock().retain(|other| other.id != signed.id);
            }
        }
    }

    /// Ends, on all nodes, the sessions that have begun here and that the provider no longer confirms.
    pub(crate) fn confirm_with_provider(&self, node: &dyn Backend) {
        // Without a database, the provider would seem to be removed.
        let Ok(db) = node.db() else { return };
        let (provider, config) = (Settings::stored(&db).oidc, node.config());
        let open = self.of_provider.edit(config, |all| {
            all.retain(|id, _| !has_ended(&db, id));
            all.clone()
        });
        drop(db);
        for (id, grant) in open.unwrap_or_default() {
            let refresh_token = grant.confirm(provider.as_ref(), provider_sessions::refresh);
            if refresh_token.is_none() {
                let _repeated_while_listed = self.end(node, &id, grant.expires_unix_ms);
            }
            self.of_provider.edit(config, |all| all.insert(id, Grant { refresh_token, ..grant }));
        }
    }

    /// Ends a session on all nodes. A token stays as it is.
    pub(crate) fn sign_out(&self, node: &dyn Backend, bearer: &str) -> Result<bool> {
        let Some(signed) = verified(&key(&*node.db()?, &Settings::of(node)), bearer) else {
            return Ok(false);
        };
        self.end(node, &signed.id, signed.expires_unix_ms)
    }

    fn end(&self, node: &dyn Backend, id: &str, expires_unix_ms: u64) -> Result<bool> {
        let own = ENDED.key(&node.config().node);
        let mut ended = self.ended.lock();
        ended.extend(node.load(&own).unwrap_or_default());
        ended.retain(|_, expires_unix_ms| *expires_unix_ms > unix_ms());
        if ended.len() >= ENDED_MAX {
            return Err(Problem::new(
                ProblemKind::Busy,
                "too many sessions were signed out on this node recently",
                "The session will expire automatically.",
            ));
        }
        ended.insert(id.to_owned(), expires_unix_ms);
        drop(ended);
        node.fresh_db()?;
        let all = self.ended.lock().clone();
        node.store(&own, &all)
    }
}

/// Has csv-pam check a password, and returns the user's groups that have a role.
fn check_password(check: &PasswordCheck) -> Result<Vec<String>> {
    let next = "Try again with an account on this node that belongs to a group with a role; `csvctl web show` lists the groups.";
    let wrong = || Problem::new(ProblemKind::NotSignedIn, "the user name or password is wrong", next);
    if check.user.len() > USER_BYTES_MAX {
        return Err(wrong());
    }
    let said =
        programs::run(&mut std::process::Command::new(programs::beside("csv-pam")), check, PAM_LIMIT_S)
            .map_err(|problem| {
                tracing::info!(user = ?check.user, why = problem.detail, "PAM rejected a sign-in");
                wrong()
            })?;
    serde_json::from_str(&said).map_err(Problem::internal)
}

/// `from` is where the asker is.
pub(crate) fn sign_in(access: &Access, node: &dyn Backend, proof: &SignIn, from: &str) -> Result<Credential> {
    let settings = Settings::of(node);
    let (user, mut groups): (_, Vec<String>) = match proof {
        SignIn::Password { user, password } => {
            let groups = check_password(&PasswordCheck {
                user: user.clone(),
                password: Some(password.clone()),
                from: from.to_owned(),
                groups: settings.roles.keys().cloned().collect(),
            })?;
            (user.clone(), groups)
        }
        SignIn::Provider { user, groups, .. } if settings.oidc.is_some() => (
            format!("oidc:{}", user.escape_debug()),
            groups.iter().map(|group| format!("oidc:{group}")).collect(),
        ),
        SignIn::Provider { .. } => {
            return Err(Problem::not_signed_in("the cluster has no OpenID Connect provider"));
        }
    };
    groups.retain(|group| settings.roles.contains_key(group));
    if groups.is_empty() {
        return Err(Problem::new(
            ProblemKind::Forbidden,
            format!("{user} has no role in this cluster"),
            "Ask to be added to a group that has a role; `csvctl web show` lists the groups.",
        ));
    }
    let expires_unix_ms = unix_ms() + u64::from(settings.session_s) * 1000;
    let checked =
        matches!(proof, SignIn::Password { .. }).then(|| (node.config().node.clone(), from.to_owned()));
    let mut signed =
        Signed { id: uuid::Uuid::new_v4().simple().to_string(), user, groups, expires_unix_ms, checked };
    if let (SignIn::Provider { refresh_token, expires_unix_ms: of_token, .. }, Some(provider)) =
        (proof, &settings.oidc)
    {
        let grant = Grant {
            issuer: provider.issuer.clone(),
            refresh_token: refresh_token.clone(),
            groups: signed
                .groups
                .iter()
                .filter_map(|group| Some(group.strip_prefix("oidc:")?.to_owned()))
                .collect(),
            expires_unix_ms,
        };
        if refresh_token.is_none() || !access.of_provider.add(node.config(), &signed.id, grant) {
            signed.expires_unix_ms = of_token.map_or(expires_unix_ms, |end| end.min(expires_unix_ms));
        }
    } else {
        access.accounts.lock().remove(&signed.user);
        let mut begun = access.begun.lock();
        begun.push_back(signed.clone());
        (begun.len() > ENDED_MAX).then(|| begun.pop_front());
    }
    let record = serde_json::to_vec(&signed).map_err(Problem::internal)?;
    let tag = hmac::sign(&key(&*node.db()?, &settings), &record);
    Ok(Credential { token: format!("{}.{}", BASE64.encode(record), BASE64.encode(tag)) })
}

/// The cluster's secrets are in it because they are replaced when a node has left.
fn key(db: &ClusterDb, settings: &Settings) -> hmac::Key {
    hmac::Key::new(
        hmac::HMAC_SHA256,
        format!("sessions {} {}", settings.session_key, db.secrets.smb_password).as_bytes(),
    )
}

fn verified(key: &hmac::Key, bearer: &str) -> Option<Signed> {
    let (record, tag) = bearer.split_once('.')?;
    let record = BASE64.decode(record).ok()?;
    hmac::verify(key, &record, &BASE64.decode(tag).ok()?).ok()?;
    serde_json::from_slice(&record).ok()
}

fn has_ended(db: &ClusterDb, session: &str) -> bool {
    ENDED.ids(db).any(|node| db.properties[ENDED.key(node).name()].contains(session))
}

fn role_of(settings: &Settings, groups: &[String]) -> Option<Role> {
    groups.iter().filter_map(|group| settings.roles.get(group)).copied().max()
}

fn kept_tokens(db: &ClusterDb) -> impl Iterator<Item = Kept> {
    TOKENS.all(db).into_iter().map(|(_, kept)| kept)
}

fn hash(token: &str) -> String {
    BASE64.encode(digest::digest(&digest::SHA256, token.as_bytes()))
}

/// 256 random bits, as text.
pub(crate) fn new_secret() -> Result<String> {
    let random =
        ring::rand::generate::<[u8; 32]>(&ring::rand::SystemRandom::new()).map_err(Problem::internal)?;
    Ok(BASE64.encode(random.expose()))
}

pub(crate) fn tokens(db: &ClusterDb) -> Vec<Token> {
    kept_tokens(db).map(|kept| kept.token).collect()
}

pub(crate) fn make_token(
    node: &dyn Backend,
    NewToken { name, role, valid_days }: NewToken,
) -> Result<Credential> {
    let is_plain = name.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"-_".contains(&byte));
    if !is_plain || !(1..=TOKEN_NAME_BYTES_MAX).contains(&name.len()) || valid_days == 0 {
        return Err(Problem::invalid(format!(
            "a token needs a name of 1 to {TOKEN_NAME_BYTES_MAX} letters, digits, - and _, and must be valid for at least one day"
        )));
    }
    let others = tokens(&*node.fresh_db()?);
    if others.len() >= TOKENS_MAX || others.iter().any(|other| other.name == name) {
        return Err(Problem::new(
            ProblemKind::Conflict,
            format!("token {name} already exists, or the limit of {TOKENS_MAX} tokens is reached"),
            "Revoke one first.",
        ));
    }
    let (secret, key) = (format!("{TOKEN_PREFIX}{}", new_secret()?), TOKENS.key(&name));
    let token = Token { name, role, expires_unix_ms: unix_ms() + u64::from(valid_days) * DAY_MS };
    node.store(&key, &Kept { token, sha256: hash(&secret) })?;
    Ok(Credential { token: secret })
}

pub(crate) fn revoke_token(node: &dyn Backend, name: &str) -> Result<bool> {
    node.fresh_db()?;
    node.order(TOKENS.key(name).remove())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_session_counts_only_as_it_was_signed() {
        let [own, other] = [b"a", b"b"].map(|secret| hmac::Key::new(hmac::HMAC_SHA256, secret));
        let record =
            |group: &str| format!(r#"{{"id":"1","user":"u","groups":["{group}"],"expires_unix_ms":1}}"#);
        let tag = BASE64.encode(hmac::sign(&own, record("readers").as_bytes()));
        let bearer = |group| format!("{}.{tag}", BASE64.encode(record(group)));
        assert!(verified(&own, &bearer("readers")).is_some());
        assert!(verified(&own, &bearer("root")).is_none());
        assert!(verified(&other, &bearer("readers")).is_none());
        assert!(verified(&own, &format!("{}.", BASE64.encode(record("root")))).is_none());
    }
}
