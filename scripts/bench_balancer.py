"""Compare a LoadBalancer with a plainly configured HAProxy, on one node with 32 back ends."""

import argparse
import re
import shlex
from collections.abc import Iterator

from benchlib import Failure, Lab, Result, start_lab

PORTS = range(9001, 9033)
COMMON = ["global", "maxconn 1000", "defaults", "mode http", "timeout connect 5s", "timeout client 50s"]
COMMON += ["timeout server 50s"]


def haproxy(lab: Lab, name: str, lines: list[str]) -> None:
    path = f"/run/csv/{name}.cfg"
    lab.sh(f"cd /; printf '%s\\n' {shlex.join(COMMON + lines)} >{path}; haproxy -D -f {path} >/dev/null")


def rate(lab: Lab, url: str) -> float:
    said = lab.sh(f"wrk --threads 1 --connections 32 --duration 2 {url}")
    found = re.search(r"^Requests/sec: +(\S+)", said, re.MULTILINE)
    if not found or "Non-2xx" in said or "Socket errors" in said:
        raise Failure(f"requests to {url} failed: {said}")
    return float(found[1])


def add_arguments(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("--rounds", type=int, default=9, choices=range(1, 30))


def run(args: argparse.Namespace) -> Iterator[Result]:
    with start_lab(args.programs, "lb", "--size", "512M") as lab:
        own = lab.query("api", "GET", "/v1/nodes/n1")["address"]
        shared = own.rpartition(".")[0] + ".100"
        reply = "http-request return status 200 content-type text/plain string ok"
        haproxy(lab, "service", ["frontend service", f"bind {own}:{PORTS[0]}-{PORTS[-1]}", reply])
        servers = ",".join(f"{own}:{port}" for port in PORTS)
        lab.sh(f"""csvctl group add bench --preferred n1
            csvctl resource add ip --group bench --type IPAddress --set address={shared}/24
            csvctl resource add lb --group bench --type LoadBalancer --depends '[ip]' --possible n1 \\
                --set listen=80 --set port={PORTS[0]} --set mode=http --set nodes=none --set servers={servers}
            csvctl group online bench""")
        front = ["listen plain", f"bind {shared}:81", "balance leastconn", "option forwardfor"]
        haproxy(lab, "plain", front + [f"server s{port} {own}:{port} check" for port in PORTS])
        rounds = [[rate(lab, f"http://{shared}:{port}/") for port in (80, 81)] for _ in range(args.rounds)]
    yield Result("LoadBalancer (requests/s)", [ours for ours, _ in rounds])
    yield Result("plain HAProxy (requests/s)", [plain for _, plain in rounds])
    yield Result("  as a fraction", [ours / plain for ours, plain in rounds], at_least=0.95)
