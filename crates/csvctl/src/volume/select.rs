//! Which volume a command means.

use crate::api::Api;
use anyhow::{Context, bail};
use csv_api_client::model::Volume;
use csv_types::config::LocalConfig;
use csv_types::input;
use std::path::Path;

/// The volume of that name, or the only one.
pub(crate) fn volume(api: &Api, name: Option<String>) -> anyhow::Result<String> {
    among(&api.get::<Vec<Volume>>("/v1/volumes")?, name)
}

fn among(all: &[Volume], name: Option<String>) -> anyhow::Result<String> {
    let renamed = |typed: &str| {
        all.iter().find(|it| input::find(it.renamed_to.iter().chain(&it.old_names), typed).is_some())
    };
    let is_label = |typed: &str| all.iter().any(|volume| volume.name == typed);
    let name = name.map(|typed| {
        renamed(&typed).filter(|_| !is_label(&typed)).map_or(typed, |volume| volume.name.clone())
    });
    choose(&Vec::from_iter(all.iter().map(|volume| volume.name.as_str())), name)
}

/// The same for node-local commands.
pub(super) fn local_volume(config: &LocalConfig, name: Option<String>) -> anyhow::Result<String> {
    let db = csv_node_tools::node::database(config)?;
    let name = name.map(|typed| db.find_volume(&typed).map_or(typed, |volume| volume.name.clone()));
    choose(&Vec::from_iter(db.volumes.keys().map(String::as_str)), name)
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
    let all: Vec<Volume> = api.get("/v1/volumes")?;
    let below = below.to_str().context("the path must be valid UTF-8")?;
    match name
        .as_ref()
        .and_then(|name| Some((all.iter().find(|volume| volume.subvolumes.contains(name))?, name)))
    {
        Some((volume, subvolume)) => Ok((volume.name.clone(), format!("{subvolume}/{below}"))),
        None => Ok((among(&all, name)?, below.to_owned())),
    }
}
