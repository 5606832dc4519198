"""The lab that tests/services/api.rs has brought up, and a client of its API."""

import json
import os
import subprocess
import sys
import time
from pathlib import Path

import requests

ROOT = Path(__file__).resolve().parents[2]
CLIENTS = Path(sys.executable).parent
CSVCTL, NAME = os.environ["CSVCTL"], os.environ["CSV_TEST_LAB"]
NODES = ["n1", "n2", "n3"]
DEADLINE_S = 120


def run(*words, **options):
    if "input" not in options:
        options["stdin"] = subprocess.DEVNULL
    ended = subprocess.run(words, capture_output=True, text=True, timeout=5 * DEADLINE_S, **options)
    assert ended.returncode == 0, f"{words}:\n{ended.stdout}\n{ended.stderr}"
    return ended.stdout.strip()


def lab(verb, *words):
    return run(CSVCTL, "lab", verb, "--name", NAME, *words)


def on(node, *words):
    return lab("exec", node, "--", *words)


def ctl(*words, node="n1"):
    return on(node, "csvctl", *words)


def local(path):
    return json.loads(ctl("api", "GET", path))


def until(probe):
    """Returns the first true value of `probe`. A failure counts only when it lasts until the deadline."""
    end = time.monotonic() + DEADLINE_S
    while True:
        try:
            value = probe()
            assert value, f"not within {DEADLINE_S} s"
            return value
        except (AssertionError, requests.RequestException):
            if time.monotonic() > end:
                raise
        time.sleep(0.2)


def refused(answer, status, words=""):
    assert answer.status_code == status, answer.text
    assert answer.headers["content-type"] == "application/problem+json"
    problem = answer.json()
    assert problem["status"] == status and problem["next"] and words in problem["detail"], problem
    return problem


def certificate(stem, addresses):
    """Makes a certificate that is signed by itself, and returns its file and that of its key."""
    files = f"{stem}.pem", f"{stem}.key"
    names = ",".join(f"IP:{address}" for address in addresses)
    request = "req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -days 9 -subj /CN=test"
    extensions = ["-addext", f"subjectAltName={names}", "-addext", "basicConstraints=CA:FALSE"]
    run(
        "openssl",
        *request.split(),
        "-config",
        "/dev/null",
        *extensions,
        "-out",
        files[0],
        "-keyout",
        files[1],
    )
    return files


class Client(requests.Session):
    """Takes paths of one node as well as whole URLs."""

    def __init__(self, origin, trusted):
        super().__init__()
        self.origin, self.verify, self.trust_env = origin, str(trusted), False

    def request(self, method, url, **options):
        url = self.origin + url if url.startswith("/") else url
        return super().request(method, url, timeout=DEADLINE_S, **options)

    def ask(self, method, path, body=None):
        # A busy machine may cause an election. csvd waits for some seconds before it says 503, and has changed nothing.
        for _ in range(10):
            answer = self.request(method, path, json=body)
            if answer.status_code != 503:
                break
        assert answer.ok, answer.text
        return answer.json()


class Web:
    """csv-web on all nodes, with a token for each role."""

    def __init__(self, directory):
        self.trusted = directory / "cluster.pem"
        self.addresses = {node["name"]: node["address"] for node in local("/v1/nodes")}
        roles = ["read", "operate", "administer"]
        self.tokens = {role: ctl("token", "create", role, "--role", role) for role in roles}
        self.enable()

    def enable(self, *options):
        ctl("web", "enable", *options)
        self.trusted.write_text(ctl("web", "certificate"))
        until(lambda: all(self.program("administer", node).get("/v1/session").ok for node in NODES))

    def stranger(self, node="n1"):
        return Client(f"https://{self.addresses[node]}:7443", self.trusted)

    def browser(self):
        client = self.stranger()
        client.headers["Origin"] = client.origin
        return client

    def program(self, role, node="n1"):
        client = self.stranger(node)
        client.headers["Authorization"] = f"Bearer {self.tokens[role]}"
        return client
