//! Every route of the API, with the role that it needs and its handler.

use crate::handlers::{
    access, backups, balance, balancers, batches, cluster, control, disk_compactions, disk_imports,
    disk_moves, disks, failovers, files, groups, handovers, history, level, libvirt, lines, moves, networks,
    new_volume, nodes, quorum, rehearsals, removed, renames, replicas, resources, rolling_updates, schedules,
    shutdown, sites, snapshots, subvolumes, takeovers, templates, types, upkeep, vm_devices, vm_edits, vms,
    volumes, watch,
};
use crate::route::Route;
use crate::router::{BINARY, Router, as_json, query};
use csv_api_client::model::{
    BackupFilter, DespiteGuests, DiffPageQuery, DiffQuery, DirectoryQuery, EventFilter, FileQuery, Period,
    PlanFilter, Precondition, RankingQuery, ResourceFilter, Role, SnapshotFilter, SnapshotQuery, UploadQuery,
    UsagePageQuery, VmRemoval, VolumeRemoval,
};
use serde_json::Value;

/// The description of the API, in OpenAPI 3.1.
#[must_use]
pub fn description() -> Value {
    all().description.finish()
}

fn read(at: &'static str, summary: &'static str) -> Route {
    Route {
        at,
        needs: Some(Role::Read),
        is_audited: !at.starts_with("GET"),
        summary,
        query: Vec::new,
        has_task: false,
        shows_role: false,
    }
}

fn operate(at: &'static str, summary: &'static str) -> Route {
    Route { needs: Some(Role::Operate), ..read(at, summary) }
}

fn administer(at: &'static str, summary: &'static str) -> Route {
    Route { needs: Some(Role::Administer), ..read(at, summary) }
}

/// The audit trail has who opened a line, and not what he typed.
fn on_line(at: &'static str, summary: &'static str) -> Route {
    Route { is_audited: false, ..operate(at, summary) }
}

fn create_or_change(at: &'static str, summary: &'static str) -> Route {
    Route { query: query::<Precondition>, ..administer(at, summary) }
}

pub(crate) fn all() -> Router {
    let mut router = Router::default();
    for add in [
        of_cluster,
        of_nodes,
        of_storage,
        of_directories,
        of_upkeep,
        of_files,
        of_snapshots,
        of_schedules,
        of_copies,
        of_sites,
        of_history,
        of_templates,
        of_groups,
        of_vms,
        of_removed_vms,
        of_devices,
        of_people,
    ] {
        add(&mut router);
    }
    // It writes its own line into the audit trail, since only it knows who has asked.
    router.exchange(
        Route { needs: None, is_audited: false, ..read("POST /v1/session", "Sign in.") },
        access::sign_in,
    );
    let filtered = |at, summary| Route { query: query::<EventFilter>, ..read(at, summary) };
    router.list(filtered("GET /v1/events", "List the cluster's events, oldest first."), watch::events);
    let stream = filtered("GET /v1/events/stream", "Stream new events as server-sent events.");
    router.other(stream, "text/event-stream", watch::stream);
    router.other(read("GET /metrics", "Get Prometheus metrics."), "text/plain", watch::metrics);
    router.other(read("GET /v1/openapi.json", "Get this OpenAPI description."), "application/json", |_| {
        Ok(as_json(&description()))
    });
    router
}

fn of_cluster(router: &mut Router) {
    router.one(read("GET /v1/cluster", "Get the cluster's summary and alerts."), cluster::get);
    router.change(administer("PUT /v1/cluster", "Create a cluster on this host, or join one."), cluster::put);
    router.one(read("GET /v1/status", "Get the state of membership and consensus."), cluster::status);
    router.one(administer("GET /v1/database", "Dump the database, without secrets."), cluster::database);
    router.at_once(
        administer("DELETE /v1/database/{name}", "Discard a damaged record."),
        crate::records::discard,
    );
    router.one(administer("POST /v1/backup", "Back up the database, with its secrets."), cluster::backup);
    router.at_once(administer("POST /v1/feature-level", "Raise the feature level."), level::raise);
    router.at_once(
        Route {
            query: query::<DespiteGuests>,
            ..administer("POST /v1/shutdown", "Shut down the guests, services, volumes and nodes.")
        },
        shutdown::begin,
    );
    router.one(read("GET /v1/shutdown", "Get the progress of a shutdown of the cluster."), shutdown::get);
    router.exchange(administer("POST /v1/join-tokens", "Create a join token."), cluster::join_token);
    router.one(read("GET /v1/quorum", "Get the voters and how many can fail."), quorum::get);
    router
        .change(administer("PUT /v1/quorum", "Set the votes, the witness and dynamic quorum."), quorum::put);
    router.change(administer("POST /v1/quorum/disk-witness", "Create a disk witness."), quorum::disk_witness);
    router.exchange(administer("POST /v1/quorum/witness-node", "Name a witness node."), quorum::witness_node);
    router.list(read("GET /v1/networks", "List the networks that the nodes share."), networks::list);
    router.change(administer("PUT /v1/networks", "Choose the traffic of each network."), networks::put);
    router.list(read("GET /v1/settings", "List the settings."), cluster::settings);
    router.change(administer("PUT /v1/settings/{name}", "Change a setting."), cluster::put_setting);
    router.exchange(
        Route {
            is_audited: false,
            ..administer("POST /v1/rehearsals", "Check a request without carrying it out.")
        },
        rehearsals::run,
    );
    router.one(read("GET /v1/validation", "Get this node's last validation report."), cluster::validation);
    router.order(operate("POST /v1/validation", "Validate nodes, networks and LUNs."), cluster::validate);
}

fn of_nodes(router: &mut Router) {
    router.one(read("GET /v1/balance", "Preview what balancing would move."), balance::plan);
    router.order(operate("POST /v1/balance", "Balance the nodes. Result: `Balance`."), balance::run);
    router
        .at_once(operate("DELETE /v1/nodes/{name}/quarantine", "End a quarantine."), nodes::clear_quarantine);
    router.order(
        operate("PUT /v1/rolling-updates/{id}", "Take or renew the claim of a rolling update, for 30 s."),
        rolling_updates::hold,
    );
    router
        .at_once(operate("DELETE /v1/rolling-updates/{id}", "Release that claim."), rolling_updates::release);
    router.list(read("GET /v1/nodes", "List the nodes."), nodes::list);
    router.one(read("GET /v1/nodes/{name}", "Get a node."), nodes::get);
    router.change(operate("PUT /v1/nodes/{name}", "Pause, drain or resume a node."), nodes::put);
    router.order(administer("DELETE /v1/nodes/{name}", "Evict a permanently lost node."), nodes::evict);
    router
        .list(read("GET /v1/nodes/{name}/drain-plan", "Preview what a drain would move."), nodes::drain_plan);
}

fn of_storage(router: &mut Router) {
    router.list(read("GET /v1/volumes", "List the volumes with each node's I/O mode."), volumes::list);
    router.change(
        administer("POST /v1/volumes", "Format a LUN, and add it as a new volume."),
        new_volume::post,
    );
    router.one(read("GET /v1/volumes/{name}", "Get a volume."), volumes::get);
    router.change(
        Route {
            query: query::<DespiteGuests>,
            ..administer("PUT /v1/volumes/{name}", "Create, add or change a volume.")
        },
        volumes::put,
    );
    router.order(
        Route {
            query: query::<VolumeRemoval>,
            ..administer("DELETE /v1/volumes/{name}", "Remove an offline volume; keep its data.")
        },
        volumes::remove,
    );
    router.change(
        operate("POST /v1/volumes/{name}/move", "Move a volume to another coordinator."),
        volumes::move_to,
    );
    router.change(
        operate("PUT /v1/volumes/{name}/mode", "Set redirection and maintenance."),
        volumes::put_mode,
    );
    router.change(
        create_or_change("PUT /v1/volumes/{name}/disks/{file}", "Create a disk image unless it exists."),
        disks::put,
    );
    router.change(
        administer("POST /v1/volumes/{name}/format", "Format a LUN without adding it. Result: its label."),
        new_volume::format,
    );
    router.change(administer("POST /v1/volumes/{name}/add", "Add a formatted LUN."), new_volume::add);
    router.order(administer("POST /v1/volumes/{name}/start", "Bring a volume online."), volumes::start);
    router.order(
        Route {
            query: query::<DespiteGuests>,
            ..administer("POST /v1/volumes/{name}/stop", "Take a volume offline.")
        },
        volumes::stop,
    );
    router.list(read("GET /v1/disks", "List the disks of QEMU virtual machines."), disks::list);
    router.change(
        administer(
            "POST /v1/disk-imports",
            "Import a disk image. Result: `target`, `target_format`, `source_format`, `size_bytes`.",
        ),
        disk_imports::start,
    );
    router.list(administer("GET /v1/luns", "List this node's disks."), disks::luns);
}

fn of_directories(router: &mut Router) {
    router.change(
        administer("POST /v1/volumes/{name}/rename", "Rename a volume on all nodes."),
        renames::rename,
    );
    router.at_once(
        administer("DELETE /v1/volumes/{name}/old-paths", "Drop the paths from before a rename."),
        renames::drop_old_paths,
    );
    router.list(read("GET /v1/subvolumes", "List the subvolumes with their space."), subvolumes::list);
    router.change(
        create_or_change("PUT /v1/subvolumes/{name}", "Create or resize a subvolume."),
        subvolumes::put,
    );
    router.at_once(
        administer("DELETE /v1/subvolumes/{name}", "Remove an empty subvolume."),
        subvolumes::remove,
    );
}

fn of_upkeep(router: &mut Router) {
    router.list(read("GET /v1/io", "Get the I/O mode and counters of all volumes."), upkeep::io);
    router.list(read("GET /v1/volumes/{name}/io", "Get a volume's I/O mode and counters."), upkeep::io);
    router.one(administer("GET /v1/volumes/{name}/locks", "List the file locks."), upkeep::locks);
    let extents = administer("GET /v1/volumes/{name}/extents", "Map a file to the LUN.");
    router.list(Route { query: query::<FileQuery>, ..extents }, upkeep::extents);
    router.order(
        administer(
            "POST /v1/volumes/{name}/grow",
            "Grow into an expanded LUN. Result: `lun_bytes`, `grown_by_bytes`.",
        ),
        volumes::grow,
    );
    router.order(
        administer("POST /v1/volumes/{name}/trim", "Discard free space. Result: `bytes`."),
        upkeep::trim,
    );
    router.order(
        administer(
            "POST /v1/volumes/{name}/check",
            "Check for damage. Result: `condition`, `findings`, `next`.",
        ),
        upkeep::check,
    );
}

fn of_files(router: &mut Router) {
    let by_path =
        |at, summary| Route { query: query::<FileQuery>, is_audited: true, ..administer(at, summary) };
    let list = read("GET /v1/volumes/{name}/files", "List a directory, with the users of each file.");
    router.one(Route { query: query::<DirectoryQuery>, ..list }, files::list);
    router.at_once(
        by_path("DELETE /v1/volumes/{name}/files", "Delete an unused file or empty directory."),
        files::delete,
    );
    router.other(
        by_path("GET /v1/volumes/{name}/files/content", "Download a file."),
        BINARY,
        files::download,
    );
    router.at_once(
        by_path("PUT /v1/volumes/{name}/directories", "Create a directory."),
        files::create_directory,
    );
    router.list(administer("GET /v1/volumes/{name}/uploads", "List the unfinished uploads."), files::uploads);
    router.exchange(
        administer("POST /v1/volumes/{name}/uploads", "Start or resume an upload."),
        files::start_upload,
    );
    let write = administer("PUT /v1/volumes/{name}/uploads/{id}", "Send data of an upload.");
    router.streamed(Route { query: query::<UploadQuery>, is_audited: false, ..write }, files::write_upload);
    router.at_once(
        administer("DELETE /v1/volumes/{name}/uploads/{id}", "Discard an unfinished upload."),
        files::discard_upload,
    );
}

fn of_copies(router: &mut Router) {
    router.change(
        administer("POST /v1/vms/{name}/backups", "Back up a VM to a directory. Result: `VmBackup`."),
        backups::create,
    );
    router.change(
        administer("POST /v1/vms/{name}/recover", "Restore a VM from a backup. Result: `name` and `from`."),
        backups::recover,
    );
    let list = administer("GET /v1/backups", "List the backups in a directory, each VM's oldest first.");
    router.list(Route { query: query::<BackupFilter>, ..list }, backups::list);
    router.list(
        administer("GET /v1/backup-directories", "List the directories that backups were made in."),
        backups::targets,
    );
    router.change(
        administer(
            "POST /v1/backup-verifications",
            "Check backups against their checksums. Result: `verified` and `damaged`.",
        ),
        backups::verify,
    );
    router.change(
        administer(
            "POST /v1/backup-prunings",
            "Delete old manual backups, or those of one schedule. Result: `deleted`.",
        ),
        backups::prune,
    );
    router.change(
        administer("POST /v1/backup-holds", "Protect a backup from pruning, or release it."),
        backups::hold,
    );
    router.list(
        read("GET /v1/protection", "List each VM's newest good snapshot, replica and backup."),
        backups::protection,
    );
    router.change(
        administer("POST /v1/volumes/{name}/snapshot-offers", "Admit a stream, and prune its series."),
        replicas::offer,
    );
    let verify = administer("POST /v1/snapshots/{name}/verify", "Compare a snapshot with its replica.");
    router.change(Route { query: query::<SnapshotQuery>, ..verify }, replicas::verify);
    let transfer =
        administer("POST /v1/snapshots/{name}/transfers", "Choose the base for a snapshot's replication.");
    router.exchange(Route { query: query::<SnapshotQuery>, ..transfer }, replicas::begin_transfer);
}

fn of_sites(router: &mut Router) {
    router.one(read("GET /v1/site", "Get the other sites, and where each replicated VM is."), sites::get);
    router.change(administer("PATCH /v1/site", "Change the settings for site recovery."), sites::edit);
    router.order(
        administer("POST /v1/site-starts", "Start the VMs that wait for another site after an outage."),
        sites::start,
    );
    router.at_once(
        administer(
            "DELETE /v1/site-peers/{host}",
            "Stop reporting to a site that has replicas, and waiting for it.",
        ),
        sites::forget,
    );
    router.change(
        administer(
            "POST /v1/site-failovers",
            "Move VMs here from the other site, or start them from their replicas. Result: a `BatchOutcome` for each.",
        ),
        failovers::fail_over,
    );
    let plan = read("GET /v1/failover-plan", "List what a site failover would do with each VM.");
    router.list(Route { query: query::<PlanFilter>, ..plan }, failovers::plan);
    router.order(
        administer(
            "DELETE /v1/site-tests",
            "Remove the VMs of test failovers. Result: a `BatchOutcome` for each.",
        ),
        sites::remove_tests,
    );
    router.one(
        read("GET /v1/site-map", "Get this site's names for another's networks and paths."),
        sites::get_map,
    );
    router.change(administer("PATCH /v1/site-map", "Set or remove some of those names."), sites::edit_map);
    router.change(
        administer(
            "POST /v1/site-failbacks",
            "Return VMs to their first site. Result: a `BatchOutcome` for each.",
        ),
        handovers::fail_back,
    );
    router.change(
        administer(
            "POST /v1/site-returns",
            "Take over the VMs that the other site hands over. Result: a `BatchOutcome` for each.",
        ),
        takeovers::take_over,
    );
    router.change(
        administer(
            "POST /v1/site-reclaims",
            "Use the old disks of VMs that have failed over to another site.",
        ),
        sites::reclaim,
    );
    // It is called every 15 seconds.
    let roster = administer("POST /v1/site-rosters", "Record the VMs of a cluster that replicates here.");
    router.exchange(Route { is_audited: false, ..roster }, sites::accept_roster);
}

fn of_history(router: &mut Router) {
    let during = |at, summary| Route { query: query::<Period>, ..read(at, summary) };
    router.one(
        during("GET /v1/vms/{name}/metrics", "Get a VM's load and events during the last week."),
        history::of_vm,
    );
    router.one(
        during(
            "GET /v1/volumes/{name}/metrics",
            "Get a volume's I/O, space and events during the last week.",
        ),
        history::of_volume,
    );
    router.list(
        read("GET /v1/volumes/{name}/history", "Get the last hour's I/O and space usage."),
        history::last_hour,
    );
    let ranking = read("GET /v1/vm-ranking", "Rank the VMs by their load, now or in a period.");
    router.one(Route { query: query::<RankingQuery>, ..ranking }, history::ranking);
    router.one(
        read("GET /v1/volumes/{name}/space", "Measure the space of each VM and of the snapshots."),
        history::space,
    );
}

fn of_templates(router: &mut Router) {
    router.change(
        administer("PUT /v1/vms/{name}/template", "Make a stopped VM a template, or revert that."),
        templates::put,
    );
    router.change(
        administer(
            "POST /v1/vms/{name}/deployments",
            "Create VMs from a template. Result: a `BatchOutcome` for each.",
        ),
        templates::deploy,
    );
}

fn of_snapshots(router: &mut Router) {
    let selecting = |route| Route { query: query::<SnapshotQuery>, ..route };
    let list = read("GET /v1/snapshots", "List the snapshots.");
    router.one(Route { query: query::<SnapshotFilter>, ..list }, snapshots::list);
    router.change(
        administer("POST /v1/snapshots", "Take a snapshot. Result: a `Snapshot` for each volume."),
        snapshots::create,
    );
    router
        .order(selecting(administer("DELETE /v1/snapshots/{name}", "Delete a snapshot.")), snapshots::remove);
    router.change(
        selecting(administer("PUT /v1/snapshots/{name}/hold", "Hold or release a snapshot.")),
        snapshots::hold,
    );
    router.change(
        selecting(administer("POST /v1/snapshots/{name}/restore", "Restore files from a snapshot.")),
        snapshots::restore,
    );
    let diff = administer("GET /v1/snapshots/{name}/diff", "List what has changed since another snapshot.");
    router.list(Route { query: query::<DiffQuery>, ..diff }, snapshots::diff);
    let changes = administer("GET /v1/snapshots/{name}/changes", "Get one page of a diff of any size.");
    router.one(Route { query: query::<DiffPageQuery>, ..changes }, snapshots::changes);
    let usage =
        read("GET /v1/volumes/{name}/snapshot-usage", "Get one page of the space that snapshots use.");
    router.one(Route { query: query::<UsagePageQuery>, ..usage }, snapshots::usage);
    router.change(
        administer(
            "POST /v1/volumes/{name}/received-snapshots",
            "Publish a received snapshot. Result: `Snapshot`.",
        ),
        replicas::adopt,
    );
    router.change(
        administer("POST /v1/clones", "Clone a file or directory. Result: `source`, `target`, `shared`."),
        snapshots::clone,
    );
    router.change(
        administer(
            "POST /v1/disk-compactions",
            "Defragment a disk image. Result: `extents_before`, `extents_after`, `copied_bytes`, `unshared_bytes`.",
        ),
        disk_compactions::start,
    );
    router.change(
        operate(
            "POST /v1/vms/{name}/snapshots",
            "Take a snapshot of a VM. Result: a `Snapshot` for each volume.",
        ),
        snapshots::of_vm,
    );
    router.change(
        administer("POST /v1/vms/{name}/restore", "Return a stopped or removed VM to a snapshot."),
        snapshots::restore_vm,
    );
    router
        .change(administer("POST /v1/vms/{name}/clone", "Clone a VM. Result: `name`."), snapshots::clone_vm);
}

fn of_schedules(router: &mut Router) {
    router.list(read("GET /v1/snapshot-schedules", "List the snapshot schedules."), schedules::list);
    router.change(
        create_or_change("PUT /v1/snapshot-schedules/{name}", "Create or replace a schedule."),
        schedules::put,
    );
    router.change(
        create_or_change(
            "PATCH /v1/snapshot-schedules/{name}",
            "Create a schedule, or change some of its settings.",
        ),
        schedules::patch,
    );
    router.order(
        administer(
            "POST /v1/snapshot-schedules/{name}/runs",
            "Take, replicate and back up a schedule's snapshots now.",
        ),
        schedules::run,
    );
    router.at_once(
        administer("DELETE /v1/snapshot-schedules/{name}", "Remove a schedule; keep its snapshots."),
        schedules::remove,
    );
}

fn of_groups(router: &mut Router) {
    router.list(read("GET /v1/groups", "List the groups."), groups::list);
    router.one(read("GET /v1/groups/{name}", "Get a group."), groups::get);
    router.change(create_or_change("PUT /v1/groups/{name}", "Create or change a group."), groups::put);
    router.order(administer("DELETE /v1/groups/{name}", "Remove an empty group."), groups::remove);
    router.order(operate("POST /v1/groups/{name}/start", "Bring a group online."), groups::start);
    router.order(operate("POST /v1/groups/{name}/stop", "Take a group offline."), groups::stop);
    router.change(operate("POST /v1/groups/{name}/move", "Move a group to another node."), moves::group);
    router.list(read("GET /v1/groups/{name}/candidates", "Rank the nodes for a group."), groups::candidates);
    let filtered =
        Route { query: query::<ResourceFilter>, ..read("GET /v1/resources", "List the resources.") };
    router.list(filtered, resources::list);
    router.versioned(read("GET /v1/resources/{name}", "Get a resource."), resources::get, |of| of.revision);
    router
        .change(create_or_change("PUT /v1/resources/{name}", "Create or change a resource."), resources::put);
    router.order(administer("DELETE /v1/resources/{name}", "Remove an offline resource."), resources::remove);
    router.order(operate("POST /v1/resources/{name}/start", "Bring a resource online."), resources::start);
    router.order(operate("POST /v1/resources/{name}/stop", "Take a resource offline."), resources::stop);
    // Only its handler knows whether a verb changes anything, so it writes the audit trail.
    let control = operate("POST /v1/resources/{name}/control", "Run a verb of the resource's type.");
    router.exchange(Route { is_audited: false, ..control }, control::run);
    router.one(read("GET /v1/resources/{name}/status", "Get its manifest's status fields."), control::status);
    router.list(read("GET /v1/balancers", "List the load balancers with their back ends."), balancers::list);
    router.list(read("GET /v1/types", "List the built-in and registered resource types."), types::list);
    router.one(read("GET /v1/types/{name}", "Get a type, an OCF agent or a systemd unit."), types::get);
    router.change(administer("PUT /v1/types/{name}", "Register a type or its manifest."), types::put);
    router.at_once(administer("DELETE /v1/types/{name}", "Unregister an unused type."), types::remove);
}

fn of_removed_vms(router: &mut Router) {
    router.list(read("GET /v1/removed-vms", "List the removed VMs that still have copies."), removed::list);
    router.change(
        administer("POST /v1/vms/{name}/purge", "Delete the copies of a removed VM. Result: `Purged`."),
        removed::purge,
    );
    router.change(
        administer("POST /v1/replica-removals", "Delete replicas of VMs that their cluster has removed."),
        removed::delete_replicas,
    );
}

fn of_vms(router: &mut Router) {
    router.list(read("GET /v1/vms", "List the virtual machines."), vms::list);
    router.versioned(read("GET /v1/vms/{name}", "Get a virtual machine."), vms::get, |vm| vm.revision);
    router.change(create_or_change("PUT /v1/vms/{name}", "Create or change a virtual machine."), vms::put);
    let remove =
        administer("DELETE /v1/vms/{name}", "Remove a stopped VM. With its disks, result: `deleted`.");
    router.order(Route { query: query::<VmRemoval>, ..remove }, vms::remove);
    router.order(operate("POST /v1/vms/{name}/reboot", "Shut a VM down and start it again."), vms::reboot);
    router.change(administer("POST /v1/vms/{name}/rename", "Rename a stopped VM."), vms::rename);
    router.change(
        operate("POST /v1/vm-batches", "Act on several VMs. Result: a `BatchOutcome` for each."),
        batches::run,
    );
    router.order(operate("POST /v1/vms/{name}/start", "Start a virtual machine."), vms::start);
    router.change(operate("POST /v1/vms/{name}/stop", "Stop a virtual machine."), vms::stop);
    router.change(operate("POST /v1/vms/{name}/move", "Move a VM with its group."), moves::vm);
    router.one(read("GET /v1/vms/{name}/stats", "Get a VM's usage and addresses."), control::vm_stats);
    router.change(
        administer("POST /v1/vms/{name}/import", "Import a libvirt guest of this node. Result: `name`."),
        libvirt::import,
    );
    router.order(
        administer("POST /v1/vms/{name}/export", "Return a guest to libvirt. Result: `node`."),
        libvirt::export,
    );
    router.exchange(
        operate("POST /v1/vms/{name}/lines", "Connect to a VM's screen or serial line."),
        lines::open,
    );
    router
        .one(on_line("POST /v1/lines/{id}/read", "Read guest output; wait up to ten seconds."), lines::read);
    router.exchange(on_line("POST /v1/lines/{id}/write", "Send input to the guest."), lines::write);
    router.one(on_line("DELETE /v1/lines/{id}", "Close the connection."), lines::close);
}

fn of_devices(router: &mut Router) {
    router.list(
        read("GET /v1/vms/{name}/disks", "List a VM's disks, CD drives and other files."),
        vm_devices::disks,
    );
    router.change(
        administer("POST /v1/vms/{name}/disks", "Add a disk. Result: `name`, `pending`."),
        vm_devices::add_disk,
    );
    router.change(
        administer("PUT /v1/vms/{name}/disks/{disk}", "Grow a disk, or limit its I/O."),
        vm_devices::put_disk,
    );
    router.order(
        administer("DELETE /v1/vms/{name}/disks/{disk}", "Remove a disk; keep its image."),
        vm_devices::remove_disk,
    );
    router.change(
        operate("PUT /v1/vms/{name}/cd", "Insert or eject a CD. Result: `name`, `pending`."),
        vm_devices::put_cd,
    );
    router.list(read("GET /v1/vms/{name}/nics", "List a VM's network cards."), vm_devices::nics);
    router.change(
        administer("PUT /v1/vms/{name}/nics/{nic}", "Set a network card's VLAN tag and model."),
        vm_devices::put_nic,
    );
    router.change(administer("PUT /v1/vms/{name}/size", "Set a VM's memory and CPUs."), vm_devices::put_size);
    router.change(
        administer("PATCH /v1/vms/{name}", "Change a VM's properties, size and network card together."),
        vm_edits::patch,
    );
    router.change(
        administer(
            "POST /v1/vms/{name}/disks/{disk}/move",
            "Move a disk to another volume. Result: `path`, `pause_ms`.",
        ),
        disk_moves::move_disk,
    );
    router.change(
        administer(
            "POST /v1/volumes/{name}/evacuate",
            "Move the files of all VMs off a volume. Result: `moved`, `remaining`.",
        ),
        disk_moves::evacuate,
    );
}

fn of_people(router: &mut Router) {
    let session = read("GET /v1/session", "Get the current user and role.");
    router.one(Route { shows_role: true, ..session }, access::session);
    router.at_once(read("DELETE /v1/session", "Sign out."), access::sign_out);
    router.list(administer("GET /v1/tokens", "List the API tokens."), access::tokens);
    router.exchange(administer("POST /v1/tokens", "Create an API token."), access::make_token);
    router.at_once(administer("DELETE /v1/tokens/{name}", "Revoke an API token."), access::revoke_token);
    router.versioned(administer("GET /v1/web", "Get the API and console settings."), access::web, |web| {
        web.revision
    });
    router.change(administer("PUT /v1/web", "Change the API and console settings."), access::put_web);
    router.versioned(
        administer("GET /v1/notifications", "Get the alert recipients."),
        watch::notifications,
        |to| to.revision.unwrap_or(0),
    );
    router.change(administer("PUT /v1/notifications", "Set the alert recipients."), watch::put_notifications);
    router.change(
        administer("PATCH /v1/notifications", "Change some alert recipients."),
        watch::patch_notifications,
    );
    router.order(
        administer("POST /v1/notifications/test", "Send a test notification."),
        watch::test_notifications,
    );
    router.list(read("GET /v1/tasks", "List the tasks of all nodes, oldest first."), watch::tasks);
    let resume = operate("POST /v1/tasks", "Watch a request again after its task was lost.");
    router.change(Route { is_audited: false, ..resume }, watch::resume);
    router.one(
        administer("POST /v1/tasks/{id}/abandon", "Give up a blocked task, and release its claims."),
        watch::abandon,
    );
    router.one(read("GET /v1/tasks/{id}", "Get a task."), watch::task);
    router.one(
        operate("POST /v1/tasks/{id}/cancel", "Cancel a task and undo what can be undone."),
        watch::cancel,
    );
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_description_in_the_documents_is_that_of_the_code() {
        let path = concat!(env!("CARGO_MANIFEST_DIR"), "/../../docs/openapi.json");
        let made = format!("{:#}\n", description());
        if std::env::var_os("CSV_TEST_UPDATE").is_some() {
            std::fs::write(path, &made).unwrap();
        }
        assert!(std::fs::read_to_string(path).unwrap() == made, "run this test with CSV_TEST_UPDATE=1");
    }

    #[test]
    fn a_reader_changes_nothing_but_his_session() {
        for (path, methods) in
            description()["paths"].as_object().unwrap().iter().filter(|(path, _)| *path != "/v1/session")
        {
            for (method, operation) in methods.as_object().unwrap() {
                let role = operation["security"][0]["bearer"][0].as_str().unwrap();
                assert!(method == "get" || role != "read", "{method} {path}");
            }
        }
    }
}
