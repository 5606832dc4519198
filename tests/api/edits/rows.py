"""One row for each route that changes something. The rows run in order, and later ones use what earlier ones made."""

from dataclasses import dataclass, field
from enum import Enum

ROOT = "/ClusterStorage"
ONE, TWO = f"{ROOT}/Volume1", f"{ROOT}/Second"
BACKUPS = "{backups}"
UPDATE = "/v1/rolling-updates/6f1f4a52-0b5e-4f0c-9a3d-7c2f6d1e8b90"


class Again(Enum):
    """What the same request does the second time."""

    NOTHING = "reports no change"
    REFUSED = "is refused, because its object exists or is gone"
    ANEW = "does its work again"


NOTHING, REFUSED, ANEW = Again


@dataclass
class Row:
    """Texts may hold `{name}` for a value that the test has looked up."""

    route: str
    # The path of the route with its parameters filled in.
    path: str
    body: dict | bytes | None = None
    again: Again = NOTHING
    # A path, or fields that replace those of `body`, with which the request must be refused. It names valid changes too.
    bad: str | dict | None = None
    # Edits, each with the fields of `shown_at` that it may change.
    edits: list = field(default_factory=list)
    shown_at: str | None = None
    # Why the request cannot succeed in this lab, and which test makes it succeed.
    elsewhere: str | None = None
    # csvctl commands that prepare the request.
    first: list = field(default_factory=list)
    # csvctl commands that wait for its effect on each node.
    then: list = field(default_factory=list)
    # Names for fields of the reply.
    keep: dict = field(default_factory=dict)


def missing(route, path, body=None, again=NOTHING, **more):
    """A row whose refused request names an object that does not exist."""
    parts = path.split("?")[0].split("/")
    return Row(route, path, body, again, "/".join([*parts[:3], "missing", *parts[4:]]), **more)


APPLICATION = {"kind": "GenericApplication", "group": "shop", "properties": {"command": "/bin/sleep 9999"}}
MACHINE = {
    "disk": f"{ONE}/a.img",
    "memory_mib": "64",
    "accelerator": "tcg",
    "serial": "socket",
    "nic": "user",
}
SCHEDULE = {
    "all_vms": True,
    "at": "02:30",
    "every_s": 86400,
    "keep": 3,
    "keep_weekly": 2,
    "backup_to": BACKUPS,
}
MAIL = {"server_url": "smtp://127.0.0.1:2525", "from": "cluster@example.org", "to": ["storage@example.org"]}
ORIGIN = {"created_unix_ms": 1, "id": "no id", "name": "a/b", "paths": []}

CLUSTER = [
    Row("PUT /v1/cluster", "/v1/cluster", {"name": "{cluster}"}, bad={"name": "other"}),
    Row("DELETE /v1/database/{name}", "/v1/database/none", elsewhere="the tests of csvctl damage records"),
    Row("POST /v1/feature-level", "/v1/feature-level"),
    Row("POST /v1/backup", "/v1/backup", again=ANEW),
    Row("POST /v1/balance", "/v1/balance", again=ANEW),
    Row("POST /v1/validation", "/v1/validation", again=ANEW),
    Row("POST /v1/join-tokens", "/v1/join-tokens", {"uses": 1}, ANEW, {"uses": 65}),
    Row(
        "POST /v1/tokens",
        "/v1/tokens",
        {"name": "t", "role": "read", "valid_days": 1},
        REFUSED,
        {"valid_days": 0},
    ),
    Row("DELETE /v1/tokens/{name}", "/v1/tokens/t"),
    Row(
        "POST /v1/session",
        "/v1/session",
        bad={"provider": {"user": "a", "groups": []}},
        elsewhere="test_access.py signs in",
    ),
    Row("DELETE /v1/session", "/v1/session", elsewhere="test_access.py signs out"),
    Row(
        "POST /v1/shutdown",
        "/v1/shutdown",
        bad="/v1/shutdown?force=perhaps",
        elsewhere="planned_stops.rs shuts a lab down",
    ),
    Row(
        "PUT /v1/settings/{name}",
        "/v1/settings/quarantine_failures",
        {"value": 7},
        bad={"value": "many"},
        shown_at="/v1/settings",
        edits=[({"value": 8}, "quarantine_failures.value")],
    ),
    Row(
        "PUT /v1/networks",
        "/v1/networks",
        {"data": "{network}", "migration": "{network}"},
        bad={"excluded": {"{network}": True}},
        shown_at="/v1/networks",
        edits=[({"migration": "any"}, "{network}.migration")],
    ),
    Row(
        "PUT /v1/quorum",
        "/v1/quorum",
        {"dynamic": False},
        bad={"votes": {"n9": False}},
        shown_at="/v1/quorum",
        edits=[({"dynamic": True}, "dynamic")],
    ),
    Row(
        "POST /v1/quorum/witness-node",
        "/v1/quorum/witness-node",
        bad={"address": "no address"},
        elsewhere="witness.rs runs a witness node",
    ),
    Row(
        "POST /v1/quorum/disk-witness",
        "/v1/quorum/disk-witness",
        {"device": "{Witness}"},
        REFUSED,
        {"device": "{Volume1}"},
    ),
    missing(
        "PUT /v1/nodes/{name}",
        "/v1/nodes/n3",
        {"state": "paused"},
        shown_at="/v1/nodes/n3",
        edits=[({"state": "active"}, "state since_unix_ms")],
    ),
    Row(
        "DELETE /v1/nodes/{name}",
        "/v1/nodes/n2",
        bad="/v1/nodes/n2",
        elsewhere="membership.rs evicts a lost node",
    ),
    missing("DELETE /v1/nodes/{name}/quarantine", "/v1/nodes/n2/quarantine"),
    Row("PUT /v1/rolling-updates/{id}", UPDATE, again=ANEW, bad="/v1/rolling-updates/7"),
    Row("DELETE /v1/rolling-updates/{id}", UPDATE),
    Row(
        "PUT /v1/notifications",
        "/v1/notifications",
        {"mail": MAIL, "redirected_after_s": 900},
        bad={"webhook": "ftp://127.0.0.1"},
    ),
    Row(
        "PATCH /v1/notifications",
        "/v1/notifications",
        {"redirected_after_s": 800},
        bad={"mail": {**MAIL, "to": ["nobody"]}},
        shown_at="/v1/notifications",
        edits=[
            ({"webhook": "http://127.0.0.1:2526/"}, "webhook"),
            ({"webhook": None}, "webhook"),
            ({"mail": None}, "mail"),
        ],
    ),
    Row(
        "POST /v1/notifications/test",
        "/v1/notifications/test",
        bad={},
        elsewhere="test_notifications.py has the servers",
    ),
    Row(
        "PUT /v1/web",
        "/v1/web",
        {"role_edits": {"staff": "read"}},
        bad={"session_s": 999, "role_edits": {"@team": "read"}},
        shown_at="/v1/web",
        edits=[
            ({"session_s": 7200}, "session_s"),
            ({"role_edits": {"ops": "operate"}}, "roles.ops"),
            ({"role_edits": {"staff": None}}, "roles.staff"),
        ],
    ),
]

VOLUMES = [
    Row(
        "POST /v1/rehearsals",
        "/v1/rehearsals",
        {"volume": {"name": "Second", "format": {"lun": "{Second}"}}},
        bad={"volume": {"name": "a b", "format": {"lun": "{Second}"}}},
    ),
    Row(
        "POST /v1/volumes",
        "/v1/volumes",
        {"name": "Second", "format": {"lun": "{Second}"}},
        REFUSED,
        {"name": "Volume1", "format": {"lun": "{Second}", "force": True}},
        then=["volume wait Second"],
    ),
    Row(
        "POST /v1/volumes/{name}/format",
        "/v1/volumes/Third/format",
        {"lun": "{Third}"},
        REFUSED,
        {"lun": "{Second}", "force": True},
    ),
    Row(
        "POST /v1/volumes/{name}/add",
        "/v1/volumes/Third/add",
        {"lun": "{Third}"},
        REFUSED,
        {"preferred": ["n9"]},
        then=["volume wait Third"],
    ),
    Row(
        "PUT /v1/volumes/{name}",
        "/v1/volumes/Third",
        {"preferred": ["n1"]},
        bad={"online": False, "preferred": ["n9"]},
        shown_at="/v1/volumes/Third",
        edits=[({"preferred": ["n1", "n2"]}, "preferred")],
    ),
    Row("POST /v1/volumes/{name}/rename", "/v1/volumes/Third/rename", {"to": "Last"}, bad={"to": "Second"}),
    missing("DELETE /v1/volumes/{name}/old-paths", "/v1/volumes/Third/old-paths"),
    missing("POST /v1/volumes/{name}/stop", "/v1/volumes/Third/stop"),
    missing("POST /v1/volumes/{name}/start", "/v1/volumes/Third/start", then=["volume wait Last"]),
    Row(
        "DELETE /v1/volumes/{name}",
        "/v1/volumes/Third",
        bad="/v1/volumes/Second",
        first=["volume offline Third"],
    ),
    Row("POST /v1/volumes/{name}/move", "/v1/volumes/Volume1/move", {"to": "n1"}, NOTHING, {"to": "n3"}),
    Row(
        "PUT /v1/volumes/{name}/mode",
        "/v1/volumes/Second/mode",
        {"node": "n2", "redirected": False},
        bad={"node": "n9", "redirected": True},
    ),
    missing("POST /v1/volumes/{name}/check", "/v1/volumes/Second/check", again=ANEW),
    missing("POST /v1/volumes/{name}/grow", "/v1/volumes/Second/grow", elsewhere="grow.rs expands a LUN"),
    missing("POST /v1/volumes/{name}/trim", "/v1/volumes/Second/trim", again=ANEW),
    Row(
        "PUT /v1/subvolumes/{name}",
        "/v1/subvolumes/Part",
        {"volume": "Second"},
        bad={"volume": "missing"},
    ),
    Row("DELETE /v1/subvolumes/{name}", "/v1/subvolumes/Part"),
]

FILES = [
    Row(
        "PUT /v1/volumes/{name}/directories",
        "/v1/volumes/Volume1/directories?path=iso",
        bad="/v1/volumes/Volume1/directories?path=../iso",
    ),
    Row(
        "PUT /v1/volumes/{name}/disks/{file}",
        "/v1/volumes/Volume1/disks/a.img",
        {"size_mib": 64, "sparse": True},
        bad={"size_mib": 1 << 20, "sparse": False},
    ),
    Row(
        "POST /v1/volumes/{name}/uploads",
        "/v1/volumes/Volume1/uploads",
        {"path": "iso/a.iso", "size_bytes": 2048},
        ANEW,
        {"path": "../a.iso"},
        keep={"upload": "id"},
    ),
    Row(
        "DELETE /v1/volumes/{name}/uploads/{id}",
        "/v1/volumes/Volume1/uploads/{upload}",
        bad="/v1/volumes/missing/uploads/{upload}",
    ),
    Row(
        "POST /v1/volumes/{name}/uploads",
        "/v1/volumes/Volume1/uploads",
        {"path": "iso/a.iso", "size_bytes": 2048},
        ANEW,
        keep={"upload": "id"},
    ),
    Row(
        "PUT /v1/volumes/{name}/uploads/{id}",
        "/v1/volumes/Volume1/uploads/{upload}?offset_bytes=0",
        bytes(2048),
        REFUSED,
        "/v1/volumes/Volume1/uploads/{upload}?offset_bytes=9",
    ),
    Row(
        "POST /v1/clones",
        "/v1/clones",
        {"source": f"{ONE}/a.img", "target": f"{ONE}/more.img"},
        REFUSED,
        {"source": f"{ONE}/missing"},
    ),
    Row(
        "POST /v1/disk-imports",
        "/v1/disk-imports",
        {"source": f"{ONE}/a.img", "target": f"{ONE}/c.img"},
        REFUSED,
        {"format": "vmdk"},
    ),
    Row(
        "POST /v1/disk-compactions",
        "/v1/disk-compactions",
        {"path": f"{ONE}/c.img"},
        ANEW,
        {"path": f"{ONE}/missing"},
    ),
    Row(
        "POST /v1/snapshots",
        "/v1/snapshots",
        {"name": "s", "paths": [f"{ONE}/c.img"]},
        REFUSED,
        {"paths": [f"{ONE}/c.img", f"{ONE}/missing"]},
    ),
    Row(
        "DELETE /v1/volumes/{name}/files",
        "/v1/volumes/Volume1/files?path=c.img",
        bad="/v1/volumes/Volume1/files?path=iso",
    ),
    Row(
        "POST /v1/snapshots/{name}/restore",
        "/v1/snapshots/s/restore",
        {},
        ANEW,
        {"paths": [f"{ONE}/c.img", f"{ONE}/missing"]},
    ),
    missing("PUT /v1/snapshots/{name}/hold", "/v1/snapshots/s/hold", {"held": True}),
    Row(
        "POST /v1/snapshots/{name}/verify",
        "/v1/snapshots/s/verify?volume=Volume1",
        {"to": "Second"},
        ANEW,
        {"to": "missing"},
        first=["snapshot replicate s --to Second"],
    ),
    Row(
        "POST /v1/volumes/{name}/snapshot-offers",
        "/v1/volumes/Second/snapshot-offers",
        bad={"origin": ORIGIN},
        elsewhere="`snapshot replicate` sends it in the row above",
    ),
    Row(
        "POST /v1/volumes/{name}/received-snapshots",
        "/v1/volumes/Second/received-snapshots",
        bad={"origin": ORIGIN, "directory": "missing"},
        elsewhere="`snapshot replicate` sends it in the row above",
    ),
    Row("DELETE /v1/snapshots/{name}", "/v1/snapshots/s?volume=Second", bad="/v1/snapshots/s?volume=Volume1"),
]

SERVICES = [
    Row(
        "PUT /v1/groups/{name}",
        "/v1/groups/shop",
        {"preferred": ["n1", "n2"], "failover_threshold": 5},
        bad={"preferred": ["n9"]},
        shown_at="/v1/groups/shop",
        edits=[
            ({"failover_threshold": 6}, "failover_threshold failovers_allowed"),
            ({"priority": 3000}, "priority"),
        ],
    ),
    Row(
        "PUT /v1/resources/{name}",
        "/v1/resources/app",
        {**APPLICATION, "policy": {"restart_threshold": 4}},
        bad={"depends": "[missing]"},
        shown_at="/v1/resources/app",
        edits=[
            ({"policy": {"restart_delay_ms": 700}}, "restart_delay_ms"),
            ({"possible": ["n1", "n2"]}, "possible"),
            ({"properties": {"directory": "/tmp"}}, "properties.directory"),
        ],
    ),
    missing("POST /v1/groups/{name}/start", "/v1/groups/shop/start"),
    Row(
        "POST /v1/tasks",
        "/v1/tasks",
        {"group-online": "shop"},
        ANEW,
        {"group-online": "missing"},
        keep={"task": "task.id"},
    ),
    missing(
        "POST /v1/tasks/{id}/cancel",
        "/v1/tasks/{task}/cancel",
        elsewhere="test_orders.py cancels a slow task",
    ),
    missing(
        "POST /v1/tasks/{id}/abandon", "/v1/tasks/{task}/abandon", elsewhere="operations.rs blocks a task"
    ),
    Row("POST /v1/groups/{name}/move", "/v1/groups/shop/move", {"to": "n2"}, bad={"to": "n3"}),
    Row(
        "POST /v1/resources/{name}/control",
        "/v1/resources/app/control",
        {"verb": "log"},
        ANEW,
        {"verb": "unknown"},
    ),
    missing("POST /v1/resources/{name}/stop", "/v1/resources/app/stop"),
    missing("POST /v1/resources/{name}/start", "/v1/resources/app/start"),
    missing("POST /v1/groups/{name}/stop", "/v1/groups/shop/stop"),
    Row("DELETE /v1/groups/{name}", "/v1/groups/empty", bad="/v1/groups/shop", first=["group add empty"]),
    Row("DELETE /v1/resources/{name}", "/v1/resources/app"),
    Row(
        "PUT /v1/types/{name}",
        "/v1/types/Own",
        {"library": "/bin/true", "properties": {"a": True}},
        bad={"library": "/missing.so"},
        shown_at="/v1/types/Own",
        edits=[({"manifest": {"version": 1, "label": "Own type"}}, "manifest")],
    ),
    Row("DELETE /v1/types/{name}", "/v1/types/Own"),
]

VMS = [
    Row(
        "PUT /v1/vms/{name}",
        "/v1/vms/a",
        {"properties": MACHINE, "preferred": ["n1"]},
        bad={"preferred": ["n9"]},
        shown_at="/v1/resources/a",
        edits=[({"properties": {"shutdown_timeout_s": "1"}}, "shutdown_timeout_s")],
    ),
    Row(
        "PATCH /v1/vms/{name}",
        "/v1/vms/a",
        {"memory_mib": 72},
        bad={"nic_model": "e100"},
        shown_at="/v1/resources/a",
        edits=[({"cpus": 2}, "cpus")],
    ),
    Row(
        "PUT /v1/vms/{name}/size",
        "/v1/vms/a/size",
        {"cpus": 1},
        bad={"memory_mib": 1},
        shown_at="/v1/resources/a",
        edits=[({"memory_mib": 64}, "memory_mib")],
    ),
    Row(
        "PUT /v1/vms/{name}/nics/{nic}",
        "/v1/vms/a/nics/nic",
        {"model": "e1000"},
        bad={"vlan": 5000},
        shown_at="/v1/vms/a/nics",
        edits=[({"model": "virtio"}, "model")],
    ),
    Row(
        "POST /v1/vms/{name}/disks",
        "/v1/vms/a/disks",
        {"path": f"{ONE}/more.img"},
        NOTHING,
        {"path": f"{ONE}/missing"},
        keep={"disk": "task.result.name"},
    ),
    Row(
        "PUT /v1/vms/{name}/disks/{disk}",
        "/v1/vms/a/disks/{disk}",
        {"iops": 500, "size_mib": 66},
        bad={"size_mib": 1},
        shown_at="/v1/vms/a/disks",
        edits=[({"mibps": 50}, "mibps")],
    ),
    missing("DELETE /v1/vms/{name}/disks/{disk}", "/v1/vms/a/disks/{disk}"),
    Row(
        "PUT /v1/vms/{name}/cd",
        "/v1/vms/a/cd",
        {"path": f"{ONE}/iso/a.iso"},
        bad={"path": f"{ONE}/missing.iso"},
    ),
    missing("POST /v1/vms/{name}/start", "/v1/vms/a/start"),
    Row(
        "POST /v1/vms/{name}/lines",
        "/v1/vms/a/lines",
        {"kind": "serial"},
        REFUSED,
        {"kind": "printer"},
        keep={"line": "id"},
    ),
    missing("POST /v1/lines/{id}/write", "/v1/lines/{line}/write", {"base64": "YQ=="}, ANEW),
    missing(
        "POST /v1/lines/{id}/read",
        "/v1/lines/{line}/read",
        elsewhere="the console's tests have a guest that answers",
    ),
    Row("DELETE /v1/lines/{id}", "/v1/lines/{line}"),
    Row("POST /v1/vms/{name}/move", "/v1/vms/a/move", {"to": "n2"}, bad={"to": "n9"}),
    missing("POST /v1/vms/{name}/reboot", "/v1/vms/a/reboot", again=ANEW),
    Row("POST /v1/vms/{name}/snapshots", "/v1/vms/a/snapshots", {"name": "v"}, REFUSED, {"name": "a/b"}),
    Row(
        "POST /v1/vm-batches",
        "/v1/vm-batches",
        {"action": "start", "vms": ["a"]},
        ANEW,
        {"action": "move", "to": "n9"},
    ),
    missing("POST /v1/vms/{name}/stop", "/v1/vms/a/stop", {"how": "kill"}),
    Row("POST /v1/vms/{name}/restore", "/v1/vms/a/restore", {"snapshot": "v"}, ANEW, {"snapshot": "missing"}),
    Row("POST /v1/vms/{name}/clone", "/v1/vms/a/clone", {"name": "b"}, REFUSED, {"snapshot": "missing"}),
    Row("POST /v1/vms/{name}/rename", "/v1/vms/b/rename", {"to": "c"}, REFUSED, {"to": "a"}),
    Row(
        "POST /v1/vms/{name}/disks/{disk}/move",
        "/v1/vms/c/disks/disk/move",
        {"to": "Second"},
        NOTHING,
        {"to": "missing"},
    ),
    Row(
        "POST /v1/volumes/{name}/evacuate",
        "/v1/volumes/Second/evacuate",
        {"to": "Volume1"},
        ANEW,
        {"to": "Second"},
    ),
    missing("PUT /v1/vms/{name}/template", "/v1/vms/c/template", {"template": True}),
    Row(
        "POST /v1/vms/{name}/deployments",
        "/v1/vms/c/deployments",
        {"vms": ["e"], "count": 2, "address": "10.0.0.5/24"},
        NOTHING,
        {"ssh_keys": "not a key"},
    ),
    Row("DELETE /v1/vms/{name}", "/v1/vms/c?disks=true", bad="/v1/vms/c?disks=perhaps"),
    Row(
        "POST /v1/vms/{name}/purge",
        "/v1/vms/d/purge",
        {},
        bad="/v1/vms/a/purge",
        first=["vm clone a d", "vm snapshot d last", "vm remove d --disks"],
    ),
    Row("POST /v1/vms/{name}/import", "/v1/vms/a/import", bad={}, elsewhere="libvirt.rs runs libvirtd"),
    Row("POST /v1/vms/{name}/export", "/v1/vms/a/export", bad={}, elsewhere="libvirt.rs runs libvirtd"),
]

SECOND_SITE = "sites.rs has a second site"
SITES = [
    Row("PATCH /v1/site", "/v1/site", {"start_unanswered": True}, bad={"start_unanswered": "maybe"}),
    Row("POST /v1/site-starts", "/v1/site-starts"),
    Row("DELETE /v1/site-peers/{host}", "/v1/site-peers/site2"),
    Row(
        "POST /v1/snapshots/{name}/transfers",
        "/v1/snapshots/missing/transfers",
        bad={"status": {}},
        elsewhere="snapshots.rs replicates by hand",
    ),
    Row(
        "PATCH /v1/site-map",
        "/v1/site-map",
        {"bridges": {"br0": "br1"}, "paths": {}},
        bad={"paths": {"relative": "/a"}},
    ),
    Row(
        "POST /v1/site-rosters",
        "/v1/site-rosters",
        bad={"cluster": "no ID", "name": "a", "vms": []},
        elsewhere=SECOND_SITE,
    ),
    Row("POST /v1/site-failovers", "/v1/site-failovers", bad={"volume": "missing"}, elsewhere=SECOND_SITE),
    Row(
        "POST /v1/replica-removals",
        "/v1/replica-removals",
        bad={"cluster": "no ID", "vms": {}},
        elsewhere=SECOND_SITE,
    ),
    Row("DELETE /v1/site-tests", "/v1/site-tests"),
    Row("POST /v1/site-failbacks", "/v1/site-failbacks", bad={"to": "-oX"}, elsewhere=SECOND_SITE),
    Row("POST /v1/site-returns", "/v1/site-returns", bad={"from": "b", "vms": 1}, elsewhere=SECOND_SITE),
    Row("POST /v1/site-reclaims", "/v1/site-reclaims", {"vms": ["a"]}, bad={"vms": ["a", "missing"]}),
]

BACKUP_ROWS = [
    Row(
        "POST /v1/vms/{name}/backups",
        "/v1/vms/a/backups",
        {"directory": BACKUPS, "initialize": True},
        ANEW,
        {"directory": "relative"},
        keep={"backup": "task.result.name"},
    ),
    Row(
        "POST /v1/backup-holds",
        "/v1/backup-holds",
        {"directory": BACKUPS, "vm": "a", "backup": "{backup}", "held": True},
        bad={"backup": "missing"},
    ),
    Row(
        "POST /v1/backup-verifications",
        "/v1/backup-verifications",
        {"directory": BACKUPS},
        ANEW,
        {"vm": "missing"},
    ),
    Row(
        "POST /v1/backup-prunings",
        "/v1/backup-prunings",
        {"directory": BACKUPS, "retention": {"keep": 1}},
        ANEW,
        {"retention": {}},
    ),
    Row(
        "POST /v1/vms/{name}/recover",
        "/v1/vms/a/recover",
        {"directory": BACKUPS, "name": "d"},
        REFUSED,
        {"backup": "missing"},
    ),
]

# These come before the first VM, so that the schedule changes no volume.
SCHEDULES = [
    Row("PUT /v1/snapshot-schedules/{name}", "/v1/snapshot-schedules/daily", SCHEDULE, bad={"at": "25:00"}),
    Row(
        "PATCH /v1/snapshot-schedules/{name}",
        "/v1/snapshot-schedules/daily",
        {"keep_daily": 7},
        bad={"time_zone": "Nowhere"},
        shown_at="/v1/snapshot-schedules",
        edits=[({"keep": 5}, "keep"), ({"keep_weekly": None}, "keep_weekly")],
    ),
    missing("POST /v1/snapshot-schedules/{name}/runs", "/v1/snapshot-schedules/daily/runs", again=ANEW),
    Row("DELETE /v1/snapshot-schedules/{name}", "/v1/snapshot-schedules/daily"),
]

ROWS = CLUSTER + VOLUMES + FILES + SERVICES + SCHEDULES + VMS + SITES + BACKUP_ROWS
