//! Checks the recipients of alerts when they are set, so that a mistake does not first show when an alert is due.

use crate::Result;
use csv_api_client::model::{Notifications, Problem};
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

/// Stands for the stored password, in what is shown and in what is sent back.
const HIDDEN: &str = "********";

fn with_password(server_url: &str, password: Option<&str>) -> Option<String> {
    let mut url = url::Url::parse(server_url).ok().filter(|url| url.password().is_some())?;
    url.set_password(password).ok().map(|()| url.into())
}

pub(crate) fn without_password(mut to: Notifications) -> Notifications {
    if let Some(mail) = &mut to.mail {
        mail.server_url = with_password(&mail.server_url, Some(HIDDEN)).unwrap_or(mail.server_url.clone());
    }
    to
}

/// Puts the stored password back. It stays with its server, or a changed URL could send it to another.
pub(crate) fn with_stored_password(mut to: Notifications, stored: &Notifications) -> Result<Notifications> {
    let is_hidden = |url: &str| url::Url::parse(url).is_ok_and(|url| url.password() == Some(HIDDEN));
    if let Some(mail) = to.mail.as_mut().filter(|mail| is_hidden(&mail.server_url)) {
        let same = stored
            .mail
            .as_ref()
            .filter(|old| with_password(&old.server_url, Some(HIDDEN)) == Some(mail.server_url.clone()));
        let old = same.ok_or_else(|| {
            Problem::invalid("the mail server URL has changed, so enter its password again")
        })?;
        mail.server_url.clone_from(&old.server_url);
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
    use csv_api_client::model::Mail;

    fn recipients(server_url: &str, to: &str) -> Result<Vec<String>> {
        let mail = Mail { server_url: server_url.into(), from: "root@localhost".into(), to: vec![to.into()] };
        Ok(checked(Notifications { mail: Some(mail), ..Default::default() })?.mail.unwrap().to)
    }

    #[test]
    fn the_password_is_hidden_and_survives_an_edit_of_the_recipients() {
        let of = |url: &str| Notifications {
            mail: Some(Mail { server_url: url.into(), from: "a@x".into(), to: Vec::new() }),
            ..Default::default()
        };
        let stored = of("smtps://u:secret@mail");
        let shown = without_password(stored.clone());
        assert_eq!(shown, of("smtps://u:********@mail"));
        assert_eq!(with_stored_password(shown, &stored).unwrap(), stored);
        assert!(with_stored_password(of("smtps://u:********@other"), &stored).is_err());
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
