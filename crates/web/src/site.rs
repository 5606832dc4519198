//! What is answered to a request, and what keeps the pages of other sites from using a session.

use crate::assets::Assets;
use crate::csvd::Csvd;
use crate::limits::Guesses;
use crate::listen::CLIENT_LIMIT;
use crate::sign_in::{SESSION_COOKIE, with_session};
use crate::upload;
use axum::body::{Body, Bytes, HttpBody};
use axum::extract::Request;
use axum::http::{HeaderValue, StatusCode, header, request::Parts};
use axum::response::{IntoResponse, Response};
use csv_api_client::model::ProblemKind;
use csv_api_client::model::{BODY_BYTES_MAX, Oidc, Problem};
use csv_types::input;
use serde::{Serialize, de::DeserializeOwned};
use std::net::IpAddr;
use std::pin::Pin;

pub(crate) type Result<T> = std::result::Result<T, Problem>;

/// A body that is too large is read up to here, since a client that still sends would get a reset in the place of the refusal.
const READ_BYTES_MAX: usize = 8 * BODY_BYTES_MAX;
/// Every answer has these, unless it says otherwise.
const HEADERS: [(&str, &str); 5] = [
    (
        "content-security-policy",
        "default-src 'self'; style-src 'self' 'unsafe-inline'; img-src 'self' data: blob:; font-src 'self' data:; \
         frame-ancestors 'none'; base-uri 'none'",
    ),
    ("x-content-type-options", "nosniff"),
    ("referrer-policy", "same-origin"),
    ("cross-origin-resource-policy", "same-origin"),
    ("cache-control", "no-store"),
];

#[derive(Debug)]
pub(crate) struct Site {
    pub(crate) assets: Assets,
    pub(crate) csvd: Csvd,
    pub(crate) oidc: Option<Oidc>,
    pub(crate) guesses: Guesses,
}

/// A request is read whole first, so that a slow client holds nothing of csvd. Only an [`upload`] is streamed.
#[derive(Debug)]
pub(crate) struct Asked {
    pub(crate) from: IpAddr,
    pub(crate) head: Parts,
    pub(crate) body: Bytes,
}

impl Asked {
    pub(crate) fn header(&self, name: impl header::AsHeaderName) -> Option<&str> {
        self.head.headers.get(name)?.to_str().ok()
    }

    pub(crate) fn cookie(&self, name: &str) -> Option<&str> {
        self.header(header::COOKIE)?
            .split(';')
            .find_map(|cookie| cookie.trim().strip_prefix(name)?.strip_prefix('='))
    }

    /// This site, as the client calls it.
    pub(crate) fn origin(&self) -> String {
        format!("https://{}", self.header(header::HOST).unwrap_or_default())
    }

    pub(crate) fn json<T: DeserializeOwned>(&self) -> Result<T> {
        serde_json::from_str(&input::decode(&self.body).map_err(Problem::no_json)?).map_err(|error| {
            match error.is_data() {
                true => Problem::invalid(error),
                false => Problem::no_json(error),
            }
        })
    }

    /// The client's credential. Without any, csvd hears nothing of the request.
    pub(crate) fn token(&self) -> Result<&str> {
        let token = match self.head.headers.get(header::AUTHORIZATION) {
            Some(header) => bearer(header),
            None => self.cookie(SESSION_COOKIE),
        };
        token.ok_or_else(|| Problem::not_signed_in("you are not signed in"))
    }

    fn check_same_site(&self) -> Result<()> {
        if self.is_cross_site() {
            return Err(Problem::refusal(
                ProblemKind::Forbidden,
                "this request comes from a page on another site",
                "Use the console, or a token.",
            ));
        }
        Ok(())
    }

    /// A browser adds the cookie by itself, and `SameSite` does not tell this site from another port of its host.
    fn is_cross_site(&self) -> bool {
        !self.head.method.is_safe()
            && match self.header(header::ORIGIN) {
                Some(origin) => origin != self.origin(),
                None => self.header(header::AUTHORIZATION).is_none() && self.cookie(SESSION_COOKIE).is_some(),
            }
    }
}

/// The scheme ignores case (RFC 9110, section 11.1).
fn bearer(authorization: &HeaderValue) -> Option<&str> {
    let (scheme, token) = std::str::from_utf8(authorization.as_bytes()).ok()?.split_once(' ')?;
    scheme.eq_ignore_ascii_case("bearer").then(|| input::trim(token))
}

pub(crate) fn as_json(value: &impl Serialize) -> Response {
    ([(header::CONTENT_TYPE, "application/json")], serde_json::to_vec(value).unwrap_or_default())
        .into_response()
}

fn status_of(problem: &Problem) -> StatusCode {
    StatusCode::from_u16(problem.status()).unwrap_or(StatusCode::INTERNAL_SERVER_ERROR)
}

/// On the way from and to the provider a person reads the answer.
fn as_text(problem: Problem) -> Response {
    (status_of(&problem), problem.to_string()).into_response()
}

/// A body, unless it is too large or broken. Its pieces are copied as they come: each would keep a buffer of the connection alive,
/// and a stranger chooses how small they are.
async fn read(mut body: Body) -> Option<Bytes> {
    let (mut whole, mut len) = (Vec::new(), 0);
    while let Some(frame) = std::future::poll_fn(|cx| Pin::new(&mut body).poll_frame(cx)).await {
        let piece = frame.ok()?.into_data().unwrap_or_default();
        len += piece.len();
        if len > READ_BYTES_MAX {
            return None;
        }
        if len <= BODY_BYTES_MAX {
            whole.extend_from_slice(&piece);
        }
    }
    (len <= BODY_BYTES_MAX).then(|| whole.into())
}

impl Site {
    pub(crate) async fn answer(&self, from: IpAddr, request: Request) -> Response {
        let mut response = self.receive(from, request).await.unwrap_or_else(|problem| {
            (status_of(&problem), [(header::CONTENT_TYPE, Problem::JSON)], as_json(&problem)).into_response()
        });
        let challenge =
            (response.status() == StatusCode::UNAUTHORIZED).then_some(("www-authenticate", "Bearer"));
        for (name, value) in HEADERS.into_iter().chain(challenge) {
            response.headers_mut().entry(name).or_insert(HeaderValue::from_static(value));
        }
        response
    }

    async fn receive(&self, from: IpAddr, request: Request) -> Result<Response> {
        let (head, body) = request.into_parts();
        if upload::is_upload(&head) {
            let asked = Asked { from, head, body: Bytes::new() };
            asked.check_same_site()?;
            return upload::pass(&self.csvd, &asked, body).await;
        }
        match tokio::time::timeout(CLIENT_LIMIT, read(body)).await {
            Ok(Some(body)) => self.route(&Asked { from, head, body }).await,
            Ok(None) => Err(Problem::too_large()),
            Err(_) => Err(Problem::refusal(
                ProblemKind::SlowRequest,
                "the request body did not arrive in time",
                "Send it again.",
            )),
        }
    }

    async fn route(&self, asked: &Asked) -> Result<Response> {
        asked.check_same_site()?;
        match (asked.head.method.as_str(), asked.head.uri.path()) {
            ("GET", "/auth/methods") => Ok(as_json(&serde_json::json!({ "oidc": self.oidc.is_some() }))),
            ("POST", "/auth/password") => self.browser_by_password(asked).await,
            ("POST", "/auth/token") => self.browser_by_token(asked).await,
            ("GET", "/auth/oidc") => Ok(self.to_provider(asked).await.unwrap_or_else(as_text)),
            ("GET", "/auth/callback") => Ok(self.back_from_provider(asked).await.unwrap_or_else(as_text)),
            ("POST", "/v1/session") => self.program_by_password(asked).await,
            ("DELETE", "/v1/session") => Ok(with_session(None, self.csvd.pass(asked).await?)),
            (_, path) if path.starts_with("/v1/") || path == "/metrics" => self.csvd.pass(asked).await,
            _ => self.assets.answer(asked),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// 503 means that the request was meant for csvd, which is not there.
    async fn status(path: &str, headers: &[(&str, &str)], body: &str) -> u16 {
        let site = Site {
            assets: Assets::default(),
            csvd: Csvd("/nowhere".into()),
            oidc: None,
            guesses: Guesses::default(),
        };
        let request =
            headers.iter().fold(Request::post(path).header("host", "a:7443"), |request, (name, value)| {
                request.header(*name, *value)
            });
        site.answer([192, 0, 2, 1].into(), request.body(body.to_owned().into()).unwrap())
            .await
            .status()
            .as_u16()
    }

    #[tokio::test]
    async fn a_cookie_orders_nothing_for_another_site() {
        let cookie = ("cookie", "other=1; __Host-csv=abc");
        assert_eq!(status("/v1/validation", &[cookie, ("origin", "https://a:7443")], "").await, 503);
        assert_eq!(status("/v1/validation", &[cookie, ("origin", "https://a:9090")], "").await, 403);
        assert_eq!(status("/v1/validation", &[cookie], "").await, 403);
        assert_eq!(status("/v1/validation", &[cookie, ("authorization", "Basic abc")], "").await, 401);
    }

    #[tokio::test]
    async fn no_client_speaks_for_the_provider() {
        for path in ["/v1/session", "/v1/session?a", "https://b/v1/session"] {
            assert_eq!(
                status(path, &[("authorization", "Bearer a")], r#"{"provider":{"user":"a","groups":[]}}"#)
                    .await,
                403
            );
        }
    }
}
