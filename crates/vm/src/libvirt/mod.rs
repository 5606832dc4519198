//! `LibvirtDomain`: a guest of libvirt that the cluster starts, watches, moves and starts again, and that virsh,
//! virt-manager and Cockpit see as always.
//!
//! | module | is |
//! | --- | --- |
//! | `definition` | the domain's XML: what the cluster has to know of it, and whether every node can run it |
//! | `virsh` | asking libvirt, its log, and QEMU's process |
//! | `domain` | the state, and the entry points |
//! | `live` | keeps the definition on the disks that the guest writes |
//! | `xml`, `hotplug`, `mirror` | changes of devices, and disk moves |
//! | `tpm` | keeps the state of an emulated TPM on a volume |
//! | `moves` | live migration |
//! | `control`, `stats` | verbs |
//!
//! # Who has the definition
//!
//! The cluster: it is a file on a volume, beside the domain's disk, so that any node can start it. libvirt only runs
//! the domain, as one that is *transient*: when it ends, or its node loses power, libvirt knows nothing of it any
//! more. So no node has an old definition that somebody could start, and nothing starts by itself at boot. Who
//! changes the domain with `virsh edit` or a screen has libvirt keep a definition all the same: the next thorough
//! look writes it to the file, and takes it from libvirt again. A domain of libvirt that runs already comes into the
//! cluster in just this way.
//!
//! # Nothing runs twice
//!
//! QEMU locks its images, and csvfs has these locks between all nodes. A definition that would take the locks away
//! (`shareable`, arguments of one's own for QEMU) or has a disk elsewhere is refused. The rest is so that these
//! locks are never needed:
//!
//! | what happens | what follows |
//! | --- | --- |
//! | the resource host ends while virsh works for it | the next one ends that virsh, and then looks what there is |
//! | it ends between its note and the start | what runs is taken over, else the domain is started anew |
//! | libvirt ends, or hangs | the guest goes on; QEMU's process is looked at, and killed when the domain has to end |
//! | the node is cut off | its lease ends, and with it the domain; the LUN refuses what it writes |
//! | the node loses power | nothing is left there |
//! | somebody ends it with virsh | it has failed, and is started again; `csvctl vm stop` keeps it off |
//! | somebody moves it with virsh | it has failed here, and the locks refuse a start anywhere but where it runs |
//!
//! # Live migration
//!
//! The verbs are those of `VirtualMachine` (see [`super::qemu`]), and so is the rule that the target lets the guest go
//! on only when its node owns the group: libvirt leaves it paused there (`--suspend`). libvirt ends the source's QEMU
//! by itself; a guest that has to be taken back is sent back.

mod agent;
mod control;
mod counters;
mod definition;
mod domain;
mod hotplug;
mod inodes;
mod live;
mod mirror;
mod moves;
mod stats;
#[cfg(test)]
mod tests;
mod tpm;
mod virsh;
mod vlan;
pub(crate) mod xml;

use csv_resource_api::api::{Context, Failure, Form, Resource, ResourceType, Spec, TypeInfo};
use csv_resource_api::settings::{Properties, flag, number, optional, path, required, text, words};
use std::path::{Path, PathBuf};
use std::time::Duration;

pub use definition::{Definition, edit, write};
pub use mirror::check_move;
pub use tpm::xml::Tpm;
pub use virsh::{CONFIG, GRAMMAR, SHARED_KEY};
pub use xml::{Holes, changed, devices, moved};

/// How nodes reach each other's libvirt, unless the resource says otherwise. ssh must not ask anything.
const URI: &str = "qemu+ssh://NODE/system?no_tty=1";

/// The type `LibvirtDomain`, as the module's text describes it.
#[derive(Debug, Clone, Default)]
pub struct LibvirtDomain {
    place: virsh::Place,
}

/// What the properties say.
#[derive(Debug, Clone)]
struct Settings {
    definition: PathBuf,
    memory_mib: u64,
    cpus: u64,
    shutdown_timeout: Duration,
    /// A guest that shuts itself down stays off.
    stays_shut_down: bool,
    uri: String,
    /// Unless it is set, memory passes through the connection to the other libvirt, which SSH encrypts.
    tls: Option<bool>,
    bandwidth_mib: u64,
    startable: Result<(), Failure>,
}

impl Settings {
    fn read(properties: &Properties) -> Result<Settings, String> {
        let uri = text(properties, "migration_uri").unwrap_or(URI).to_owned();
        if !uri.contains("NODE") && !uri.contains("ADDRESS") {
            return Err(format!(
                "migration_uri \"{uri}\" is the same for every node; include NODE or ADDRESS in it"
            ));
        }
        Ok(Settings {
            definition: path(properties, "definition").ok_or("definition: not set")?,
            memory_mib: number(properties, "memory_mib", 1024),
            cpus: number(properties, "cpus", 1),
            shutdown_timeout: Duration::from_secs(number(properties, "shutdown_timeout_s", 120)),
            stays_shut_down: text(properties, "on_guest_shutdown") == Some("stay"),
            uri,
            startable: crate::template::check_startable(properties),
            tls: text(properties, "migration_tls").map(|_| flag(properties, "migration_tls", false)),
            bandwidth_mib: number(properties, "migration_bandwidth_mib", 0),
        })
    }
}

impl ResourceType for LibvirtDomain {
    fn info(&self) -> TypeInfo {
        let sized =
            |name, max, default, help| optional(name, Form::Number { min: 1, max }, Some(default), help);
        let properties = vec![
            required(
                "definition",
                Form::Path,
                "domain XML file on a cluster volume; changes made with virsh edit are saved to it",
            ),
            crate::template::property(),
            sized("memory_mib", 16 << 20, "1024", "memory that the cluster accounts for, in MiB"),
            sized("cpus", 512, "1", "number of CPUs that the cluster accounts for"),
            optional(
                "shutdown_timeout_s",
                Form::Number { min: 0, max: 86_400 },
                Some("120"),
                "how long the guest may take to shut down before it is powered off, in seconds",
            ),
            optional(
                "on_guest_shutdown",
                words(&["restart", "stay"]),
                Some("restart"),
                "action when the guest shuts itself down: restart treats it as failed and restarts it; \
                 stay leaves it off, with the resource online until it is taken offline",
            ),
            optional(
                "migration_uri",
                Form::Text,
                Some(URI),
                "URI for connecting to libvirt on another node; NODE and ADDRESS are replaced by that node's name and address",
            ),
            optional(
                "migration_tls",
                Form::Bool,
                None,
                "send guest memory directly instead of through migration_uri: true with TLS (needs /etc/pki/qemu on every node), false in clear",
            ),
            optional(
                "migration_bandwidth_mib",
                Form::Number { min: 0, max: 1 << 20 },
                Some("0"),
                "bandwidth limit for live migration, in MiB/s; 0 uses libvirt's default",
            ),
        ];
        TypeInfo {
            name: csv_types::groups::DOMAIN.into(),
            help: "A libvirt guest with failover and live migration".into(),
            properties,
            verbs: control::VERBS.described().collect(),
            // Checks a process and a file's time, and bounds how long a new disk is missing from the definition. A thorough
            // look asks libvirt, by processes of its own.
            looks_alive: Duration::from_millis(500),
            is_alive: Duration::from_secs(30),
            shared: false,
        }
    }

    fn check(&self, properties: &Properties) -> Result<(), String> {
        Settings::read(properties).map(drop)
    }

    fn open(&self, spec: Spec, context: Context) -> Result<Box<dyn Resource>, Failure> {
        let settings = Settings::read(&spec.properties).map_err(Failure::Config)?;
        Ok(Box::new(domain::Domain::open(&spec.name, context, settings, self.place.clone())))
    }
}

pub(crate) use definition::needs;

/// Numbers of the processes in which libvirt runs guests of the cluster on this node.
#[must_use]
pub fn processes(run_dir: &Path) -> Vec<u32> {
    let notes = csv_resource_api::state_file(run_dir, "any");
    let notes = notes.parent().and_then(|dir| std::fs::read_dir(dir).ok()).into_iter().flatten().flatten();
    let here = notes.filter_map(|note| {
        let note = std::fs::read(note.path()).ok()?;
        serde_json::from_slice::<domain::Here>(&note).ok()?.qemu
    });
    here.filter_map(|qemu| u32::try_from(qemu.pid).ok()).collect()
}

/// A domain that runs on this node, with its definition as the next start takes it. Every node must be able to run it.
///
/// # Errors
/// It does not run here, or something of it is on this node only: what, and what to do about it.
pub fn find_running(domain: &str, mount_dir: &Path) -> Result<(Definition, String), Failure> {
    let virsh = virsh::Virsh::of_nobody();
    let state = virsh.state(domain)?.filter(virsh::State::is_active);
    if state.is_none() {
        return Err(Failure::new(format!(
            "libvirt runs no domain \"{domain}\" on this node; list the domains with `virsh list --all`, \
             or start it with `virsh start {domain}`"
        )));
    }
    let text = virsh.definition(domain)?;
    let definition = Definition::read(&text, mount_dir).map_err(Failure::Config)?;
    if let Some(why) = definition::import_obstacle(&virsh.live_definition(&definition.uuid)?, &text)
        .map_err(Failure::Failed)?
    {
        return Err(Failure::Config(why));
    }
    Ok((definition, text))
}

/// Stores the result of [`find_running`] at `path`, and the state of the guest's TPM next to it.
///
/// # Errors
/// The TPM's state cannot be read, or a file cannot be written.
pub fn import(of: &Definition, text: &str, path: &Path) -> Result<(), Failure> {
    let text = if of.tpm.is_present {
        let live = virsh::Virsh::of_nobody().live_definition(&of.uuid)?;
        let live = xml::parse(&live).map_err(Failure::Failed)?;
        let live = Tpm::read(live.root_element()).map_err(Failure::new)?;
        tpm::import(virsh::Place::default().tpms.join(&of.uuid), path, text, live.is_present)
    } else {
        tpm::xml::with_state(text, None)
    };
    write(path, &text.and_then(|text| xml::pausing_on_errors(&text)).map_err(Failure::Failed)?)
        .map_err(|error| Failure::new(format!("cannot write {}: {error}", path.display())))
}
