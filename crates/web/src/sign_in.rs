//! The ways to a session. A browser keeps its credential in a cookie that no script reads.

use crate::oidc::{self, Attempt};
use crate::site::{Asked, Result, Site, as_json};
use axum::http::{Method, StatusCode, header};
use axum::response::{IntoResponse, Redirect, Response};
use csv_api_client::model::ProblemKind;
use csv_api_client::model::{Credential, Oidc, Problem, Session, SignIn};
use std::collections::BTreeMap;
use std::time::Instant;

pub(crate) const SESSION_COOKIE: &str = "__Host-csv";
const ATTEMPT_COOKIE: &str = "__Host-csv-attempt";
/// A person has so long at the provider.
const ATTEMPT_S: u32 = 600;

/// Sets the cookie, or takes it away.
pub(crate) fn with_session(token: Option<&str>, response: impl IntoResponse) -> Response {
    let cookie = format!(
        "{SESSION_COOKIE}={}; Path=/; Secure; HttpOnly; SameSite=Strict",
        token.unwrap_or("; Max-Age=0")
    );
    ([(header::SET_COOKIE, cookie)], response).into_response()
}

fn signed_in(credential: &Credential) -> Response {
    with_session(Some(&credential.token), as_json(&serde_json::json!({})))
}

impl Site {
    async fn sign_in(
        &self,
        asked: &Asked,
        proof: impl Future<Output = Result<SignIn>>,
    ) -> Result<Credential> {
        let begun = Instant::now();
        self.guesses.begin(asked.from, begun)?;
        let credential = self.csvd.session(Method::POST, asked.from, "", &proof.await?).await?;
        self.guesses.was_right(asked.from, begun);
        Ok(credential)
    }

    pub(crate) async fn program_by_password(&self, asked: &Asked) -> Result<Response> {
        let proof @ SignIn::Password { .. } = asked.json()? else {
            return Err(Problem::new(
                ProblemKind::Forbidden,
                "only the provider can confirm an OpenID Connect sign-in",
                "Open /auth/oidc in a browser.",
            ));
        };
        Ok(as_json(&self.sign_in(asked, async { Ok(proof) }).await?))
    }

    pub(crate) async fn browser_by_password(&self, asked: &Asked) -> Result<Response> {
        #[derive(serde::Deserialize)]
        struct Form {
            user: String,
            password: String,
        }
        let Form { user, password } = asked.json()?;
        Ok(signed_in(&self.sign_in(asked, async { Ok(SignIn::Password { user, password }) }).await?))
    }

    pub(crate) async fn browser_by_token(&self, asked: &Asked) -> Result<Response> {
        let mut credential: Credential = asked.json()?;
        credential.token = csv_types::input::trim(&credential.token).to_owned();
        let invalid = || {
            let next = "Paste the whole token, or ask an administrator for a new one.";
            Problem::new(ProblemKind::NotSignedIn, "the token is not valid", next)
        };
        // Other characters could not be sent in a header.
        if credential.token.is_empty() || !credential.token.bytes().all(|byte| byte.is_ascii_graphic()) {
            return Err(invalid());
        }
        let session = self.csvd.session::<Session>(Method::GET, asked.from, &credential.token, &()).await;
        session.map_err(|problem| match problem.kind == ProblemKind::NotSignedIn {
            true => Problem { next: invalid().next, ..problem },
            false => problem,
        })?;
        Ok(signed_in(&credential))
    }

    pub(crate) async fn to_provider(&self, asked: &Asked) -> Result<Response> {
        self.begin_attempt(asked, "").await
    }

    async fn begin_attempt(&self, asked: &Asked, suffix: &str) -> Result<Response> {
        let secret = oidc::new_secret().map_err(Problem::internal)? + suffix;
        // The way back begins on the provider's site, and a strict cookie would not come along.
        let cookie =
            format!("{ATTEMPT_COOKIE}={secret}; Path=/; Secure; HttpOnly; SameSite=Lax; Max-Age={ATTEMPT_S}");
        let attempt = Attempt::new(secret, &asked.origin());
        // Anybody may ask this, and a thread waits for the provider even when he has hung up.
        let begun = Instant::now();
        self.guesses.begin(asked.from, begun)?;
        let url = self.ask_provider(ProblemKind::Unavailable, move |provider| attempt.begin(provider)).await;
        self.guesses.was_right(asked.from, begun);
        Ok((StatusCode::SEE_OTHER, [(header::SET_COOKIE, cookie), (header::LOCATION, url?)]).into_response())
    }

    pub(crate) async fn back_from_provider(&self, asked: &Asked) -> Result<Response> {
        let refused =
            |why: &str| Problem::new(ProblemKind::NotSignedIn, why, "Open the console, and sign in again.");
        let query = asked.head.uri.query().unwrap_or_default();
        let mut query: BTreeMap<String, String> =
            url::form_urlencoded::parse(query.as_bytes()).into_owned().collect();
        let attempt =
            asked.cookie(ATTEMPT_COOKIE).map(|secret| Attempt::new(secret.to_owned(), &asked.origin()));
        let attempt = attempt.filter(|attempt| query.get("state") == Some(&attempt.state()));
        let attempt =
            attempt.ok_or_else(|| refused("this sign-in was started too long ago, or in another browser"))?;
        let error = query.remove("error").unwrap_or_default();
        let Some(code) = query.remove("code") else {
            if attempt.is_retry() {
                let why = format!(
                    "the ID token lists no groups, and the provider denied the scope `groups`: {error}"
                );
                let next = "Ask an administrator to add you to a group, and to include groups in the provider's ID token.";
                return Err(Problem::new(ProblemKind::NotSignedIn, why, next));
            }
            return Err(refused(&format!("the provider denied the sign-in: {error}")));
        };
        let begun = Instant::now();
        self.guesses.begin(asked.from, begun)?;
        let who = self
            .ask_provider(ProblemKind::NotSignedIn, move |provider| attempt.finish(provider, &code))
            .await?;
        self.guesses.was_right(asked.from, begun);
        let Some(who) = who else { return self.begin_attempt(asked, oidc::RETRY_SUFFIX).await };
        let credential = self.sign_in(asked, std::future::ready(Ok(who))).await?;
        Ok(with_session(Some(&credential.token), Redirect::to("/")))
    }

    /// A failure has that kind.
    async fn ask_provider<T: Send + 'static>(
        &self,
        kind: ProblemKind,
        work: impl FnOnce(&Oidc) -> anyhow::Result<T> + Send + 'static,
    ) -> Result<T> {
        let next = "Sign in with a password, or ask an administrator to check the provider's settings (`csvctl web enable --oidc`).";
        let provider = self.oidc.clone().ok_or_else(|| {
            Problem::new(ProblemKind::NotFound, "the cluster has no OpenID Connect provider", next)
        })?;
        let outcome =
            tokio::task::spawn_blocking(move || work(&provider)).await.map_err(Problem::internal)?;
        outcome.map_err(|error| Problem::new(kind, error.context("the sign-in at the provider failed"), next))
    }
}
