"""Values as people type them, and files as editors save them, through csvctl and the API."""

import json
from pathlib import Path

import pytest
from lab import CSVCTL, NAME, certificate, ctl, on, refused, run, until

BOM = "\ufeff"


@pytest.fixture
def vm():
    image = "/ClusterStorage/Volume1/typed.img"
    ctl("disk", "create", "--sparse", image, "0.25 GB")
    assert on("n1", "stat", "-c%s", image) == str(256 << 20)
    properties = ["--set=accelerator=TCG", "--set=Offline_Action=Kill", "--set=nic=user,mac=00-15-5D-01-02-03"]
    ctl("vm", "add", "typed", "--disk", image, "--memory", "32M", "--node", "N2", *properties)
    yield "typed"
    ctl("vm", "stop", "typed")
    ctl("vm", "remove", "typed")
    on("n1", "rm", image)


def test_every_spelling_is_stored_in_one_form(admin, vm):
    stored = admin.ask("GET", f"/v1/resources/{vm}")["properties"]
    assert (stored["memory_mib"], stored["nic"]) == ("32", "user,mac=00:15:5D:01:02:03")
    for memory in [32, "32", "32 MiB"]:
        same = {"properties": {"memory_mib": memory}, "preferred": ["N2"]}
        assert not admin.ask("PUT", f"/v1/vms/{vm}", same)["changed"]
    ctl("cluster", "settings", "quarantine_ms", "1.5h")
    for value in [5_400_000, "90min"]:
        assert not admin.ask("PUT", "/v1/settings/quarantine_ms", {"value": value})["changed"]
    admin.ask("PUT", f"/v1/vms/{vm}", {"properties": {"NIC": None}})
    ctl("resource", "set", vm, "--unset", "Accelerator")
    assert not {"nic", "accelerator"} & set(admin.ask("GET", f"/v1/resources/{vm}")["properties"])
    assert "memory_mib" in ctl("resource", "types", "virtualmachine")
    refused(admin.put("/v1/vms/Typed", json={"properties": {"disk": "/d"}}), 409, "taken")
    refused(admin.put(f"/v1/vms/{vm}", json={"properties": {"memory_mib": "1,5G"}}), 422, "comma")


def test_lists_show_a_paused_guest_and_its_pending_changes(web, admin, vm):
    def listed(client):
        return next(row for row in client.ask("GET", "/v1/vms") if row["name"] == vm)

    ctl("vm", "start", vm)
    ctl("vm", "control", vm, "pause")
    ctl("resource", "set", vm, "--set", "memory_mib=64M", "--set", "vnc=unix:/run/\x1b[2J")
    until(lambda: listed(admin)["state"] == "paused" and listed(admin)["pending_changes"])
    assert "resume" in listed(admin)["reason"]
    hidden = {"property": "memory_mib", "running": None, "configured": None}
    assert hidden in listed(web.program("read"))["pending_changes"]
    assert all(text in ctl("vm", "list") for text in ["paused", "32 MiB", "pending: memory_mib"])
    assert json.loads(ctl("--json", "vm", "show", vm))["state"] == "paused"
    assert r"\u001b[2J" in ctl("vm", "show", vm) and "\x1b" not in ctl("vm", "show", vm)
    ctl("vm", "control", vm, "resume")
    until(lambda: listed(admin)["state"] == "running")


def test_volume_names_ignore_case_and_are_checked_before_formatting(admin, tmp_path):
    assert admin.ask("GET", "/v1/volumes/VOLUME1")["name"] == "Volume1"
    for verb in ["state", "wait", "online"]:
        ctl("volume", verb, "volume1")
    refused(admin.put("/v1/volumes/volume1", json={"lun": "/dev/null"}), 409, "taken")
    assert not admin.ask("DELETE", "/v1/volumes/volume1")["changed"]
    for removal in ["volume remove volume1", "cluster evict N3"]:
        with pytest.raises(AssertionError, match="exactly that name"):
            ctl(*removal.split())
    lun = tmp_path / "lun"
    on("n1", "truncate", "-s", "256M", lun)
    for name, cause in [("volume1", "is taken"), ("My Volume", "spaces"), ("50%", "SMB")]:
        with pytest.raises(AssertionError, match=cause):
            ctl("volume", "create", "--lun", lun, "--name", name)
    assert lun.stat().st_blocks == 0


def test_files_and_tokens_from_windows_are_read(web, admin, tmp_path):
    body = BOM + '{"state": "Active"} \r\n'
    assert admin.put("/v1/nodes/N1", data=body.encode()).ok
    refused(admin.put("/v1/nodes/n1", data=body.encode("utf-16-le")), 400, "UTF-16")
    assert "changed" in run(CSVCTL, "--lab", NAME, "api", "put", "/v1/nodes/n1", "-", input=body)
    token = web.tokens["read"]
    assert web.stranger().get("/v1/session", headers={"Authorization": f"bearer  {token}"}).ok
    assert web.browser().post("/auth/token", json={"token": f"{BOM}{token} \r\n"}).ok
    own, key = map(Path, certificate(tmp_path / "own", web.addresses.values()))
    plain = own.read_text()
    for file in own, key:
        file.write_bytes((BOM + file.read_text().replace("\n", " \r\n")).encode())
    web.enable("--certificate", own, "--key", key)
    assert web.program("administer").ask("GET", "/v1/web")["certificate_pem"] == plain


def test_unknown_query_parameters_are_reported(admin):
    assert "warning" not in admin.get("/v1/events?limit=1").headers
    reply = admin.get("/v1/events?limt=1&severity=Error&audit=True")
    assert reply.ok and "ignored: limt;" in reply.headers["warning"]
    assert "takes none" in on("n1", "sh", "-c", "csvctl api GET '/v1/nodes?all' 2>&1")
