//! `csvctl subvolume`.

use crate::api::{Api, path};
use crate::output::{or_dash, size};
use csv_api_client::model::{Subvolume, SubvolumeSpec};
use csv_types::input::Unit;

#[derive(Debug, clap::Subcommand)]
pub(crate) enum SubvolumeCommand {
    /// Create a subvolume, which appears as /ClusterStorage/NAME on all nodes.
    Create {
        /// Name of the subvolume.
        name: String,
        /// The volume that holds it; optional if there is only one.
        #[arg(long)]
        volume: Option<String>,
        /// Size limit, such as 500G [default: none].
        #[arg(long, value_parser = Unit::Mib.parser::<u32>())]
        size: Option<u32>,
    },
    /// List the subvolumes with their limits and used space.
    List,
    /// Change the size limit. A limit below the used space only stops growth.
    Resize {
        /// Name of the subvolume.
        name: String,
        /// Size limit, such as 500G; 0 removes it.
        #[arg(value_parser = Unit::Mib.parser::<u32>())]
        size: u32,
    },
    /// Remove an empty subvolume.
    #[command(visible_alias = "delete")]
    Remove {
        /// Name of the subvolume.
        name: String,
    },
}

pub(crate) fn run(command: SubvolumeCommand, api: &Api) -> anyhow::Result<()> {
    match command {
        SubvolumeCommand::Create { name, volume, size } => {
            let spec =
                SubvolumeSpec { volume: Some(crate::volume::select::volume(api, volume)?), size_mib: size };
            api.order("PUT", &path("subvolumes", &name, "?exists=false"), &spec).map(drop)
        }
        SubvolumeCommand::Resize { name, size } => api
            .order(
                "PUT",
                &path("subvolumes", &name, ""),
                &SubvolumeSpec { volume: None, size_mib: Some(size) },
            )
            .map(drop),
        SubvolumeCommand::Remove { name } => {
            let change = api.order("DELETE", &path("subvolumes", &name, ""), &())?;
            anyhow::ensure!(change.changed, "there is no subvolume {name:?}; see `csvctl subvolume list`");
            Ok(())
        }
        SubvolumeCommand::List => api.print(
            api.get("/v1/subvolumes")?,
            ["SUBVOLUME", "VOLUME", "SIZE", "USED", "WARNING"],
            |it: Subvolume| {
                let [limit, used] =
                    [it.size_bytes, it.used_bytes].map(|bytes| or_dash(bytes.map(size).as_ref()));
                [it.name, it.volume, limit, used, or_dash(it.warning.as_ref())]
            },
        ),
    }
}
