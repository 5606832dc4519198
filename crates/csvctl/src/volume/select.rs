//! Which volume a command means.

use crate::api::Api;
use anyhow::{Context, bail};
use csv_admin::model::Volume;
use csv_types::config::LocalConfig;
use csv_types::input;
use std::path::Path;

/// The volume of that name, or the only one.
pub(super) fn volume(api: &Api, name: Option<String>) -> anyhow::Result<String> {
    let all: Vec<Volume> = api.get("/v1/volumes")?;
    choose(&Vec::from_iter(all.iter().map(|volume| volume.name.as_str())), name)
}

/// The same for node-local commands.
pub(super) fn local_volume(config: &LocalConfig, name: Option<String>) -> anyhow::Result<String> {
    choose(&Vec::from_iter(csv_host::node::database(config)?.volumes.keys().map(String::as_str)), name)
}

fn choose(names: &[&str], name: Option<String>) -> anyhow::Result<String> {
    if let Some(found) = name.as_ref().and_then(|name| input::find(names, name)) {
        return Ok(found.to_owned());
    }
    match (name, names) {
        (Some(name), []) => bail!("there is no volume \"{name}\": the cluster has none"),
        (Some(name), names) => bail!("there is no volume \"{name}\"; volumes: {}", names.join(", ")),
        (None, [only]) => Ok((*only).to_owned()),
        (None, []) => {
            bail!(
                "the cluster has no volumes; create one with `csvctl volume create` and add it with `csvctl volume add`"
            )
        }
        (None, names) => bail!("there are several volumes ({}); select one with --volume", names.join(", ")),
    }
}

/// A volume and a path relative to it. A path under the mount directory names its volume. On a node, symbolic links are followed.
pub(crate) fn locate(api: &Api, path: &Path, name: Option<String>) -> anyhow::Result<(String, String)> {
    let whole = api.local.as_ref().and_then(|_| path.canonicalize().ok()).unwrap_or_else(|| path.to_owned());
    let mut parts =
        whole.strip_prefix(api.local.clone().unwrap_or_default().mount_dir).unwrap_or(Path::new("")).iter();
    let (name, below) = match parts.next() {
        Some(first) => (Some(first.to_string_lossy().into_owned()), parts.as_path()),
        None => (name, path.strip_prefix("/").unwrap_or(path)),
    };
    Ok((volume(api, name)?, below.to_str().context("the path must be valid UTF-8")?.to_owned()))
}
