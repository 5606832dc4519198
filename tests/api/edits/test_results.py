"""Results say what has happened, and requests that cannot work are refused."""

import json
import subprocess

import pytest
from lab import ctl, lab, local, on, refused, until

VOLUME = "/ClusterStorage/Volume1"
WAIT = {"Prefer": "wait=100"}


def notes(reply):
    return " ".join(reply.get("notes", []) + reply.get("task", {}).get("notes", []))


@pytest.fixture
def deaf(admin):
    """The path of a running VM whose guest ignores the power button."""
    ctl("disk", "create", f"{VOLUME}/deaf.img", "64M")
    properties = {
        "disk": f"{VOLUME}/deaf.img",
        "memory_mib": "32",
        "accelerator": "tcg",
        "shutdown_timeout_s": "1",
    }
    assert admin.put("/v1/vms/deaf", json={"properties": properties}, headers=WAIT).ok
    yield "/v1/vms/deaf"
    assert admin.post("/v1/vms/deaf/stop", json={"how": "kill"}, headers=WAIT).ok
    assert admin.delete("/v1/vms/deaf?disks=true", headers=WAIT).ok


def test_each_power_off_after_the_timeout_is_reported(admin, deaf):
    for node in ["n1", "n2", "n3"] * 2:
        admin.ask("PUT", deaf, {"preferred": [node]})
        ctl("vm", "start", "deaf")
        assert "did not shut down" in notes(admin.post(f"{deaf}/stop", json={}, headers=WAIT).json())


def test_a_hanging_shutdown_can_be_cancelled_or_cut_short(admin, deaf):
    admin.ask("PUT", deaf, {"properties": {"shutdown_timeout_s": "3600"}})
    ctl("vm", "start", "deaf")
    reboot = f"/v1/tasks/{admin.ask('POST', f'{deaf}/reboot')['task']['id']}"
    until(lambda: local("/v1/resources/deaf")["state"] == "offline pending")
    admin.ask("POST", f"{reboot}/cancel")
    until(lambda: admin.ask("GET", reboot)["state"] == "cancelled")
    assert "stays off" in notes(admin.ask("GET", reboot))
    assert admin.post(f"{deaf}/stop", json={"how": "kill"}, headers=WAIT).status_code == 200
    assert local("/v1/resources/deaf")["state"] == "offline"


def test_reverting_a_pending_change_leaves_nothing_pending(admin, deaf):
    ctl("vm", "start", "deaf")
    assert "takes effect" in admin.patch(deaf, json={"memory_mib": 48}, headers=WAIT).text
    assert "takes effect" not in admin.patch(deaf, json={"memory_mib": 32}, headers=WAIT).text
    assert admin.ask("GET", deaf)["pending_changes"] == []


def test_one_node_cannot_be_direct_while_the_volume_is_redirected(admin):
    mode = "/v1/volumes/Volume1/mode"
    assert admin.put(mode, json={"redirected": True}, headers=WAIT).ok
    answer = admin.put(mode, json={"node": "n1", "redirected": False}, headers=WAIT)
    assert admin.put(mode, json={"redirected": False}, headers=WAIT).ok
    assert refused(answer, 409, "redirected")["unchanged"]


def test_trim_reports_no_more_than_is_free(admin):
    result = admin.post("/v1/volumes/Volume1/trim", headers=WAIT).json()["task"]["result"]
    assert 0 < result["bytes"] <= int(on("n1", "df", "-B1", "--output=avail", VOLUME).split()[-1])


@pytest.fixture
def server(admin, web):
    """The address of a group that serves the shares `one` and `two`."""
    address = web.addresses["n1"].rsplit(".", 1)[0] + ".100"
    ctl("group", "add", "files", "--preferred", "n1,n3")
    ctl(*f"resource add ip --group files --type IPAddress --set address={address}/24".split())
    for share in ["one", "two"]:
        on("n1", "mkdir", "-p", f"{VOLUME}/{share}")
        properties = f"--set share={share} --set path={VOLUME}/{share} --set write_users=backup"
        ctl(*f"resource add {share} --group files --type FileShare --depends [ip] {properties}".split())
    ctl("group", "online", "files")
    yield address
    ctl("group", "offline", "files")
    for name in ["one", "two", "ip"]:
        admin.ask("DELETE", f"/v1/resources/{name}")
    admin.ask("DELETE", "/v1/groups/files")


def test_a_service_that_cannot_work_is_refused(admin, web, server):
    for address, words in [(server, "ip"), (web.addresses["n2"], "n2")]:
        spec = {"group": "files", "kind": "IPAddress", "properties": {"address": f"{address}/24"}}
        assert refused(admin.put("/v1/resources/new", json=spec), 422, words)["unchanged"]
    spec = {
        "group": "files",
        "kind": "FileShare",
        "depends": "[ip]",
        "properties": {"share": "new", "path": f"{VOLUME}/mistyped"},
    }
    assert refused(admin.put("/v1/resources/new", json=spec), 422, "mistyped")["unchanged"]


def test_passwords_outlive_the_first_share_and_a_crash(admin, server):
    def set_password(share, password):
        ctl(
            "resource",
            "control",
            share,
            "set-user",
            json.dumps({"user": "backup", "password": password}),
            node="n2",
        )

    def opens(password):
        words = ["smbclient", "-s", "/dev/null", f"//{server}/two", "-U", f"backup%{password}", "-c", "ls"]
        return subprocess.run(words, capture_output=True, timeout=60).returncode == 0

    set_password("one", "first")
    ctl("resource", "offline", "one")
    set_password("two", "second")
    ctl("group", "offline", "files")
    admin.ask("DELETE", "/v1/resources/one")
    ctl("group", "online", "files")
    ctl("group", "move", "files", "--to", "n3")
    until(lambda: opens("second"))
    assert not opens("first")
    set_password("two", "third")
    lab("crash", "n3")
    until(lambda: opens("third"))
    assert not opens("second")
    lab("restart", "n3")
    until(lambda: local("/v1/cluster")["nodes"]["working"] == 3)
