//! Sessions, tokens, and the settings of csv-web.

use super::groups;
use crate::call::Call;
use crate::web::{SETTINGS, Settings};
use crate::{Result, access, certificate, ports, unix_ms};
use csv_api_client::model::{
    Change, Credential, GroupSpec, NewToken, Problem, ResourceSpec, Session, SignIn, Token, Web, WebSpec,
};
use csv_cluster::db::{CONSOLE_ADDRESS, CONSOLE_GROUP, ClusterDb, Command};
use csv_tasks::config::edits;

const SESSION_S_MAX: u32 = 7 * 86_400;
/// The audit trail has so much of a name that anybody may have typed.
const USER_CHARS_MAX: usize = 64;

pub(crate) fn session(call: &Call) -> Result<Session> {
    Ok(call.session.clone())
}

pub(crate) fn sign_in(call: &Call, proof: SignIn) -> Result<Credential> {
    let (user, by) = match &proof {
        SignIn::Password { user, .. } => (user, "password"),
        SignIn::Provider { user, .. } => (user, "OpenID Connect"),
    };
    let who = format!("{:?} from {}", user.chars().take(USER_CHARS_MAX).collect::<String>(), call.from);
    access::sign_in(&call.api.access, call.node(), &proof, &call.from)
        .inspect(|_| call.node().event("signed-in", format!("{who} has signed in using {by}")))
        .inspect_err(|problem| {
            call.node()
                .event("sign-in-refused", format!("{who} was denied sign-in using {by}: {}", problem.title))
        })
}

pub(crate) fn sign_out(call: &Call) -> Result<Change> {
    call.api.access.sign_out(call.node(), &call.bearer).map(Change::from)
}

pub(crate) fn tokens(call: &Call) -> Result<Vec<Token>> {
    Ok(access::tokens(&*call.node().db()?))
}

pub(crate) fn make_token(call: &Call, new: NewToken) -> Result<Credential> {
    access::make_token(call.node(), new)
}

pub(crate) fn revoke_token(call: &Call) -> Result<Change> {
    access::revoke_token(call.node(), call.name()).map(Change::from)
}

pub(crate) fn web(call: &Call) -> Result<Web> {
    let db = call.node().db()?;
    let Settings { enabled, port, roles, session_s, certificate, oidc, names, .. } = Settings::stored(&db);
    Ok(Web {
        revision: csv_tasks::property_revision(&db, SETTINGS.name()),
        names,
        enabled,
        port,
        roles,
        session_s,
        certificate_sha256: certificate::fingerprint(&certificate).unwrap_or_default(),
        certificate_ends_unix_ms: certificate::ends_unix_ms(&certificate).unwrap_or(0),
        certificate_pem: certificate.chain_pem,
        oidc_issuer: oidc.map(|oidc| oidc.issuer),
    })
}

pub(crate) fn put_web(call: &Call, spec: WebSpec) -> Result<Change> {
    let (db, address) = (call.fresh_db()?, spec.address.clone());
    let opens_port = spec.port.is_some() || spec.enabled == Some(true);
    let mut settings = changed(Settings::stored(&db), spec)?;
    let port = opens_port.then_some(settings.port);
    ports::check(ports::WEB, &db, &db.settings, call.node().config().cluster_port, port)?;
    let kept = db.resources.get(CONSOLE_ADDRESS).and_then(|resource| resource.properties.get("address"));
    renew_certificate(&mut settings, &db, address.as_ref().or(kept))?;
    let mut commands = Vec::new();
    if let Some(address) = address {
        let properties = [("address".to_owned(), Some(address))].into();
        commands.extend(edits::group_difference(&db, CONSOLE_GROUP, GroupSpec::default(), None)?);
        commands.extend(edits::resource_difference(
            &db,
            CONSOLE_ADDRESS,
            ResourceSpec {
                kind: Some("IPAddress".to_owned()),
                group: Some(CONSOLE_GROUP.to_owned()),
                properties,
                ..Default::default()
            },
            None,
        )?);
    }
    let is_new = matches!(commands.last(), Some(Command::ResourceAdd { .. }));
    commands.extend(call.node().to_store(&SETTINGS, &settings));
    let changed = call.node().order_unless_changed(&db, &[SETTINGS.name()], commands)?;
    if is_new {
        Ok(Change { changed, ..groups::switch(call, CONSOLE_GROUP, true)? })
    } else {
        Ok(changed.into())
    }
}

fn changed(mut settings: Settings, spec: WebSpec) -> Result<Settings> {
    // Turning it off and on ends all sessions.
    if spec.enabled == Some(true) && !settings.enabled {
        settings.session_key = access::new_secret()?;
    }
    settings.enabled = spec.enabled.unwrap_or(settings.enabled);
    settings.port = spec.port.unwrap_or(settings.port);
    let mut roles = spec.roles.unwrap_or_else(|| settings.roles.clone());
    for (group, role) in spec.role_edits {
        roles.remove(&group);
        roles.extend(role.map(|role| (group, role)));
    }
    roles
        .keys()
        .filter(|group| !settings.roles.contains_key(*group))
        .try_for_each(|group| check_group(group))?;
    settings.roles = roles;
    settings.session_s = spec.session_s.unwrap_or(settings.session_s);
    if let Some(oidc) = spec.oidc.as_ref().filter(|oidc| !oidc.issuer.is_empty()) {
        crate::recipients::check_url("the issuer", &oidc.issuer, &["https"])?;
        if oidc.client_id.is_empty() {
            return Err(Problem::invalid("the OpenID Connect provider needs a client_id"));
        }
        oidc.ca_pem.as_deref().map(certificate::check_authority).transpose()?;
    }
    settings.oidc = spec.oidc.or(settings.oidc).filter(|oidc| !oidc.issuer.is_empty());
    spec.names.iter().flatten().try_for_each(|name| certificate::check_name(name))?;
    if spec.new_key && spec.certificate.is_some() {
        return Err(Problem::invalid("a new key cannot be generated for your own certificate"));
    }
    if spec.new_key || spec.names.is_some() && spec.names != settings.names {
        (settings.names, settings.made_for) =
            (Some(spec.names.or(settings.names).unwrap_or_default()), Vec::new());
    }
    if let Some(own) = spec.certificate {
        certificate::check(&own)?;
        (settings.certificate, settings.names, settings.made_for) = (own, None, Vec::new());
    }
    if settings.port == 0 || !(1..=SESSION_S_MAX).contains(&settings.session_s) {
        return Err(Problem::invalid(format!(
            "the port must be at least 1, and the session lifetime 1 to {SESSION_S_MAX} s"
        )));
    }

    Ok(settings)
}

/// Refuses a name that no user's group can have. A provider's groups may be named in any way.
fn check_group(group: &str) -> Result<()> {
    let of_provider = group.strip_prefix("oidc:");
    let name = of_provider.unwrap_or(group);
    let is_plain = !name.is_empty() && name == name.trim() && !name.contains(char::is_control);
    if is_plain && (of_provider.is_some() || !name.starts_with('@') && !name.contains([',', ':'])) {
        return Ok(());
    }
    Err(Problem::invalid(format!(
        "{group:?} is not the name of a group; give one group without @, such as admins, or oidc:NAME for one at the provider"
    )))
}

/// Makes the cluster's certificate anew if it lacks a name or is about to end.
fn renew_certificate(settings: &mut Settings, db: &ClusterDb, address: Option<&String>) -> Result<()> {
    let Some(mut names) = settings.names.clone().filter(|_| settings.enabled) else { return Ok(()) };
    names.extend(address.and_then(|address| address.split('/').next()).map(str::to_owned));
    names.extend(db.nodes.values().flat_map(|node| [node.name.clone(), node.addr.to_string()]));
    let is_ending =
        certificate::ends_unix_ms(&settings.certificate) < Some(unix_ms() + certificate::ENDING_MS);
    if is_ending || names.iter().any(|name| !settings.made_for.contains(name)) {
        (settings.certificate, settings.made_for) = (certificate::make(&db.name, &names)?, names);
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_role_needs_a_group_that_can_exist() {
        assert!(
            ["@team", "a,b", "oidc:", "", " a", "OIDC:a"].iter().all(|group| check_group(group).is_err())
        );
        assert!(
            ["night shift", "ops@ad.example", "oidc:cn=a,dc=b"]
                .iter()
                .all(|group| check_group(group).is_ok())
        );
    }
}
