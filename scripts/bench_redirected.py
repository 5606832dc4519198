"""Compare redirected I/O with the raw LUN and with SMB, and time metadata calls while it saturates a link.

Needs 6 GiB in /var/tmp.
"""

import argparse
import json
import subprocess
import time
from collections.abc import Iterator
from contextlib import contextmanager

from benchlib import COORDINATOR, VOLUME, Failure, Lab, Result, output, start_lab

REDIRECTED = "n3"
# The least ratios to the raw LUN and to SMB. A 4 KiB I/O costs about 50 µs of CPU time, and 270 µs over SMB.
# For 1 MiB, both ends encrypt and copy on the same two CPUs. Runs on Zen 3 give 1.8 to 2.4 times SMB's rate, so one
# can miss that limit.
LIMITS = {
    "randread-qd32": (0.20, 2.5),
    "randwrite-qd32": (0.20, 2.5),
    "seqread-1m": (0.13, 2),
    "seqwrite-1m": (0.11, 2),
}
MODES = "direct,block-redirected,fs-redirected,block-by-smb,fs-by-smb"
# Prints the median seconds of calls that all reach the coordinator.
CALLS = """
import os, statistics, sys, time
times, name = [], f"{sys.argv[1]}/probe"
for call in [os.mkdir, os.statvfs, lambda name: os.chmod(name, 0o700), os.rmdir] * 100:
    begun = time.monotonic()
    call(name)
    times.append(time.monotonic() - begun)
    time.sleep(0.001)
print(statistics.median(times))
"""


def rates(lab: Lab, args: argparse.Namespace) -> Iterator[Result]:
    options = ["--lab", lab.name, "--modes", MODES, "--jobs", ",".join(LIMITS), "--rounds", args.rounds]
    for row in json.loads(output(args.programs / "csv-bench", *options, "--runtime", 2, "--json")):
        label, is_limited = f"{row['job']}, {row['mode']}", row["mode"].endswith("-redirected")
        to_raw, to_smb = LIMITS[row["job"]]
        if row["mode"] == "raw":
            yield Result(f"{label} (IOPS)", [row["iops"]])
            continue
        yield Result(f"{label}, to the raw LUN", [row["ratio_to_raw"]], at_least=to_raw if is_limited else None)
        if is_limited:
            yield Result(f"{label}, to SMB", [row["ratio_to_smb"]], at_least=to_smb)


@contextmanager
def link_rate(lab: Lab, rate: str | None) -> Iterator[None]:
    """The limit sits above the kernel's own default queue, as a network card does."""
    nodes = [REDIRECTED, COORDINATOR] if rate else []
    for node in nodes:
        lab.sh(
            f"tc qdisc add dev eth0 root handle 1: tbf rate {rate} burst 70k latency 100ms;"
            "tc qdisc add dev eth0 parent 1:1 pfifo_fast",
            node,
        )
    yield
    for node in nodes:
        lab.sh("tc qdisc del dev eth0 root", node)


def slowdown(lab: Lab, direction: str) -> float:
    calls = [*lab.enter(REDIRECTED), "python3", "-c", CALLS, VOLUME]
    idle = float(output(*calls))
    fio = f"fio --name=load --filename={VOLUME}/load --direct=1 --ioengine=libaio --bs=1M --iodepth=32"
    command = [*lab.enter(REDIRECTED), *fio.split(), f"--rw={direction}", "--time_based", "--runtime=4"]
    with subprocess.Popen(command, stdout=subprocess.DEVNULL) as load:
        time.sleep(1)
        loaded = float(output(*calls))
    if load.returncode:
        raise Failure(f"fio has failed with status {load.returncode}")
    return loaded / idle


def metadata(lab: Lab, args: argparse.Namespace) -> Iterator[Result]:
    lab.sh("dd if=/dev/zero of=load bs=1M count=512 conv=fsync status=none", COORDINATOR)
    for rate in [None, "1gbit"]:
        with link_rate(lab, rate):
            for direction in ["read", "write"]:
                label = f"metadata call during 1 MiB {direction}s at {rate or 'full speed'}, to an idle one"
                # At full speed the LUN saturates before the link does, and journal commits queue there.
                ratios = [slowdown(lab, direction) for _ in range(args.rounds)]
                yield Result(label, ratios, at_most=3 if rate else None)
    events = lab.ctl("events", "--local", node=REDIRECTED)
    losses = sum(events.count(kind) for kind in ["link-lost", "session-new", "revoked"])
    yield Result("lost connections, sessions and leases", [losses], at_most=0)


def add_arguments(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("--rounds", type=int, default=3, choices=range(1, 10))
    parser.add_argument("--parts", nargs="+", choices=["metadata", "rates"], default=["metadata", "rates"])


def run(args: argparse.Namespace) -> Iterator[Result]:
    with start_lab(args.programs, "redir", "--size", "6G", "--prealloc") as lab:
        # First, because the rates switch transports, which is logged as a new connection.
        if "metadata" in args.parts:
            yield from metadata(lab, args)
        if "rates" in args.parts:
            yield from rates(lab, args)
