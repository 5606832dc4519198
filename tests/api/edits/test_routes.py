"""Each route that changes something: a refusal leaves no trace, a repetition changes nothing, and an edit keeps other fields."""

import itertools
import json
import re

import pytest
from lab import NAME, NODES, ROOT, ctl, local, on, until
from rows import ANEW, NOTHING, ROWS

# What the cluster records by itself, and the history of requests.
RECORDS = re.compile(
    r"^\.(events|operations\.(ended|next\w*))\b|^\.properties\.((groups|registered)\.\d+|volume\.\w+\.(sign|trimmed))$"
    r"|^\.properties\.removed-vm\."
)


def flat(value, prefix=""):
    """The leaves of a document, by their paths. List items are identified by their name if they have one."""
    if isinstance(value, list) and all(isinstance(item, dict) for item in value):
        value = {item.get("name", item.get("network", index)): item for index, item in enumerate(value)}
    if not isinstance(value, dict):
        return {} if value is None else {prefix: value}
    return {path: leaf for key, item in value.items() for path, leaf in flat(item, f"{prefix}.{key}").items()}


def differences(before, after):
    return {
        path: (before.get(path), after.get(path))
        for path in before | after
        if before.get(path) != after.get(path)
    }


class Table:
    def __init__(self, client, values):
        self.client, self.values = client, values

    def filled(self, text):
        return re.sub(r"\{(\w+)\}", lambda found: self.values[found[1]], text)

    def send(self, method, path, body):
        data = body if body is None or isinstance(body, bytes) else self.filled(json.dumps(body))
        # The task of a rolling update lasts as long as its claim.
        headers = {} if "/rolling-updates/" in path else {"Prefer": "wait=100"}
        return self.client.request(method, self.filled(path), data=data, headers=headers)

    def done(self, method, path, body):
        answer = self.send(method, path, body)
        assert answer.status_code == 200 or answer.ok and "Prefer" not in answer.request.headers, answer.text
        return answer.json()

    def state(self):
        database = self.client.ask("GET", "/v1/database")["output"]
        # The search for the copies of a removed VM begins at any time after the removal.
        running = database["operations"]["running"]
        database["operations"]["running"] = {
            key: task for key, task in running.items() if not task["title"].startswith("Expire the copies")
        }
        database = flat(database)
        volumes = [
            volume["path"] for volume in self.client.ask("GET", "/v1/volumes") if volume["state"] == "online"
        ]
        files = on("n1", "find", *volumes, self.values["backups"], "-printf", "%p %y %i %s\n")
        # The size of a directory says nothing about its entries.
        files = [re.sub(r"( d \d+) \d+$", r"\1", line) for line in files.splitlines()]
        return {path: leaf for path, leaf in database.items() if not RECORDS.search(path)} | dict.fromkeys(
            files, True
        )

    def is_refused(self, method, path, body):
        before = self.state()
        answer = self.send(method, path, body)
        assert 400 <= answer.status_code < 500, f"not refused: {answer.text}"
        assert answer.json().get("unchanged") or "Nothing was changed" not in answer.text
        assert not re.search(r"os error|expected u\d+", answer.text)
        changed = differences(before, self.state())
        assert not changed, f"{changed} by {answer.text}"

    def changes_nothing(self, method, path, body):
        before = self.state()
        reply = self.done(method, path, body)
        changed = differences(before, self.state())
        assert reply["changed"] is False and not changed, f"{changed} by {reply}"

    def edits_only(self, method, row, edit, fields):
        before = flat(self.client.ask("GET", row.shown_at))
        assert self.done(method, row.path, edit)["changed"]
        changed = differences(before, flat(self.client.ask("GET", row.shown_at)))
        named = {
            path for path in changed if any(f".{self.filled(name)}." in f"{path}." for name in fields.split())
        }
        assert named, f"{edit} has changed only {changed}"
        assert {path for path in changed if not path.endswith(".revision")} == named, f"{edit}: {changed}"


@pytest.fixture(scope="module")
def table(web, tmp_path_factory):
    luns = {
        name: lun["device"]
        for lun in local("/v1/luns")
        for name in ["Second", "Third", "Witness", "Volume1"]
        if name in lun["about"]
    }
    values = {
        "cluster": NAME,
        "network": local("/v1/networks")[0]["network"],
        "backups": str(tmp_path_factory.mktemp("backups")),
    }
    return Table(web.program("administer"), values | luns)


def test_every_route_has_a_row():
    paths = json.loads((ROOT / "docs/openapi.json").read_text())["paths"]
    routes = {
        f"{method.upper()} {path}" for path, methods in paths.items() for method in methods if method != "get"
    }
    assert {row.route for row in ROWS} == routes
    for row in ROWS:
        assert re.fullmatch(re.sub(r"\{\w+\}", "[^/]+", row.route.split()[1]), row.path.split("?")[0]), row


@pytest.mark.parametrize("row", ROWS, ids=lambda row: row.route)
def test_route(table, row):
    method = row.route.split()[0]
    for command in row.first:
        ctl(*command.split())
    if isinstance(row.bad, str):
        table.is_refused(method, row.bad, row.body)
    elif row.bad is not None:
        table.is_refused(method, row.path, (row.body or {}) | row.bad)
    if row.elsewhere:
        return
    reply = flat(table.done(method, row.path, row.body))
    table.values |= {name: reply[f".{path}"] for name, path in row.keep.items()}
    if row.route.startswith("DELETE /v1/rolling-updates"):
        until(lambda: all(task["state"] != "running" for task in local("/v1/tasks")))
    for command, node in itertools.product(row.then, NODES):
        ctl(*command.split(), node=node)
    if row.again is NOTHING:
        table.changes_nothing(method, row.path, row.body)
    elif row.again is ANEW:
        table.done(method, row.path, row.body)
    else:
        table.is_refused(method, row.path, row.body)
    for edit, fields in row.edits:
        table.edits_only(method, row, edit, fields)
