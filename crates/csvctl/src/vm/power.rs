//! `csvctl vm start`, `stop` and `remove`.

use crate::api::{Api, action, path};
use crate::output::either;
use crate::resource;
use anyhow::{Context, Result, ensure};
use csv_api_client::model::{self, Awaited, Resource, Vm, VmStop};
use csv_types::groups::{DOMAIN, MACHINE};
use serde_json::json;
use std::time::{Duration, Instant};

const SAVED_LIMIT: Duration = Duration::from_secs(15);

/// How the guest ends.
#[derive(Debug, Clone, Copy, Default, clap::Args)]
#[group(multiple = false)]
pub(crate) struct StopHow {
    /// Save the guest's state to a file next to its first disk; the next start resumes from it.
    #[arg(long)]
    save: bool,
    /// Power off the guest immediately, as in a power cut.
    #[arg(long)]
    kill: bool,
}

fn is_vm(of: &Resource) -> bool {
    [MACHINE, DOMAIN].contains(&of.kind.as_str())
}

/// Fetching the VM itself would query its guest, which may hang. That is done only to get the API's error.
pub(super) fn resource_of(api: &Api, name: &str) -> Result<Resource> {
    let found = api.get(&path("resources", name, ""));
    if !found.as_ref().is_ok_and(is_vm) {
        api.get::<Vm>(&path("vms", name, ""))?;
    }
    found
}

pub(super) fn switch(
    api: &Api,
    name: &str,
    verb: &str,
    body: &impl serde::Serialize,
    no_wait: bool,
) -> Result<()> {
    let without_group = match api.order("POST", &action("vms", name, verb, no_wait), body)?.task {
        _ if no_wait => return Ok(()),
        Some(task) => matches!(task.awaits, Some(Awaited::ResourceOnline(_) | Awaited::ResourceOffline(_))),
        None => {
            resource::show::fetch(api, Some(&resource_of(api, name)?.group))?
                .into_iter()
                .filter(is_vm)
                .count()
                > 1
        }
    };
    report(api, name, without_group)
}

/// A VM that was started or stopped without its group is reported as a resource; scripts rely on those fields.
pub(super) fn report(api: &Api, name: &str, without_group: bool) -> Result<()> {
    if without_group {
        resource::report(api, &resource_of(api, name)?)
    } else {
        super::show::report(api, name)
    }
}

pub(super) fn stop(api: &Api, name: &str, StopHow { save, kill }: StopHow, no_wait: bool) -> Result<()> {
    let how = save.then_some(model::StopHow::Save).or(kill.then_some(model::StopHow::Kill));
    // For the API, saving a stopped VM is a success. For csvctl it is an error.
    if let Some(verb) = how.map(csv_api_client::text::word) {
        let Resource { node, state, .. } = resource_of(api, name)?;
        ensure!(
            node.is_some() && !["offline", "failed", "unknown"].contains(&state.as_str()),
            "{name} is not running ({state}), so there is nothing to {verb}; `csvctl vm stop {name}` keeps it stopped"
        );
    }
    switch(api, name, "stop", &VmStop { how }, no_wait)?;
    if save && !no_wait && resource_of(api, name)?.kind == MACHINE { check_saved(api, name) } else { Ok(()) }
}

/// A guest that cannot be saved is stopped all the same. The API looks for saved states in the background.
fn check_saved(api: &Api, name: &str) -> Result<()> {
    let began = Instant::now();
    while !api.get::<Vm>(&path("vms", name, ""))?.saved {
        ensure!(
            began.elapsed() < SAVED_LIMIT,
            "{name} is off, but has no saved state, so its next start boots it; `csvctl events` shows why"
        );
        std::thread::sleep(SAVED_LIMIT / 50);
    }
    Ok(())
}

pub(super) fn reboot(api: &Api, name: &str) -> Result<()> {
    api.order("POST", &path("vms", name, "/reboot"), &())?;
    let group = resource::show::fetch(api, Some(&resource_of(api, name)?.group))?;
    report(api, name, group.into_iter().filter(is_vm).count() > 1)
}

pub(super) fn remove_with_disks(api: &Api, name: &str) -> Result<()> {
    let result = api.remove_with("vms", name, "?disks=true")?.result();
    let deleted: Vec<String> = serde_json::from_value(result["deleted"].clone())
        .with_context(|| format!("{name} was removed, but the reply does not list the deleted files"))?;
    let files =
        either(deleted.is_empty(), "", &format!("; these files were deleted: {}", deleted.join("; ")));
    api.show(&json!({ "name": name, "kept": [], "deleted": deleted }), || {
        format!("virtual machine {name} was removed{files}")
    })
}

pub(super) fn remove(api: &Api, name: &str) -> Result<()> {
    let mut properties = resource_of(api, name)?.properties;
    api.remove("vms", name)?;
    properties.retain(|key, value| key.starts_with("disk") && value.starts_with('/') || key == "definition");
    let files = Vec::from_iter(properties.into_values());
    let kept = either(files.is_empty(), "", &format!("; these files were kept: {}", files.join("; ")));
    api.show(&json!({ "name": name, "kept": files }), || format!("virtual machine {name} was removed{kept}"))
}
