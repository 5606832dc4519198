//! Every route of the API, with the role that it needs and its handler.

use crate::handlers::{access, cluster, disks, groups, lines, nodes, resources, vms, volumes, watch};
use crate::openapi::add_parameters;
use crate::router::{Route, Router, as_json};
use csv_admin::model::{EventFilter, Role};
use serde_json::{Value, json};
use utoipa::IntoParams;
use utoipa::openapi::path::ParameterIn;

/// The description of the API, in OpenAPI 3.1.
#[must_use]
pub fn description() -> Value {
    all().description.finish()
}

fn read(at: &'static str, summary: &'static str) -> Route {
    Route { at, needs: Some(Role::Read), is_audited: !at.starts_with("GET"), summary }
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

pub(crate) fn all() -> Router {
    let mut router = Router::default();
    for add in [of_cluster, of_storage, of_workloads, of_people] {
        add(&mut router);
    }
    // It writes its own line into the audit trail, since only it knows who has asked.
    router.exchange(
        Route { at: "POST /v1/session", needs: None, is_audited: false, summary: "Signs in." },
        access::sign_in,
    );
    let filter = || {
        EventFilter::into_params(|| Some(ParameterIn::Query)).into_iter().map(|parameter| json!(parameter))
    };
    add_parameters(
        router.list(read("GET /v1/events", "The cluster's log, oldest first."), watch::events),
        filter(),
    );
    let stream = read("GET /v1/events/stream", "Events as they come, as server-sent events.");
    add_parameters(router.other(stream, "text/event-stream", watch::stream), filter());
    router.other(read("GET /metrics", "Metrics for Prometheus."), "text/plain", watch::metrics);
    router.other(read("GET /v1/openapi.json", "This description."), "application/json", |_| {
        Ok(as_json(&description()))
    });
    router
}

fn of_cluster(router: &mut Router) {
    router.one(read("GET /v1/cluster", "The cluster at a glance, with its alerts."), cluster::get);
    router.change(
        administer("PUT /v1/cluster", "Makes a cluster on this machine, or joins one."),
        cluster::put,
    );
    router.one(
        administer("POST /v1/join-tokens", "Makes a token with which one machine joins."),
        cluster::join_token,
    );
    router.one(read("GET /v1/quorum", "Who votes, and how many may fail."), cluster::quorum);
    router.change(administer("PUT /v1/quorum", "Sets the witness and dynamic quorum."), cluster::put_quorum);
    router.list(read("GET /v1/settings", "All settings."), cluster::settings);
    router.change(administer("PUT /v1/settings/{name}", "Changes a setting."), cluster::put_setting);
    router.one(read("GET /v1/validation", "The last validation on this node."), cluster::validation);
    router.order(operate("POST /v1/validation", "Validates nodes, networks and LUNs."), cluster::validate);
    router.list(read("GET /v1/nodes", "All nodes."), nodes::list);
    router.one(read("GET /v1/nodes/{name}", "One node."), nodes::get);
    router.change(operate("PUT /v1/nodes/{name}", "Pauses, drains or resumes a node."), nodes::put);
    router.order(administer("DELETE /v1/nodes/{name}", "Evicts a node that is gone for good."), nodes::evict);
    router.list(read("GET /v1/nodes/{name}/drain-plan", "What a drain would move."), nodes::drain_plan);
}

fn of_storage(router: &mut Router) {
    router.list(read("GET /v1/volumes", "All volumes, with the mode of each node."), volumes::list);
    router.one(read("GET /v1/volumes/{name}", "One volume."), volumes::get);
    router.change(administer("PUT /v1/volumes/{name}", "Makes, adds or changes a volume."), volumes::put);
    router.order(
        administer("DELETE /v1/volumes/{name}", "Takes an offline volume out; its data stays."),
        volumes::remove,
    );
    router
        .change(operate("POST /v1/volumes/{name}/move", "Has another node coordinate it."), volumes::move_to);
    router.change(
        operate("PUT /v1/volumes/{name}/mode", "Sets redirection and maintenance."),
        volumes::put_mode,
    );
    router.list(
        read("GET /v1/volumes/{name}/history", "Its I/O and space in the last hour."),
        volumes::history,
    );
    router.change(
        administer("PUT /v1/volumes/{name}/disks/{file}", "Makes an image, unless it is there."),
        disks::put,
    );
    router.list(read("GET /v1/disks", "The disks of QEMU's virtual machines."), disks::list);
    router.list(administer("GET /v1/luns", "The disks of the node that answers."), disks::luns);
}

fn of_workloads(router: &mut Router) {
    router.list(read("GET /v1/groups", "All groups."), groups::list);
    router.one(read("GET /v1/groups/{name}", "One group."), groups::get);
    router.change(administer("PUT /v1/groups/{name}", "Makes or changes a group."), groups::put);
    router.order(administer("DELETE /v1/groups/{name}", "Removes an empty group."), groups::remove);
    router.order(operate("POST /v1/groups/{name}/start", "Brings it online."), groups::start);
    router.order(operate("POST /v1/groups/{name}/stop", "Takes it offline."), groups::stop);
    router.change(operate("POST /v1/groups/{name}/move", "Moves it to another node."), groups::move_to);
    router.list(read("GET /v1/resources", "All resources."), resources::list);
    router.one(read("GET /v1/resources/{name}", "One resource."), resources::get);
    router.change(administer("PUT /v1/resources/{name}", "Makes or changes a resource."), resources::put);
    router
        .order(administer("DELETE /v1/resources/{name}", "Removes an offline resource."), resources::remove);
    router.list(read("GET /v1/vms", "All virtual machines."), vms::list);
    router.one(read("GET /v1/vms/{name}", "One virtual machine."), vms::get);
    router.change(administer("PUT /v1/vms/{name}", "Makes or changes a virtual machine."), vms::put);
    router.order(administer("DELETE /v1/vms/{name}", "Removes a stopped one; its disks stay."), vms::remove);
    router.order(operate("POST /v1/vms/{name}/start", "Starts it."), vms::start);
    router.change(operate("POST /v1/vms/{name}/stop", "Stops it."), vms::stop);
    router.change(operate("POST /v1/vms/{name}/move", "Moves it, with its group."), vms::move_to);
    router.exchange(
        operate("POST /v1/vms/{name}/lines", "Connects to its screen or serial line."),
        lines::open,
    );
    router.one(on_line("POST /v1/lines/{id}/read", "What the guest sends within ten seconds."), lines::read);
    router.exchange(on_line("POST /v1/lines/{id}/write", "Sends to the guest."), lines::write);
    router.one(on_line("DELETE /v1/lines/{id}", "Ends the connection."), lines::close);
}

fn of_people(router: &mut Router) {
    router.one(read("GET /v1/session", "Who asks, and his role."), access::session);
    router.at_once(read("DELETE /v1/session", "Signs out."), access::sign_out);
    router.list(administer("GET /v1/tokens", "The tokens for programs."), access::tokens);
    router.exchange(administer("POST /v1/tokens", "Makes a token."), access::make_token);
    router.at_once(administer("DELETE /v1/tokens/{name}", "Revokes a token."), access::revoke_token);
    router.one(administer("GET /v1/web", "How API and console are served."), access::web);
    router.change(administer("PUT /v1/web", "Changes that."), access::put_web);
    router.one(administer("GET /v1/notifications", "Who is told of alerts."), watch::notifications);
    router.change(administer("PUT /v1/notifications", "Changes that."), watch::put_notifications);
    router.order(administer("POST /v1/notifications/test", "Sends a test."), watch::test_notifications);
    router.list(read("GET /v1/tasks", "The tasks of this node."), watch::tasks);
    router.one(read("GET /v1/tasks/{id}", "One task."), watch::task);
    router.one(operate("POST /v1/tasks/{id}/cancel", "Stops a task, and undoes what it can."), watch::cancel);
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
