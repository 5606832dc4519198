//! Checks one password with PAM, for csvd: it reads a [`SignIn`], and prints the user's groups as JSON or fails.

use anyhow::{Context, bail};
use csv_admin::model::SignIn;
use nix::unistd::{Group, User, getgrouplist};
use nonstick::{AuthnFlags, ConversationAdapter, ErrorCode, Transaction, TransactionBuilder};
use std::ffi::{CString, OsStr, OsString};

/// The name of the file in /etc/pam.d.
const SERVICE: &str = "csvfs";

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

fn main() -> anyhow::Result<()> {
    let line = std::io::stdin().lines().next().context("csvd starts this program")??;
    let SignIn::Password { user, password } = serde_json::from_str(&line)? else {
        bail!("there is no password")
    };
    let name = CString::new(user.clone())?;
    let mut pam = TransactionBuilder::new_with_service(SERVICE)
        .username(&user)
        .build(Password(password).into_conversation())?;
    pam.authenticate(AuthnFlags::DISALLOW_NULL_AUTHTOK)?;
    pam.account_management(AuthnFlags::DISALLOW_NULL_AUTHTOK)?;
    let account = User::from_name(&user)?.context("PAM knows a user who has no account")?;
    let groups: Vec<String> = getgrouplist(&name, account.gid)?
        .into_iter()
        .filter_map(|gid| Some(Group::from_gid(gid).ok()??.name))
        .collect();
    println!("{}", serde_json::to_string(&groups)?);
    Ok(())
}
