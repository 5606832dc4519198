//! Checks one password with PAM, for csvd: it reads a [`PasswordCheck`], and prints those of its groups that the user is in as JSON, or fails.
//! Without a password, it prints no groups for an account that is locked or has expired, and null for one that this host lacks.

use anyhow::{Context, bail};
use csv_api_client::web::PasswordCheck;
use nix::unistd::{Group, User, getgrouplist};
use nonstick::items::ItemsMut;
use nonstick::{AuthnFlags, ConversationAdapter, ErrorCode, PamShared, Transaction, TransactionBuilder};
use std::ffi::{CString, OsStr, OsString};
use std::time::Duration;

/// The name of the file in /etc/pam.d.
const SERVICE: &str = "csvfs";
/// pam_unix(8) waits about so long before it says that a password is wrong.
const FAIL_DELAY: Duration = Duration::from_secs(2);

struct Password(String);

impl ConversationAdapter for Password {
    fn prompt(&self, _question: impl AsRef<OsStr>) -> nonstick::Result<OsString> {
        Err(ErrorCode::ConversationError)
    }

    fn masked_prompt(&self, _question: impl AsRef<OsStr>) -> nonstick::Result<OsString> {
        Ok(self.0.clone().into())
    }

    fn error_msg(&self, message: impl AsRef<OsStr>) {
        eprintln!("{}", message.as_ref().display());
    }

    fn info_msg(&self, _message: impl AsRef<OsStr>) {}
}

/// Which of these groups the user is in.
fn groups_of(user: &str, groups: &[String]) -> anyhow::Result<Vec<String>> {
    let Some(account) = User::from_name(user)? else { return Ok(Vec::new()) };
    let own = getgrouplist(&CString::new(user)?, account.gid)?;
    let names = own.into_iter().filter_map(|gid| Some(Group::from_gid(gid).ok()??.name));
    Ok(names.filter(|name| groups.contains(name)).collect())
}

/// Fails if that cannot be found out now, as while a directory service is unavailable.
fn standing(user: &str, from: &str, groups: &[String]) -> anyhow::Result<Option<Vec<String>>> {
    if User::from_name(user)?.is_none() {
        return Ok(None);
    }
    let mut pam = TransactionBuilder::new_with_service(SERVICE)
        .username(user)
        .build(Password(String::new()).into_conversation())?;
    pam.items_mut().set_remote_host(Some(from.as_ref()))?;
    let is_valid = match pam.account_management(AuthnFlags::DISALLOW_NULL_AUTHTOK) {
        Err(error @ (ErrorCode::AuthInfoUnavailable | ErrorCode::SystemError)) => bail!(error),
        outcome => outcome.is_ok(),
    };
    // `passwd -l` only marks the password, which PAM's account rules ignore.
    let shadow = std::process::Command::new("getent").args(["--", "shadow", user]).output()?.stdout;
    let is_locked = shadow
        .split(|byte| *byte == b':')
        .nth(1)
        .is_some_and(|hash| hash.starts_with(b"!") && hash.contains(&b'$'));
    Ok(Some(if is_valid && !is_locked { groups_of(user, groups)? } else { Vec::new() }))
}

fn main() -> anyhow::Result<()> {
    let line = std::io::stdin()
        .lines()
        .next()
        .context("this program is started by csvd; do not run it directly")??;
    let PasswordCheck { user, password, from, groups } = serde_json::from_str(&line)?;
    let Some(password) = password else {
        println!("{}", serde_json::to_string(&standing(&user, &from, &groups)?)?);
        return Ok(());
    };
    // Else the network could try passwords of every account, root's too, and have each of them locked.
    if groups_of(&user, &groups)?.is_empty() {
        std::thread::sleep(FAIL_DELAY);
        bail!("there is no such user in a group that has a role");
    }
    let mut pam = TransactionBuilder::new_with_service(SERVICE)
        .username(&user)
        .build(Password(password).into_conversation())?;
    pam.items_mut().set_remote_host(Some(from.as_ref()))?;
    pam.authenticate(AuthnFlags::DISALLOW_NULL_AUTHTOK)?;
    pam.account_management(AuthnFlags::DISALLOW_NULL_AUTHTOK)?;
    // A directory service brings the groups up to date at a sign-in.
    println!("{}", serde_json::to_string(&groups_of(&user, &groups)?)?);
    Ok(())
}
