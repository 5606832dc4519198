//! Checks the recipients of alerts when they are set, so that a mistake does not first show when an alert is due.

use crate::Result;
use csv_admin::model::{Notifications, Problem};
use csv_types::input;
use lettre::message::Mailbox;

/// The configuration with one address in each entry of its list.
pub(crate) fn checked(mut to: Notifications) -> Result<Notifications> {
    if let Some(url) = &to.webhook {
        check_url("the webhook URL", url, &["https", "http"])?;
    }
    let Some(mail) = &mut to.mail else { return Ok(to) };
    let url = check_url("the mail server URL", &mail.server_url, &["smtp", "smtps"])?;
    let is_unknown = |mode: &str| url.scheme() == "smtp" && !["required", "opportunistic"].contains(&mode);
    if url.query_pairs().any(|(key, mode)| key == "tls" && is_unknown(&mode)) {
        return Err(Problem::invalid("the mail server URL takes only tls=required or tls=opportunistic"));
    }
    mail.to = mail.to.iter().flat_map(|list| input::mail_addresses(list)).map(str::to_owned).collect();
    if mail.to.is_empty() {
        return Err(Problem::invalid("mail needs a recipient address"));
    }
    let is_invalid =
        |address: &&String| address.contains(char::is_control) || address.parse::<Mailbox>().is_err();
    if let Some(address) = mail.to.iter().chain([&mail.from]).find(is_invalid) {
        return Err(Problem::invalid(format!("{address:?} is not a mail address, such as ops@example.org")));
    }
    Ok(to)
}

/// The error omits the URL, which may contain a password.
pub(crate) fn check_url(what: &str, text: &str, schemes: &[&str]) -> Result<url::Url> {
    let why = match url::Url::parse(text) {
        _ if text.contains(|c: char| c.is_whitespace() || c.is_control()) => {
            "it contains white space".to_owned()
        }
        Ok(url) if schemes.contains(&url.scheme()) && text.contains("://") && url.has_host() => {
            return Ok(url);
        }
        Ok(_) | Err(url::ParseError::RelativeUrlWithoutBase) => {
            format!("it must begin with {}:// and a host name", schemes.join(":// or "))
        }
        Err(error) => error.to_string(),
    };
    Err(Problem::invalid(format!("{what} is not valid: {why}")))
}

#[cfg(test)]
mod tests {
    use super::*;
    use csv_admin::model::Mail;

    fn recipients(server_url: &str, to: &str) -> Result<Vec<String>> {
        let mail = Mail { server_url: server_url.into(), from: "root@localhost".into(), to: vec![to.into()] };
        Ok(checked(Notifications { mail: Some(mail), ..Default::default() })?.mail.unwrap().to)
    }

    #[test]
    fn a_list_becomes_single_addresses() {
        let found = recipients("smtps://u:p@mail", "a@example.org; On call <b@example.org>").unwrap();
        assert_eq!(found, ["a@example.org", "On call <b@example.org>"]);
    }

    #[test]
    fn what_can_never_be_delivered_is_refused() {
        for to in [" ; ", "@", "ops", "a@example.org\r\nBcc:b@example.org"] {
            assert!(recipients("smtp://mail", to).is_err(), "{to:?}");
        }
        for url in [
            "mail",
            "mail:25",
            "smtp://",
            "https://mail",
            "smtp://u:hidden@mail:99999",
            "smtp://a b",
            "smtp://mail?tls=true",
        ] {
            assert!(!recipients(url, "a@example.org").unwrap_err().detail.contains("hidden"), "{url}");
        }
    }
}
