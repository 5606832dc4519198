//! `csvctl domain`: the Active Directory verbs of a `NetworkName`, without a password on the command line.

use crate::api::{Api, path};
use crate::output::{either, facts, merged};
use anyhow::{Context as _, Result, ensure};
use csv_api_client::model::{Control, Output};
use serde_json::{Value, json};
use std::io::{IsTerminal, Read};

const PASSWORD_BYTES_MAX: u64 = 4096;

#[derive(Debug, clap::Subcommand)]
pub(crate) enum DomainCommand {
    /// Create the computer account of a network name. Repeat this after a change of its aliases.
    Join {
        #[command(flatten)]
        admin: Admin,
        /// Organizational unit for the account, such as Servers/Files or a distinguished name.
        #[arg(long)]
        ou: Option<String>,
        /// Take over an existing account of this name. Any other computer that uses it loses its membership.
        #[arg(long)]
        replace: bool,
    },
    /// Delete the computer account, its secret and its DNS records.
    Leave(Admin),
    /// Check the computer account and each registration of the name. Exits with 1 if there is a warning.
    Check(Name),
    /// Change the machine password now. It also changes automatically every week.
    ChangePassword(Name),
}

#[derive(Debug, clap::Args)]
pub(crate) struct Name {
    /// Name of the NetworkName resource.
    resource: String,
}

#[derive(Debug, clap::Args)]
pub(crate) struct Admin {
    #[command(flatten)]
    name: Name,
    /// Domain user who may manage computer accounts. The password is read from the terminal or from standard input.
    #[arg(long, default_value = "Administrator")]
    user: String,
}

impl Admin {
    fn credentials(&self) -> Result<Value> {
        let password = if std::io::stdin().is_terminal() {
            rpassword::prompt_password(format!("Password of {}: ", self.user))
                .context("cannot read the password")?
        } else {
            let mut bytes = Vec::new();
            std::io::stdin()
                .take(PASSWORD_BYTES_MAX)
                .read_to_end(&mut bytes)
                .context("cannot read the password")?;
            csv_types::input::decode(&bytes)
                .context("cannot read the password")?
                .lines()
                .next()
                .unwrap_or_default()
                .to_owned()
        };
        Ok(json!({ "user": self.user, "password": password }))
    }
}

pub(crate) fn run(command: &DomainCommand, api: &Api) -> Result<()> {
    let (name, verb, arguments) = match command {
        DomainCommand::Join { admin, ou, replace } => (
            &admin.name,
            "join-domain",
            merged(admin.credentials()?, json!({ "ou": ou, "replace": replace })),
        ),
        DomainCommand::Leave(admin) => (&admin.name, "leave-domain", admin.credentials()?),
        DomainCommand::Check(name) => (name, "check", json!({})),
        DomainCommand::ChangePassword(name) => (name, "change-password", json!({})),
    };
    let control = Control { verb: verb.to_owned(), arguments: serde_json::from_value(arguments)? };
    let Output { output: status } =
        api.call("POST", &path("resources", &name.resource, "/control"), &control)?;
    let text = |value: &Value| value.as_str().unwrap_or_default().to_owned();
    let warnings: Vec<_> =
        status["warnings"].as_array().into_iter().flatten().map(|it| ("warning", text(it))).collect();
    let rows = ["name", "domain", "workgroup"].map(|field| (field, text(&status[field]))).into_iter();
    let joined = ("joined", either(status["joined"] == true, "yes", "no"));
    api.show(&status, || facts(rows.chain([joined]).chain(warnings.clone())))?;
    ensure!(verb != "check" || warnings.is_empty(), "{} has warnings", name.resource);
    Ok(())
}
