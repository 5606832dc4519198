//! Connections that csv-web makes. Errors leave the URLs out, since those hold passwords.

use anyhow::{Context, Result, bail, ensure};
use csv_api_client::model::{Mail, Notice};
use lettre::address::Envelope;
use lettre::message::header::ContentType;
use lettre::transport::smtp;
use lettre::{Message, SmtpTransport, Transport};
use std::time::Duration;

const LIMIT: Duration = Duration::from_secs(15);
const SUBJECT_CHARS_MAX: usize = 150;

/// A client that trusts that authority, or else those of the node.
pub(crate) fn agent(ca_pem: Option<&str>) -> Result<ureq::Agent> {
    Ok(ureq::Agent::config_builder()
        .tls_config(csv_api_client::https::trusting(ca_pem)?)
        .timeout_global(Some(LIMIT))
        .max_redirects(0)
        .build()
        .into())
}

pub(crate) fn webhook(url: &str, notice: &Notice) -> Result<()> {
    let sent = agent(None)?.post(url).content_type("application/json").send(serde_json::to_string(notice)?);
    if let Err(ureq::Error::BadUri(_)) = sent {
        bail!("the webhook's URL is not understood");
    }
    let status = sent.context("cannot deliver to the webhook")?.status();
    ensure!(status.is_success(), "the webhook returned {status}");
    Ok(())
}

/// Prints the recipients that were rejected, if it has reached others.
pub(crate) fn mail(mail: &Mail, notice: &Notice) -> Result<()> {
    let address = |text: &String| text.parse().with_context(|| format!("{text:?} is not a mail address"));
    let subject: String = notice.text.chars().take_while(|c| *c != '\n').take(SUBJECT_CHARS_MAX).collect();
    let mut message = Message::builder()
        .from(address(&mail.from)?)
        .subject(csv_types::input::one_line(&subject))
        .message_id(None)
        .header(ContentType::TEXT_PLAIN);
    for to in &mail.to {
        message = message.to(address(to)?);
    }
    let server = SmtpTransport::from_url(&with_tls(&mail.server_url)?)
        .context("the mail server's URL is not understood")?
        .timeout(Some(LIMIT))
        .build();
    let message = message.body(notice.text.clone())?;
    let is_rejection = |error: &smtp::Error| error.is_permanent() || error.is_transient();
    match server.send(&message) {
        Err(error) if is_rejection(&error) => {}
        sent => return sent.map(drop).context("cannot deliver to the mail server"),
    }
    // One rejected address fails the whole transaction.
    let (all, text, mut rejected) = (message.envelope(), message.formatted(), Vec::new());
    for to in all.to() {
        let sent = server.send_raw(&Envelope::new(all.from().cloned(), vec![to.clone()])?, &text);
        rejected.extend(sent.err().map(|error| format!("{to} ({error})")));
    }
    let list = csv_types::input::one_line(&rejected.join(", "));
    ensure!(rejected.len() < all.to().len(), "cannot deliver to the mail server for {list}");
    if !rejected.is_empty() {
        println!("the mail server has rejected {list}; the other recipients have got the mail");
    }
    Ok(())
}

/// A password never crosses the network in clear, so STARTTLS is required with one unless the server is on this host.
fn with_tls(server_url: &str) -> anyhow::Result<String> {
    let mut url = url::Url::parse(server_url).context("the mail server's URL is not understood")?;
    let host = url.host_str().unwrap_or_default().trim_matches(['[', ']']);
    let is_local =
        host == "localhost" || host.parse::<std::net::IpAddr>().is_ok_and(|address| address.is_loopback());
    if url.scheme() == "smtp" && url.password().is_some() && !is_local {
        // Without a port, `tls=required` would also mean another one.
        let port = url.port().or(url.query().is_none().then_some(25));
        url.set_port(port).ok().context("the mail server's URL has no host")?;
        url.set_query(Some("tls=required"));
    }
    Ok(url.into())
}

#[cfg(test)]
mod tests {
    #[test]
    fn a_password_needs_tls() {
        for (given, used) in [
            ("smtp://u:p@mail", "smtp://u:p@mail:25?tls=required"),
            ("smtp://u:p@mail?tls=opportunistic", "smtp://u:p@mail?tls=required"),
            ("smtp://u:p@127.0.0.1:2525", "smtp://u:p@127.0.0.1:2525"),
            ("smtps://u:p@mail", "smtps://u:p@mail"),
            ("smtp://mail", "smtp://mail"),
        ] {
            assert_eq!(super::with_tls(given).unwrap(), used);
        }
    }
}
