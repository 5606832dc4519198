//! `csvctl web` and `csvctl token`: who gets at API and console from the network (docs/console.md).

use crate::api::Api;
use crate::args::key_value;
use crate::output::rfc3339;
use anyhow::{Context, Result, ensure};
use csv_admin::model::{Certificate, Credential, NewToken, Role, Token, Web, WebSpec};
use csv_admin::rest::segment;
use csv_admin::text::word;
use std::path::{Path, PathBuf};

const PATH: &str = "/v1/web";

#[derive(Debug, clap::Subcommand)]
pub(crate) enum WebCommand {
    /// Have every node serve API and console, or change how. What is not named stays as it is.
    Enable(EnableArgs),
    /// Serve them no more, which ends all sessions.
    Disable,
    /// How they are served, and who may sign in.
    Show,
    /// Print the certificate, for clients that are to trust it.
    Certificate,
}

#[derive(Debug, clap::Args)]
pub(crate) struct EnableArgs {
    /// A free address, which the cluster keeps on a node that works.
    #[arg(long, value_name = "IP/PREFIX")]
    address: Option<String>,
    /// A name for the cluster's own certificate, besides those of its nodes.
    #[arg(long, value_name = "DNS", conflicts_with = "certificate")]
    name: Option<Vec<String>>,
    /// The port; 7443 at first.
    #[arg(long)]
    port: Option<u16>,
    /// A certificate of your own with its chain, in PEM.
    #[arg(long, value_name = "FILE", requires = "key")]
    certificate: Option<PathBuf>,
    /// Its key, in PEM.
    #[arg(long, value_name = "FILE", requires = "certificate")]
    key: Option<PathBuf>,
    /// Give the members of a group a role: read, operate, administer, or none. A group of the provider has `oidc:` in front.
    #[arg(long, value_name = "GROUP=ROLE", value_parser = key_value)]
    role: Vec<(String, String)>,
    /// A session ends so many seconds after its sign-in.
    #[arg(long)]
    session_s: Option<u32>,
    /// A provider of OpenID Connect: JSON with issuer, client_id and client_secret.
    #[arg(long, value_name = "FILE")]
    oidc: Option<PathBuf>,
}

#[derive(Debug, clap::Subcommand)]
pub(crate) enum TokenCommand {
    /// Make a token, and print it this once.
    Create {
        /// The audit trail calls it so.
        name: String,
        /// read, operate or administer.
        #[arg(long, value_parser = role)]
        role: Role,
        /// For how long it is valid.
        #[arg(long, default_value_t = 365)]
        days: u16,
    },
    /// All tokens.
    List,
    /// End a token.
    Revoke {
        /// `csvctl token list` shows the names.
        name: String,
    },
}

fn role(text: &str) -> Result<Role> {
    serde_json::from_value(text.into())
        .ok()
        .with_context(|| format!("{text:?} is no role; there are read, operate and administer"))
}

fn read(path: &Path) -> Result<String> {
    std::fs::read_to_string(path).with_context(|| format!("cannot read {}", path.display()))
}

fn spec(args: EnableArgs, Web { mut roles, .. }: Web) -> Result<WebSpec> {
    for (group, given) in args.role {
        if given == "none" {
            roles.remove(&group)
        } else {
            roles.insert(group, role(&given)?)
        };
    }
    let own = |(chain, key): (PathBuf, PathBuf)| {
        anyhow::Ok(Certificate { chain_pem: read(&chain)?, key_pem: read(&key)? })
    };
    let provider =
        |path: PathBuf| serde_json::from_str(&read(&path)?).with_context(|| format!("in {}", path.display()));
    Ok(WebSpec {
        enabled: Some(true),
        port: args.port,
        address: args.address,
        roles: Some(roles),
        session_s: args.session_s,
        names: args.name,
        certificate: args.certificate.zip(args.key).map(own).transpose()?,
        oidc: args.oidc.map(provider).transpose()?,
    })
}

pub(crate) fn run(command: WebCommand, api: &Api) -> Result<()> {
    let web: Web = api.get(PATH)?;
    let spec = match command {
        WebCommand::Enable(args) => spec(args, web)?,
        WebCommand::Disable => WebSpec { enabled: Some(false), ..WebSpec::default() },
        WebCommand::Show => return show(api, web),
        WebCommand::Certificate => {
            ensure!(!web.certificate_pem.is_empty(), "there is none yet; `csvctl web enable` makes one");
            println!("{}", web.certificate_pem.trim_end());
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
            "every node serves API and console by HTTPS on port {}; a session lasts {} s",
            web.port, web.session_s
        );
        println!(
            "the certificate ends at {}; its SHA-256 is {}",
            rfc3339(web.certificate_ends_unix_ms),
            web.certificate_sha256
        );
        println!("OpenID Connect: {}\n", web.oidc_issuer.as_deref().unwrap_or("none"));
        api.print(web.roles.into_iter().collect(), ["GROUP", "ROLE"], |(group, role)| [group, word(role)])?;
    } else {
        println!("API and console are not served to the network; `csvctl web enable` changes that");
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
            api.print(api.get("/v1/tokens")?, ["TOKEN", "ROLE", "ENDS"], |token: Token| {
                [token.name, word(token.role), rfc3339(token.expires_unix_ms)]
            })?
        }
        TokenCommand::Revoke { name } => {
            let was_there = api.order("DELETE", &format!("/v1/tokens/{}", segment(&name)), &())?;
            ensure!(was_there, "there is no token {name:?}; see `csvctl token list`");
        }
    }
    Ok(())
}
