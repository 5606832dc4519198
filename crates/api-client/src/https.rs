//! Outbound HTTPS, and the API of a remote node.

use crate::client::LIMIT;
use crate::rest::Response;
use anyhow::{Context, Result, anyhow, ensure};
use std::time::Duration;
use ureq::http::{HeaderValue, Request, Uri, header};
use ureq::tls::{Certificate, PemItem, TlsConfig};

/// Short enough to notice that the console's address has moved to another node.
const CONNECT_LIMIT: Duration = Duration::from_secs(10);

/// Trusts the certificates in `ca_pem`, or else those of this host.
pub fn trusting(ca_pem: Option<&str>) -> Result<TlsConfig> {
    let _already_installed = tokio_rustls::rustls::crypto::ring::default_provider().install_default();
    let ca_pem =
        ca_pem.map(|pem| pem.lines().map(csv_types::input::trim).collect::<Vec<_>>().join("\n") + "\n");
    let roots: Vec<Certificate<'_>> = match &ca_pem {
        Some(pem) => ureq::tls::parse_pem(pem.as_bytes())
            .map_while(Result::ok)
            .filter_map(|item| if let PemItem::Certificate(root) = item { Some(root) } else { None })
            .collect(),
        None => rustls_native_certs::load_native_certs()
            .certs
            .iter()
            .map(|der| Certificate::from_der(der).to_owned())
            .collect(),
    };
    ensure!(ca_pem.is_none() || !roots.is_empty(), "the CA is not a certificate in PEM format");
    Ok(TlsConfig::builder().root_certs(roots.into()).build())
}

/// A node's csv-web.
#[derive(Debug)]
pub struct Https {
    agent: ureq::Agent,
    url: String,
    authorization: HeaderValue,
}

impl Https {
    pub fn new(url: &str, token: &str, ca_pem: Option<&str>) -> Result<Https> {
        // The console's address may be pasted with its fragment.
        let url = url.trim().split('#').next().unwrap_or_default().trim_end_matches('/').to_owned();
        ensure!(
            url.parse::<Uri>().is_ok_and(|uri| uri.scheme_str() == Some("https")),
            "{url:?} is not an HTTPS URL, such as https://cluster.example.org:7443"
        );
        let mut authorization =
            HeaderValue::try_from(format!("Bearer {token}")).context("the token must be a single line")?;
        authorization.set_sensitive(true);
        let config = ureq::Agent::config_builder()
            .tls_config(trusting(ca_pem)?)
            .timeout_connect(Some(CONNECT_LIMIT))
            .timeout_global(Some(LIMIT))
            .http_status_as_error(false)
            .max_idle_connections(0)
            .max_redirects(0);
        Ok(Https { agent: config.build().into(), url, authorization })
    }

    pub(crate) fn exchange(&self, method: &str, path: &str, body: &str) -> Result<Response> {
        let request = Request::builder()
            .method(method)
            .uri(format!("{}{path}", self.url))
            .header(header::AUTHORIZATION, &self.authorization);
        let sent = if body.is_empty() && ["GET", "DELETE"].contains(&method) {
            self.agent.run(request.body(())?)
        } else {
            self.agent.run(request.header(header::CONTENT_TYPE, "application/json").body(body)?)
        };
        let failed = |error: ureq::Error| {
            anyhow!(
                "no response from {}: {error}; check the address, and pass the output of `csvctl web certificate` with --ca-file \
                 if the certificate is not trusted. If the connection broke, the request may have been applied",
                self.url
            )
        };
        let (head, mut body) = sent.map_err(failed)?.into_parts();
        let body = body.with_config().limit(csv_types::admin::ANSWER_BYTES_MAX as u64).read_to_string();
        Ok(Response::new(&head, body.map_err(failed)?))
    }
}
