"""Wrong requests, tasks, and the stream of events."""

import json

import pytest
from lab import ctl, lab, on, refused, until


@pytest.mark.parametrize(
    "path, body, status, words",
    [
        ("/v1/groups/bad", "{", 400, "JSON"),
        ("/v1/groups/bad", '{"priority": "urgent"}', 422, "urgent"),
        ("/v1/groups/bad", '{"prefered": []}', 422, "preferred"),
        pytest.param("/v1/groups/bad", "{}" + " " * (128 << 10), 413, "bytes", id="too large"),
        ("/v1/vms/bad", '{"properties": {"disk": "/d", "memory_mib": "much"}}', 422, "memory_mib"),
        ("/v1/volumes/bad", '{"lun": "/dev/null"}', 422, "not a block device"),
        ("/v1/volumes/Volume1/disks/..%2Fbad", '{"size_mib": 64}', 422, "relative path"),
        ("/v1/nodes/n9", '{"state": "drained"}', 404, "n9"),
        ("/v1/nodes", "{}", 405, "method"),
    ],
)
def test_a_wrong_request_leaves_nothing(web, path, body, status, words):
    refused(web.program("administer").put(path, data=body), status, words)
    for kind in ["groups", "resources", "volumes"]:
        refused(web.program("read").get(f"/v1/{kind}/bad"), 404)


def test_a_cancelled_task_leaves_nothing(web, admin):
    lab("delay-path", "n1", "300")
    try:
        answer = admin.put("/v1/volumes/Volume1/disks/unwanted.img", json={"size_mib": 600})
        assert answer.status_code == 202, answer.text
        task = answer.json()["task"]["id"]
        admin.ask("POST", f"/v1/tasks/{task}/cancel")
    finally:
        lab("heal-path", "n1")
    refused(web.program("operate").post(f"/v1/tasks/{task}/cancel"), 403)
    until(lambda: admin.ask("GET", f"/v1/tasks/{task}")["state"] != "running")
    assert admin.ask("GET", f"/v1/tasks/{task}")["state"] == "cancelled"
    assert ctl("task", "follow", task) == "cancelled"
    assert "unwanted" not in on("n1", "ls", "-a", "/ClusterStorage/Volume1")


def test_events_are_streamed_without_gaps_until_the_token_is_revoked(web, admin):
    token = {"Authorization": "Bearer " + ctl("token", "create", "listener", "--role", "read")}
    (last,) = admin.ask("GET", "/v1/events?limit=1")
    stream = web.stranger().get(f"/v1/events/stream?after={last['number']}", headers=token, stream=True)
    assert stream.headers["content-type"] == "text/event-stream"
    web.program("administer", "n2").ask("PUT", "/v1/groups/streamed", {})
    events = (json.loads(line[5:]) for line in stream.iter_lines() if line.startswith(b"data:"))
    for number, event in enumerate(events, last["number"] + 1):
        assert event["number"] == number
        if "PUT /v1/groups/streamed" in event["message"]:
            ctl("token", "revoke", "listener")
    refused(web.stranger().get("/v1/session", headers=token), 401, "revoked")
