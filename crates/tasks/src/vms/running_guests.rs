//! The guests and services that run from volumes, for the commands that would take their storage away.

use super::proxmox;
use crate::node::names;
use crate::{Backend, Result};
use csv_api_client::model::ProblemKind;
use csv_api_client::model::{FileHolder, Problem, Remedy};
use csv_cluster::db::Volume;
use csv_file_helper::services;
use csv_requests::request;
use std::collections::BTreeSet;
use std::time::Duration;

const SCAN_LIMIT: Duration = Duration::from_secs(15);

/// Refuses `action` if a guest that `counts` has files open on one of `volumes`, or a guest of Proxmox VE runs from one, or if a
/// node cannot tell. `with_services` adds the cluster's other resources.
pub fn refuse_under<'a>(
    node: &dyn Backend,
    action: &str,
    volumes: impl IntoIterator<Item = &'a Volume>,
    counts: impl Fn(&str, &FileHolder) -> bool,
    with_services: bool,
) -> Result<()> {
    let (mut guests, mut services, mut unknown) = (BTreeSet::new(), BTreeSet::new(), BTreeSet::new());
    for volume in volumes {
        let open = node.ask(request::OpenFiles { volume: volume.name.clone(), limit: SCAN_LIMIT })?;
        let of_proxmox = proxmox::running_from(node, &*node.db()?, &volume.name);
        // Proxmox VE's own names are better, and include its containers.
        let counted = open.guests().filter(|(guest, holder)| {
            counts(guest, holder) && (of_proxmox.is_empty() || holder.name != "kvm")
        });
        guests.extend(counted.map(|(guest, holder)| format!("{guest} on {}", holder.node)));
        guests.extend(of_proxmox);
        if with_services {
            match services::running_from(&*node.db()?, &node.config().mount_dir, &volume.name, &open) {
                Ok(found) => services.extend(found),
                Err(why) => drop(unknown.insert(format!("{} ({why})", volume.directory()))),
            }
        }
        unknown
            .extend(open.unknown_nodes.iter().map(|silent| format!("{} ({})", silent.node, silent.reason)));
    }
    let told = |names: &BTreeSet<String>| names::told(names.iter().map(String::as_str));
    let kind = match (guests.is_empty(), services.is_empty()) {
        (false, false) => "guests and services",
        (true, false) => "services",
        (_, true) => "guests",
    };
    guests.extend(services);
    let (why, next) = if !guests.is_empty() {
        (
            format!("these running {kind} would lose their storage: {}", told(&guests)),
            "Shut them down first, or {}.",
        )
    } else if !unknown.is_empty() {
        (format!("guests or services may be running on {}", told(&unknown)), "Try again, or {}.")
    } else {
        return Ok(());
    };
    Err(Problem::new(ProblemKind::Conflict, format!("cannot {action}: {why}"), next)
        .with_remedy(Remedy::DespiteGuests))
}
