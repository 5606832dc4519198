//! Where a command acts: on this host, on a node of a lab, or on a cluster at a URL.

use crate::api::Api;
use crate::args::read_file;
use anyhow::{Context, anyhow, bail, ensure};
use csv_api_client::https::Https;
use csv_api_client::rest::Client;
use csv_types::config::{LocalConfig, NodeFile};
use std::ffi::OsString;
use std::fs;
use std::io::ErrorKind;
use std::path::{Path, PathBuf};

#[derive(Debug, Clone, clap::Args)]
pub(crate) struct Target {
    /// Configuration file of the node.
    #[arg(long, global = true, default_value = "/etc/csv/csv.toml", value_name = "FILE")]
    pub(crate) config: PathBuf,
    /// Act on this lab instead of this host. If this host is not a cluster node and has only one lab, that
    /// lab is the default.
    #[arg(long, global = true, value_name = "NAME")]
    lab: Option<String>,
    /// Act on this node of the lab.
    #[arg(long, global = true, value_name = "NODE", default_value = "n1")]
    on: String,
    /// Manage the cluster at this address, such as `https://cluster.example.org:7443`.
    #[arg(long, global = true)]
    url: Option<String>,
    /// With --url, the file that holds the API token [default: the token in `CSVCTL_TOKEN`].
    #[arg(long, global = true, value_name = "FILE")]
    token_file: Option<PathBuf>,
    /// With --url, trust the certificates in this PEM file instead of this host's authorities.
    #[arg(long, global = true, value_name = "FILE")]
    ca_file: Option<PathBuf>,
}

impl Target {
    pub(crate) fn is_remote(&self) -> bool {
        self.url.is_some()
    }

    pub(crate) fn api(&self, json: bool) -> anyhow::Result<Api> {
        let Some(url) = &self.url else { return Ok(Api::local(self.enter()?, json)) };
        ensure!(self.lab.is_none(), "--url and --lab both name a cluster; use only one of them");
        let token = match &self.token_file {
            Some(path) => read_file(path)?,
            None => std::env::var("CSVCTL_TOKEN").ok().context("--url needs a token from `csvctl token create`; pass it with --token-file or in CSVCTL_TOKEN")?,
        };
        let authority = self.ca_file.as_deref().map(read_file).transpose()?;
        Ok(Api::new(
            Client::remote(Https::new(url, csv_types::input::trim(&token), authority.as_deref())?),
            None,
            json,
        ))
    }

    /// The lab that was named. Every node-local command asks for it, so none acts here when another cluster is meant.
    pub(crate) fn lab(&self) -> anyhow::Result<Option<&str>> {
        ensure!(
            self.url.is_none(),
            "this command acts on the host where it runs; run it on the node, without --url"
        );
        ensure!(self.token_file.is_none() && self.ca_file.is_none(), "--token-file and --ca-file need --url");
        Ok(self.lab.as_deref())
    }

    /// Goes where the command is to act: into a lab's node if one is named, or if this host is no cluster node and
    /// one lab runs. Then reads the configuration there.
    pub(crate) fn enter(&self) -> anyhow::Result<LocalConfig> {
        let implied = || -> Option<String> {
            let here = std::env::var_os("CSV_NODE").is_some() || self.config.exists();
            match csv_lab::names().ok()?.as_slice() {
                [only] if !here => Some(only.clone()),
                _ => None,
            }
        };
        if let Some(name) = self.lab()?.map(str::to_owned).or_else(implied) {
            self.go_to(&name)?;
        }
        load_config(&self.config)
    }

    /// Goes into a lab's node only if a lab is named: for what concerns a machine that is no cluster node yet.
    pub(crate) fn enter_named(&self) -> anyhow::Result<()> {
        match self.lab()? {
            Some(name) => self.go_to(name),
            None => Ok(()),
        }
    }

    /// Runs this command anew as a process of the node, and ends with it: one that only enters the node's namespaces can start no
    /// thread any more. Returns when this is that process.
    fn go_to(&self, lab: &str) -> anyhow::Result<()> {
        if let (Ok(here), Ok(node)) = (std::env::var("CSV_LAB"), std::env::var("CSV_NODE")) {
            if (here.as_str(), node.as_str()) != (lab, self.on.as_str()) {
                bail!(
                    "already running on node {node} of lab {here}; exit it to act on {} of lab {lab}",
                    self.on
                );
            }
            return Ok(());
        }
        let args: Vec<OsString> = std::env::args_os().skip(1).collect();
        let status = csv_lab::exec_csvctl(&csv_lab::Lab::load(lab)?, &self.on, &args)?;
        std::process::exit(status.into());
    }
}

pub(crate) fn load_config(path: &Path) -> anyhow::Result<LocalConfig> {
    let text = fs::read(path).map_err(|e| {
        if e.kind() != ErrorKind::NotFound {
            return anyhow!("cannot read {}: {e}; run csvctl as root", path.display());
        }
        let labs = csv_lab::names().unwrap_or_default();
        let labs = match labs.as_slice() {
            [] => "or create a lab with `csvctl lab up`".to_owned(),
            names => format!("or select one of the labs ({}) with --lab", names.join(", ")),
        };
        let path = path.display();
        anyhow!("{path} does not exist, so this host is not a cluster node; specify the file with --config, {labs}")
    })?;
    Ok(NodeFile::parse(&text).with_context(|| format!("in {}", path.display()))?.local)
}
