"""Nodes that are gone. These cases come last, since they leave the cluster shaken."""

from lab import lab, refused, until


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

    lab("partition", "n1")
    until(lambda: alerts() == ["no-majority"])
    refused(admin().put("/v1/groups/lonely", json={}), 503, "quorum")
    assert admin().ask("GET", "/v1/cluster")["stale_since_unix_ms"]
    assert "\ncsv_quorate 0\n" in admin().get("/metrics").text

    lab("heal")
    until(lambda: admin().put("/v1/groups/reunited", json={}).ok)
    refused(admin().get("/v1/groups/lonely"), 404)
