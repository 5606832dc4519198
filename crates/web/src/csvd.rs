//! Requests to csvd. Each is written anew, on a connection of its own: no framing and no header of a stranger reaches root.

use crate::site::{Asked, Result};
use axum::body::Body;
use axum::http::{Method, Request, header, request::Builder};
use axum::response::Response;
use csv_api_client::model::ProblemKind;
use csv_api_client::model::{BODY_BYTES_MAX, Problem};
use csv_api_client::web::CLIENT_HEADER;
use hyper_util::rt::TokioIo;
use serde::{Serialize, de::DeserializeOwned};
use std::net::IpAddr;
use std::path::PathBuf;

/// Only the path of csvd's socket is kept, since each request connects anew.
#[derive(Debug)]
pub(crate) struct Csvd(pub(crate) PathBuf);

fn request(method: &Method, path: &str, from: IpAddr, token: &str) -> Result<Builder> {
    if !token.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"-_.".contains(&byte)) {
        return Err(Problem::not_signed_in("the token is malformed"));
    }
    Ok(Request::builder()
        .method(method)
        .uri(path)
        .header(CLIENT_HEADER, from.to_string())
        .header(header::AUTHORIZATION, format!("Bearer {token}")))
}

impl Csvd {
    /// Passes a client's request on.
    pub(crate) async fn pass(&self, asked: &Asked) -> Result<Response> {
        asked.token()?;
        let body = if asked.body.is_empty() {
            String::new()
        } else {
            asked.json::<serde_json::Value>()?.to_string()
        };
        self.pass_with(asked, body.into()).await
    }

    /// Passes a client's request on, with a body that this process has encoded.
    pub(crate) async fn pass_with(&self, asked: &Asked, body: Body) -> Result<Response> {
        let path = asked.head.uri.path_and_query().map_or("/", |path| path.as_str());
        let mut request = request(&asked.head.method, path, asked.from, asked.token()?)?;
        if let Some(wait_s) =
            asked.header("prefer").and_then(|wish| wish.strip_prefix("wait=")?.parse::<u64>().ok())
        {
            request = request.header("prefer", format!("wait={wait_s}"));
        }
        for name in [header::IF_MATCH, header::RANGE, header::IF_RANGE] {
            if let Some(value) = asked.header(name.clone()) {
                request = request.header(name, value);
            }
        }
        self.send(request, body).await
    }

    /// Begins or looks at a session.
    pub(crate) async fn session<T: DeserializeOwned>(
        &self,
        method: Method,
        from: IpAddr,
        token: &str,
        body: &impl Serialize,
    ) -> Result<T> {
        let body = serde_json::to_string(body).map_err(Problem::internal)?;
        let (head, body) =
            self.send(request(&method, "/v1/session", from, token)?, body.into()).await?.into_parts();
        let body = axum::body::to_bytes(body, BODY_BYTES_MAX).await.map_err(Problem::internal)?;
        match head.status.is_success() {
            true => serde_json::from_slice(&body).map_err(Problem::internal),
            false => Err(serde_json::from_slice(&body).unwrap_or_else(Problem::internal)),
        }
    }

    async fn send(&self, request: Builder, body: Body) -> Result<Response> {
        let request = request.body(body).map_err(Problem::internal)?;
        let stream = tokio::net::UnixStream::connect(&self.0).await.map_err(|error| {
            Problem::refusal(
                ProblemKind::Unavailable,
                format!("csvd of this node cannot be reached: {error}"),
                "Try again, or use another node.",
            )
        })?;
        let unknown = |error| {
            Problem::new(
                ProblemKind::OutcomeUnknown,
                format!("csvd of this node did not respond: {error}"),
                "The request may have been applied. Check, and repeat it if necessary.",
            )
        };
        let (mut sender, connection) =
            hyper::client::conn::http1::handshake(TokioIo::new(stream)).await.map_err(unknown)?;
        tokio::spawn(connection);
        Ok(sender.send_request(request).await.map_err(unknown)?.map(Body::new))
    }
}
