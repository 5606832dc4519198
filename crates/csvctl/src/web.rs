//! `csvctl web` and `csvctl token`: who gets at API and console from the network (docs/console.md).

use crate::api::Api;
use crate::args::{key_value, read_file};
use crate::output::{self, rfc3339};
use anyhow::{Context, Result, ensure};
use csv_api_client::model::{Certificate, Credential, NewToken, Role, Token, Web, WebSpec};
use csv_api_client::rest::segment;
use csv_api_client::text::word;
use csv_types::input::{self, Unit};
use serde_json::json;
use std::path::PathBuf;

const PATH: &str = "/v1/web";

#[derive(Debug, clap::Subcommand)]
pub(crate) enum WebCommand {
    /// Serve the API and the web console on every node, or change their configuration. Omitted options keep
    /// their values.
    Enable(EnableArgs),
    /// Stop serving the API and the web console on the network, and close all sessions.
    Disable,
    /// Show the web configuration and who may sign in.
    Show,
    /// Print the TLS certificate, so that clients can trust it.
    Certificate,
}

#[derive(Debug, clap::Args)]
pub(crate) struct EnableArgs {
    /// Unused IP address that the cluster keeps on a healthy node.
    #[arg(long, value_name = "IP/PREFIX")]
    address: Option<String>,
    /// DNS name to add to the cluster's own certificate, in addition to the node names.
    #[arg(long, value_name = "DNS", conflicts_with = "certificate")]
    name: Option<Vec<String>>,
    /// Replace the certificate with the cluster's own, with a new key.
    #[arg(long, conflicts_with = "certificate")]
    new_key: bool,
    /// HTTPS port; initially 7443.
    #[arg(long)]
    port: Option<u16>,
    /// Custom certificate with its chain, in PEM format.
    #[arg(long, value_name = "FILE", requires = "key")]
    certificate: Option<PathBuf>,
    /// Private key of the certificate, in PEM format.
    #[arg(long, value_name = "FILE", requires = "certificate")]
    key: Option<PathBuf>,
    /// Assign a role to the members of a group: read, operate, administer or none. Prefix OpenID Connect
    /// groups with `oidc:`.
    #[arg(long, value_name = "GROUP=ROLE", value_parser = key_value)]
    role: Vec<(String, String)>,
    /// Session lifetime in seconds, counted from sign-in.
    #[arg(long, value_parser = Unit::Seconds.parser::<u32>())]
    session_s: Option<u32>,
    /// OpenID Connect provider: a JSON file with issuer, client_id and client_secret.
    #[arg(long, value_name = "FILE")]
    oidc: Option<PathBuf>,
}

#[derive(Debug, clap::Subcommand)]
pub(crate) enum TokenCommand {
    /// Create an API token and print it. It is shown only once.
    Create {
        /// Name of the token, as shown in the audit trail.
        name: String,
        /// Role: read, operate or administer.
        #[arg(long, value_parser = role)]
        role: Role,
        /// Lifetime in days.
        #[arg(long, default_value_t = 365, value_parser = Unit::Days.parser::<u16>())]
        days: u16,
    },
    /// List the API tokens.
    List,
    /// Revoke an API token.
    Revoke {
        /// Name of the token, from `csvctl token list`.
        name: String,
    },
}

fn role(text: &str) -> Result<Role> {
    serde_json::from_value(input::keyword(text).into())
        .ok()
        .with_context(|| format!("unknown role {text:?}; expected read, operate or administer"))
}

fn spec(args: EnableArgs) -> Result<WebSpec> {
    let edit = |(group, given): (String, String)| {
        Ok((group, (input::keyword(&given) != "none").then(|| role(&given)).transpose()?))
    };
    let own = |(chain, key): (PathBuf, PathBuf)| {
        anyhow::Ok(Certificate { chain_pem: read_file(&chain)?, key_pem: read_file(&key)? })
    };
    let provider = |path: PathBuf| {
        serde_json::from_str(&read_file(&path)?).with_context(|| format!("in {}", path.display()))
    };
    Ok(WebSpec {
        enabled: Some(true),
        port: args.port,
        address: args.address,
        roles: None,
        role_edits: args.role.into_iter().map(edit).collect::<Result<_>>()?,
        new_key: args.new_key,
        session_s: args.session_s,
        names: args.name,
        certificate: args.certificate.zip(args.key).map(own).transpose()?,
        oidc: args.oidc.map(provider).transpose()?,
    })
}

pub(crate) fn run(command: WebCommand, api: &Api) -> Result<()> {
    let web: Web = api.get(PATH)?;
    let spec = match command {
        WebCommand::Enable(args) => spec(args)?,
        WebCommand::Disable => WebSpec { enabled: Some(false), ..WebSpec::default() },
        WebCommand::Show => return show(api, web),
        WebCommand::Certificate => {
            ensure!(
                !web.certificate_pem.is_empty(),
                "there is no certificate yet; `csvctl web enable` creates one"
            );
            output::result(
                api.json,
                &json!({ "certificate_pem": web.certificate_pem }),
                web.certificate_pem.replace("\r\n", "\n").trim_end(),
            );
            return Ok(());
        }
    };
    api.order("PUT", PATH, &spec)?;
    show(api, api.get(PATH)?)
}

fn show(api: &Api, web: Web) -> Result<()> {
    if api.json {
        println!("{}", serde_json::to_string_pretty(&web)?);
    } else if web.enabled {
        println!(
            "every node serves the API and the console over HTTPS on port {}; sessions last {} s",
            web.port, web.session_s
        );
        println!(
            "the certificate expires at {}; its SHA-256 fingerprint is {}",
            rfc3339(web.certificate_ends_unix_ms),
            web.certificate_sha256
        );
        println!("OpenID Connect: {}\n", web.oidc_issuer.as_deref().unwrap_or("none"));
        api.print(web.roles.into_iter().collect(), ["GROUP", "ROLE"], |(group, role)| [group, word(role)])?;
    } else {
        println!("network access to the API and the console is disabled; enable it with `csvctl web enable`");
    }
    Ok(())
}

pub(crate) fn run_token(command: TokenCommand, api: &Api) -> Result<()> {
    match command {
        TokenCommand::Create { name, role, days } => {
            let made: Credential =
                api.call("POST", "/v1/tokens", &NewToken { name, role, valid_days: days })?;
            println!("{}", if api.json { serde_json::to_string(&made)? } else { made.token });
        }
        TokenCommand::List => {
            api.print(api.get("/v1/tokens")?, ["TOKEN", "ROLE", "EXPIRES"], |token: Token| {
                [token.name, word(token.role), rfc3339(token.expires_unix_ms)]
            })?
        }
        TokenCommand::Revoke { name } => {
            let was_there = api.order("DELETE", &format!("/v1/tokens/{}", segment(&name)), &())?.changed;
            ensure!(was_there, "there is no token {name:?}; see `csvctl token list`");
        }
    }
    Ok(())
}
