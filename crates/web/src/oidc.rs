//! The authorization code flow of OpenID Connect Core 1.0 (3.1), with PKCE (RFC 7636). The ID token comes straight from the provider
//! over TLS, which stands for its signature (3.1.3.7, step 6).

use crate::outbound::agent;
use anyhow::{Context, Result, anyhow, ensure};
use base64::prelude::{BASE64_STANDARD, BASE64_URL_SAFE_NO_PAD as BASE64, Engine};
use csv_api_client::model::{Oidc, SignIn};
use csv_api_client::web::Refreshed;
use ring::digest::{SHA256, digest};
use serde::Deserialize;
use serde_json::Value;
use std::time::Duration;

/// OpenID Connect Discovery 1.0, section 3.
#[derive(Deserialize)]
struct Metadata {
    issuer: String,
    authorization_endpoint: String,
    token_endpoint: String,
    /// Optional, and it need not be complete.
    scopes_supported: Option<Vec<String>>,
}

/// `groups` is not a standard scope: some providers need it, and others reject it.
const SCOPE: &str = "openid profile";
const SCOPE_WITH_GROUPS: &str = "openid profile groups";
/// Ends the secret of an attempt that requests `groups` although the provider does not list it. PKCE allows these characters.
pub(crate) const RETRY_SUFFIX: &str = "~groups";

#[derive(Deserialize)]
struct Tokens {
    id_token: Option<String>,
    refresh_token: Option<String>,
}

impl Tokens {
    /// The parser's error could quote a token.
    fn parse(reply: &[u8]) -> Result<Tokens> {
        serde_json::from_slice(reply).ok().context("the reply of its token endpoint is malformed")
    }

    fn claims(&self) -> Result<Option<Value>> {
        let Some(id_token) = &self.id_token else { return Ok(None) };
        let claims = BASE64.decode(id_token.split('.').nth(1).context("its ID token has no claims")?)?;
        Ok(Some(serde_json::from_slice(&claims)?))
    }
}

pub(crate) fn new_secret() -> Result<String> {
    let random = ring::rand::generate::<[u8; 32]>(&ring::rand::SystemRandom::new())
        .map_err(|_| anyhow!("cannot get random numbers from the kernel"))?;
    Ok(BASE64.encode(random.expose()))
}

fn discover(provider: &Oidc) -> Result<(ureq::Agent, Metadata)> {
    let (agent, issuer) = (agent(provider.ca_pem.as_deref())?, provider.issuer.trim_end_matches('/'));
    let url = format!("{issuer}/.well-known/openid-configuration");
    let metadata: Metadata =
        serde_json::from_slice(&agent.get(&url).call().context(url)?.body_mut().read_to_vec()?)?;
    ensure!(metadata.issuer.trim_end_matches('/') == issuer, "it reports its issuer as {}", metadata.issuer);
    ensure!(metadata.token_endpoint.starts_with("https://"), "its token endpoint does not use TLS");
    Ok((agent, metadata))
}

fn token_request(
    agent: &ureq::Agent,
    metadata: &Metadata,
    provider: &Oidc,
) -> ureq::RequestBuilder<ureq::typestate::WithBody> {
    let client = [&provider.client_id, &provider.client_secret]
        .map(|part| url::form_urlencoded::byte_serialize(part.as_bytes()).collect::<String>());
    agent
        .post(&metadata.token_endpoint)
        .header("authorization", format!("Basic {}", BASE64_STANDARD.encode(client.join(":"))))
}

/// Queries whether a sign-in still holds (section 12).
pub(crate) fn refresh(provider: &Oidc, refresh_token: &str) -> Result<Refreshed> {
    let (agent, metadata) = discover(provider)?;
    let request = token_request(&agent, &metadata, provider).config().http_status_as_error(false).build();
    let mut reply = request.send_form([("grant_type", "refresh_token"), ("refresh_token", refresh_token)])?;
    refreshed(provider, reply.status().as_u16(), &reply.body_mut().read_to_vec()?)
}

/// Providers differ in the status and the error code of a refusal (RFC 6749, section 5.2). A proxy's error page has no such code.
fn refreshed(provider: &Oidc, status: u16, reply: &[u8]) -> Result<Refreshed> {
    if status == 200 {
        let tokens = Tokens::parse(reply)?;
        let groups = tokens.claims()?.map(|claims| groups(provider, &claims));
        return Ok(Refreshed::Valid { refresh_token: tokens.refresh_token, groups });
    }
    let reply: Value = serde_json::from_slice(reply).unwrap_or_default();
    let is_final = |code| !["server_error", "temporarily_unavailable"].contains(&code);
    ensure!(
        [400, 401, 403].contains(&status) && reply["error"].as_str().is_some_and(is_final),
        "its token endpoint returned status {status}"
    );
    Ok(Refreshed::Refused)
}

fn groups(provider: &Oidc, claims: &Value) -> Vec<String> {
    texts(&claims[provider.groups_claim.as_deref().unwrap_or("groups")])
}

/// One sign-in. All of it follows from a secret that the browser keeps, so any node can finish it, and none remembers it.
pub(crate) struct Attempt {
    verifier: String,
    redirect_uri: String,
}

impl Attempt {
    pub(crate) fn new(secret: String, origin: &str) -> Attempt {
        Attempt { verifier: secret, redirect_uri: format!("{origin}/auth/callback") }
    }

    fn hashed(&self, purpose: &str) -> String {
        BASE64.encode(digest(&SHA256, format!("{purpose}{}", self.verifier).as_bytes()))
    }

    pub(crate) fn state(&self) -> String {
        self.hashed("state ")
    }

    fn nonce(&self) -> String {
        self.hashed("nonce ")
    }

    pub(crate) fn is_retry(&self) -> bool {
        self.verifier.ends_with(RETRY_SUFFIX)
    }

    fn scope<'a>(&self, provider: &'a Oidc, metadata: &Metadata) -> &'a str {
        let is_listed = metadata
            .scopes_supported
            .as_ref()
            .is_none_or(|scopes| scopes.iter().any(|scope| scope == "groups"));
        provider.scope.as_deref().unwrap_or(if is_listed || self.is_retry() {
            SCOPE_WITH_GROUPS
        } else {
            SCOPE
        })
    }

    /// A token without groups grants no role, and the provider may support `groups` without listing it.
    fn needs_retry(&self, provider: &Oidc, metadata: &Metadata, who: &SignIn) -> bool {
        provider.scope.is_none()
            && self.scope(provider, metadata) == SCOPE
            && matches!(who, SignIn::Provider { groups, .. } if groups.is_empty())
    }

    /// Where the browser is sent.
    pub(crate) fn begin(&self, provider: &Oidc) -> Result<String> {
        let metadata = discover(provider)?.1;
        let query = [
            ("response_type", "code"),
            ("client_id", &provider.client_id),
            ("redirect_uri", &self.redirect_uri),
            ("scope", self.scope(provider, &metadata)),
            ("state", &self.state()),
            ("nonce", &self.nonce()),
            ("code_challenge", &self.hashed("")),
            ("code_challenge_method", "S256"),
        ];
        Ok(url::Url::parse_with_params(&metadata.authorization_endpoint, query)?.into())
    }

    /// Who has come back with that code. `None` if the sign-in must be repeated with [`RETRY_SUFFIX`].
    pub(crate) fn finish(&self, provider: &Oidc, code: &str) -> Result<Option<SignIn>> {
        let (agent, metadata) = discover(provider)?;
        let form = [
            ("grant_type", "authorization_code"),
            ("code", code),
            ("redirect_uri", &self.redirect_uri),
            ("code_verifier", &self.verifier),
        ];
        let reply = token_request(&agent, &metadata, provider).send_form(form)?.body_mut().read_to_vec()?;
        let tokens = Tokens::parse(&reply)?;
        let mut who = self.check(
            provider,
            &metadata.issuer,
            &tokens.claims()?.context("it has sent no ID token")?,
            std::time::UNIX_EPOCH.elapsed()?.as_secs_f64(),
        )?;
        if let SignIn::Provider { refresh_token, .. } = &mut who {
            *refresh_token = tokens.refresh_token;
        }
        Ok((!self.needs_retry(provider, &metadata, &who)).then_some(who))
    }

    fn check(&self, provider: &Oidc, issuer: &str, claims: &Value, now_unix_s: f64) -> Result<SignIn> {
        let is_for_us = texts(&claims["aud"]).contains(&provider.client_id)
            && claims.get("azp").is_none_or(|party| *party == provider.client_id);
        ensure!(
            claims["iss"] == issuer && is_for_us && claims["nonce"] == self.nonce(),
            "its ID token is for another sign-in"
        );
        ensure!(
            claims["exp"].as_f64() > Some(now_unix_s),
            "its ID token has expired; check that the clocks are synchronized"
        );
        let user = ["preferred_username", "email", "sub"]
            .iter()
            .find_map(|claim| claims[claim].as_str())
            .context("its ID token names no user")?;
        Ok(SignIn::Provider {
            user: user.to_owned(),
            groups: groups(provider, claims),
            refresh_token: None,
            expires_unix_ms: claims["exp"]
                .as_f64()
                .and_then(|unix_s| Duration::try_from_secs_f64(unix_s).ok()?.as_millis().try_into().ok()),
        })
    }
}

/// A claim is one text or a list of them.
fn texts(claim: &Value) -> Vec<String> {
    claim
        .as_array()
        .map_or(std::slice::from_ref(claim), Vec::as_slice)
        .iter()
        .filter_map(|text| Some(text.as_str()?.to_owned()))
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn the_challenge_is_that_of_rfc_7636() {
        let attempt = Attempt::new("dBjftJeZ4CVP-mB92K27uhbUJU1p1r_wW1gFWFOEjXk".into(), "");
        assert_eq!(attempt.hashed(""), "E9Melhoa2OwvFrEMTJguCHaoeK1t8URWbuGJSstw-cM");
    }

    fn metadata(scopes: &Value) -> Metadata {
        let document = json!({ "issuer": "", "authorization_endpoint": "", "token_endpoint": "", "scopes_supported": scopes });
        serde_json::from_value(document).unwrap()
    }

    #[test]
    fn groups_are_requested_unless_the_provider_lists_its_scopes_without_them() {
        let (attempt, provider) = (Attempt::new("a".into(), ""), Oidc::default());
        assert_eq!(attempt.scope(&provider, &metadata(&json!(["openid", "profile"]))), "openid profile");
        for scopes in [json!(["openid", "groups"]), json!(null)] {
            assert_eq!(attempt.scope(&provider, &metadata(&scopes)), "openid profile groups");
        }
        let configured = Oidc { scope: Some("openid roles".into()), ..Oidc::default() };
        assert_eq!(attempt.scope(&configured, &metadata(&json!(["groups"]))), "openid roles");
    }

    #[test]
    fn a_token_without_groups_is_retried_once_with_the_unlisted_scope() {
        let (provider, metadata) = (Oidc::default(), metadata(&json!(["openid"])));
        let who = |groups: Vec<String>| SignIn::Provider {
            user: "ann".into(),
            groups,
            refresh_token: None,
            expires_unix_ms: None,
        };
        let (first, second) = (Attempt::new("a".into(), ""), Attempt::new(format!("b{RETRY_SUFFIX}"), ""));
        assert!(!first.needs_retry(&provider, &metadata, &who(vec!["ops".into()])));
        assert!(first.needs_retry(&provider, &metadata, &who(vec![])));
        assert_eq!(second.scope(&provider, &metadata), "openid profile groups");
        assert!(!second.needs_retry(&provider, &metadata, &who(vec![])));
        let configured = Oidc { scope: Some(SCOPE.into()), ..Oidc::default() };
        assert!(!first.needs_retry(&configured, &metadata, &who(vec![])));
    }

    #[test]
    fn a_refusal_is_told_from_an_outage() {
        let verdict =
            |status, reply: Value| refreshed(&Oidc::default(), status, reply.to_string().as_bytes()).ok();
        assert_eq!(verdict(400, json!({ "error": "invalid_grant" })), Some(Refreshed::Refused));
        for (status, error) in
            [(400, json!("temporarily_unavailable")), (503, json!("down")), (403, json!(null))]
        {
            assert_eq!(verdict(status, json!({ "error": error })), None);
        }
        let id_token = format!("a.{}.b", BASE64.encode(r#"{"groups":["ops"]}"#));
        assert_eq!(
            verdict(200, json!({ "id_token": id_token, "refresh_token": "next" })),
            Some(Refreshed::Valid { refresh_token: Some("next".into()), groups: Some(vec!["ops".into()]) })
        );
    }

    #[test]
    fn a_token_with_any_claim_wrong_lets_nobody_in() {
        let (attempt, provider) =
            (Attempt::new("a".into(), ""), Oidc { client_id: "csv".into(), ..Oidc::default() });
        let good = json!({ "iss": "idp", "aud": ["csv"], "nonce": attempt.nonce(), "exp": 11, "sub": "ann", "groups": "ops" });
        let who = attempt.check(&provider, "idp", &good, 10.0).unwrap();
        assert_eq!(
            json!(who),
            json!({ "provider": { "user": "ann", "groups": ["ops"], "expires_unix_ms": 11_000 } })
        );
        for claim in ["iss", "aud", "azp", "nonce", "exp"] {
            for wrong in [json!("other"), json!(10), json!(null)] {
                let mut claims = good.clone();
                claims[claim] = wrong;
                assert!(attempt.check(&provider, "idp", &claims, 10.0).is_err(), "{claims}");
            }
        }
    }
}
