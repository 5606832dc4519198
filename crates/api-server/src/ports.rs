//! Refuses a TCP port that another service of the cluster already listens on.

use crate::Result;
use csv_api_client::model::Problem;
use csv_cluster::db::{ClusterDb, Settings};
use csv_types::config::PORTS_PER_VOLUME;

/// The name of the console's port in [`check`].
pub(crate) const WEB: &str = "the port of the API and the console";

/// Checks the port named `changed`, a setting or [`WEB`], against all others. Each volume has its own control and SMB port.
pub(crate) fn check(
    changed: &str,
    db: &ClusterDb,
    settings: &Settings,
    cluster_port: u16,
    web_port: Option<u16>,
) -> Result<()> {
    let mut ports = vec![("cluster_port", cluster_port, String::new())];
    ports.extend(web_port.map(|port| (WEB, port, String::new())));
    for (name, first) in [("control_port", settings.control_port), ("smb_port", settings.smb_port)] {
        ports.push((name, first, String::new()));
        ports.extend(db.volumes.values().map(|volume| {
            let port = first.saturating_add(volume.index.saturating_mul(PORTS_PER_VOLUME));
            (name, port, format!(" of volume {}", volume.name))
        }));
    }
    let (own, others): (Vec<_>, Vec<_>) = ports.into_iter().partition(|(name, ..)| *name == changed);
    for (_, port, of) in own {
        if let Some((other, _, of_other)) = others.iter().find(|other| other.1 == port) {
            return Err(Problem::invalid(format!(
                "{changed}{of} cannot be {port}: that is {other}{of_other}; choose another port"
            )));
        }
    }
    Ok(())
}
