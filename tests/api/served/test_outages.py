"""Nodes that are gone. These cases come last, since they leave the cluster shaken."""

from concurrent.futures import ThreadPoolExecutor

from lab import ctl, lab, refused, until


def test_a_node_that_is_down_and_then_a_lost_majority(web):
    def admin():
        return web.program("administer")

    def alerts():
        return [alert["kind"] for alert in admin().ask("GET", "/v1/cluster")["alerts"]]

    admin().ask("PUT", "/v1/quorum", {"dynamic": False})
    until(lambda: len(admin().ask("GET", "/v1/quorum")["voters"]) == 3)
    lab("crash", "n3")
    until(lambda: {"node-down", "quorum-at-risk"} <= set(alerts()))
    until(lambda: refused(admin().post("/v1/volumes/Volume1/move", json={"to": "n3"}), 409, "n3"))

    admin().ask("PUT", "/v1/groups/private", {})
    private = {"kind": "GenericApplication", "group": "private", "properties": {"command": "/bin/true XX"}}
    admin().ask("PUT", "/v1/resources/private", private)
    assert "XX" in admin().get("/v1/resources/private").text

    lab("partition", "n1")
    until(lambda: alerts() == ["no-majority"])
    with ThreadPoolExecutor() as pool:
        backup = pool.submit(admin().post, "/v1/backup")
        refused(admin().put("/v1/groups/lonely", json={}), 503, "quorum")
        refused(backup.result(), 503, "quorum")
    refused(admin().get("/v1/notifications"), 503, "credential")
    assert admin().ask("GET", "/v1/resources/private")["properties"] == {}
    assert admin().ask("GET", "/v1/session")["role"] == "administer"
    assert "XX" in ctl("resource", "show", "private")
    assert admin().ask("GET", "/v1/cluster")["stale_since_unix_ms"]
    assert "\ncsv_quorate 0\n" in admin().get("/metrics").text

    lab("heal")
    until(lambda: admin().put("/v1/groups/reunited", json={}).ok)
    refused(admin().get("/v1/groups/lonely"), 404)
