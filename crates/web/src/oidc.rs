//! The authorization code flow of OpenID Connect Core 1.0 (3.1), with PKCE (RFC 7636). The ID token comes straight from the provider
//! over TLS, which stands for its signature (3.1.3.7, step 6).

use crate::outbound::agent;
use anyhow::{Context, Result, anyhow, ensure};
use base64::prelude::{BASE64_STANDARD, BASE64_URL_SAFE_NO_PAD as BASE64, Engine};
use csv_api_client::model::{Oidc, SignIn};
use ring::digest::{SHA256, digest};
use serde::Deserialize;
use serde_json::Value;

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
    id_token: String,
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
        let client = [&provider.client_id, &provider.client_secret]
            .map(|part| url::form_urlencoded::byte_serialize(part.as_bytes()).collect::<String>());
        let request = agent
            .post(&metadata.token_endpoint)
            .header("authorization", format!("Basic {}", BASE64_STANDARD.encode(client.join(":"))));
        let form = [
            ("grant_type", "authorization_code"),
            ("code", code),
            ("redirect_uri", &self.redirect_uri),
            ("code_verifier", &self.verifier),
        ];
        let Tokens { id_token } =
            serde_json::from_slice(&request.send_form(form)?.body_mut().read_to_vec()?)?;
        let claims = BASE64.decode(id_token.split('.').nth(1).context("its ID token has no claims")?)?;
        let who = self.check(
            provider,
            &metadata.issuer,
            &serde_json::from_slice(&claims)?,
            std::time::UNIX_EPOCH.elapsed()?.as_secs_f64(),
        )?;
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
            groups: texts(&claims[provider.groups_claim.as_deref().unwrap_or("groups")]),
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
        let who = |groups: Vec<String>| SignIn::Provider { user: "ann".into(), groups };
        let (first, second) = (Attempt::new("a".into(), ""), Attempt::new(format!("b{RETRY_SUFFIX}"), ""));
        assert!(!first.needs_retry(&provider, &metadata, &who(vec!["ops".into()])));
        assert!(first.needs_retry(&provider, &metadata, &who(vec![])));
        assert_eq!(second.scope(&provider, &metadata), "openid profile groups");
        assert!(!second.needs_retry(&provider, &metadata, &who(vec![])));
        let configured = Oidc { scope: Some(SCOPE.into()), ..Oidc::default() };
        assert!(!first.needs_retry(&configured, &metadata, &who(vec![])));
    }

    #[test]
    fn a_token_with_any_claim_wrong_lets_nobody_in() {
        let (attempt, provider) =
            (Attempt::new("a".into(), ""), Oidc { client_id: "csv".into(), ..Oidc::default() });
        let good = json!({ "iss": "idp", "aud": ["csv"], "nonce": attempt.nonce(), "exp": 11, "sub": "ann", "groups": "ops" });
        let who = attempt.check(&provider, "idp", &good, 10.0).unwrap();
        assert_eq!(json!(who), json!({ "provider": { "user": "ann", "groups": ["ops"] } }));
        for claim in ["iss", "aud", "azp", "nonce", "exp"] {
            for wrong in [json!("other"), json!(10), json!(null)] {
                let mut claims = good.clone();
                claims[claim] = wrong;
                assert!(attempt.check(&provider, "idp", &claims, 10.0).is_err(), "{claims}");
            }
        }
    }
}
