#!/usr/bin/env python3
"""Measure the cost of idle nodes and volumes, and the failover time, and compare them with their limits.

Runs as root in labs of its own, one at a time. Exits with 1 if a limit is exceeded.
"""

import argparse
import json
import os
import statistics
import subprocess
import sys
import time
from collections import Counter
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path

VOLUME_THREADS_MAX = 16
VOLUME_MIB_MAX = 8
# Failover with 32 nodes, as a multiple of that with three.
FAILOVER_GROWTH_MAX = 2
# A thread exits after 10 s without work, and some wait as long for work first.
SETTLE_S = 30
TIMEOUT_S = 600
# Nodes and volumes.
CASES = {"nodes3": (3, 1), "nodes32": (32, 1), "volumes64": (3, 64)}


@dataclass(frozen=True)
class Process:
    pid: int
    parent: int
    name: str
    threads: list[str]
    pss_mib: float
    cpu_s: float

    @staticmethod
    def read(path: Path) -> "Process":
        name, _, rest = (path / "stat").read_text(errors="replace").partition("(")[2].rpartition(") ")
        fields = rest.split()
        memory = (path / "smaps_rollup").read_text().splitlines()
        pss_kib = sum(int(line.split()[1]) for line in memory if line.startswith("Pss:"))
        threads = []
        for task in (path / "task").iterdir():
            try:
                threads.append((task / "comm").read_text(errors="replace").strip())
            except (FileNotFoundError, ProcessLookupError):
                continue
        # User and system time, including that of children that have exited.
        cpu_s = sum(map(int, fields[11:15])) / os.sysconf("SC_CLK_TCK")
        return Process(int(path.name), int(fields[1]), name, threads, pss_kib / 1024, cpu_s)


@dataclass(frozen=True)
class Usage:
    threads: float
    pss_mib: float
    cpu_percent: float

    def report(self, label: str, threads_max: float | None = None, mib_max: float | None = None) -> bool:
        met = [
            report(f"{label}: threads", self.threads, threads_max),
            report(f"{label}: PSS (MiB)", self.pss_mib, mib_max),
            report(f"{label}: CPU (% of one)", self.cpu_percent),
        ]
        return all(met)


@dataclass(frozen=True)
class Samples:
    """The processes of all nodes, once per second."""

    processes: list[list[Process]]
    seconds: float

    def usage(self, divisor: int) -> Usage:
        """The medians leave out threads that serve a single request."""
        first, last = (sum(process.cpu_s for process in self.processes[at]) for at in (0, -1))
        threads = statistics.median(sum(len(process.threads) for process in each) for each in self.processes)
        pss_mib = statistics.median(sum(process.pss_mib for process in each) for each in self.processes)
        return Usage(threads / divisor, pss_mib / divisor, 100 * (last - first) / self.seconds / divisor)

    def of_volumes(self) -> "Samples":
        """Each csvfs with its descendants, such as smbd."""

        def select(processes: list[Process]) -> list[Process]:
            pids = {process.pid for process in processes if process.name == "csvfs"}
            while children := {process.pid for process in processes if process.parent in pids} - pids:
                pids |= children
            return [process for process in processes if process.pid in pids]

        return Samples([select(each) for each in self.processes], self.seconds)


@dataclass(frozen=True)
class Lab:
    csvctl: Path
    name: str
    nodes: list[str]

    def run(self, command: str, *words: str) -> str:
        line = [str(self.csvctl), "lab", command, "--name", self.name, *words]
        return subprocess.check_output(line, text=True, timeout=3 * TIMEOUT_S)

    def sh(self, node: str, script: str) -> str:
        return self.run("exec", node, "--", "bash", "-ec", script)

    def wait_for_volumes(self) -> None:
        for node in self.nodes:
            self.sh(node, f"csvctl volume wait --timeout-s {TIMEOUT_S}")

    def add_volume(self, name: str, fs: str, owner: str) -> None:
        device = f"""$(grep '^{name} = ' /etc/csv/csv.toml | cut -d'"' -f2)"""
        self.sh(owner, f"csvctl volume create --name {name} --fs {fs} --lun {device}")
        self.sh(owner, f"csvctl volume add {name} --preferred {owner}")

    def processes(self) -> list[Process]:
        state = json.loads(Path(f"/run/csv-lab/{self.name}/lab.json").read_text())
        namespaces = {os.readlink(f"/proc/{node['holder_pid']}/ns/net") for node in state["nodes"]}
        found = []
        for path in Path("/proc").glob("[0-9]*"):
            try:
                if os.readlink(path / "ns/net") in namespaces:
                    found.append(Process.read(path))
            except (FileNotFoundError, ProcessLookupError, PermissionError):
                continue
        return found

    def sample_idle(self, seconds: int) -> Samples:
        self.wait_for_volumes()
        time.sleep(SETTLE_S)
        samples, begun = [self.processes()], time.monotonic()
        while time.monotonic() - begun < seconds:
            time.sleep(1)
            samples.append(self.processes())
        return Samples(samples, time.monotonic() - begun)

    def failover_s(self, number: int) -> float:
        """From the crash of the owner of Volume1 until another node has written to all of its volumes."""
        volumes = json.loads(self.sh(self.nodes[0], "csvctl api GET /v1/volumes"))
        owner = next(volume["coordinator"] for volume in volumes if volume["name"] == "Volume1")
        survivor = next(node for node in self.nodes if node != owner)
        paths = [f"{volume['path']}/failover{number}" for volume in volumes if volume["coordinator"] == owner]
        begun = time.monotonic()
        self.run("crash", owner)
        self.sh(survivor, f"mkdir {' '.join(paths)}")
        seconds = time.monotonic() - begun
        self.run("restart", owner, "--wait-s", str(TIMEOUT_S))
        self.wait_for_volumes()
        return seconds


@contextmanager
def start_lab(csvctl: Path, nodes: int, disks: list[str], fs: str) -> Iterator[Lab]:
    lab = Lab(csvctl, f"scale{os.getpid()}", [f"n{number + 1}" for number in range(nodes)])
    shape = ["--nodes", str(nodes), "--all-paths", "--fs", fs, "--size", "512M"]
    lab.run("up", *shape, "--timeout-s", str(TIMEOUT_S), *(f"--disk=512M:{disk}" for disk in disks))
    try:
        yield lab
    finally:
        lab.run("down")


def report(label: str, value: float, at_most: float | None = None) -> bool:
    is_met = at_most is None or value <= at_most
    limit = "" if at_most is None else f"at most {at_most:g}"
    print(f"  {label:58} {value:9.4g}  {limit:11} {'' if is_met else 'MISSED'}".rstrip(), flush=True)
    return is_met


def report_idle(samples: Samples, nodes: int, volumes: int) -> None:
    samples.usage(nodes).report("per node")
    of_volumes = samples.of_volumes()
    of_volumes.usage(nodes * volumes).report("per volume and node, without csvd")
    names = Counter(thread for process in of_volumes.processes[-1] for thread in process.threads)
    shares = (f"{name} {count / (nodes * volumes):.2g}" for name, count in names.most_common())
    print(f"    by name: {', '.join(shares)}", flush=True)


def report_added(before: Usage, after: Usage, volumes: int) -> bool:
    """The difference includes csvd's part, and leaves out the program text that all volumes share."""
    added = Usage(
        (after.threads - before.threads) / volumes,
        (after.pss_mib - before.pss_mib) / volumes,
        (after.cpu_percent - before.cpu_percent) / volumes,
    )
    return added.report("per added volume and node", VOLUME_THREADS_MAX, VOLUME_MIB_MAX)


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("programs", type=Path, help="directory of the programs, such as target/release")
    parser.add_argument("--cases", nargs="+", choices=CASES, default=list(CASES))
    parser.add_argument("--fs", choices=["ext4", "xfs"], default="ext4")
    parser.add_argument("--rounds", type=int, default=3, choices=range(1, 10), help="failovers per case")
    parser.add_argument("--idle-s", type=int, default=20, help="duration of each idle measurement")
    args = parser.parse_args()
    if args.idle_s < 1:
        parser.error("--idle-s must be at least 1")
    met, failover_s = [], {}
    for case in args.cases:
        nodes, volumes = CASES[case]
        print(f"{case}: {nodes} nodes, {volumes} x {args.fs}, {os.cpu_count()} CPUs", flush=True)
        added = [f"Volume{number}" for number in range(2, volumes + 1)]
        with start_lab(args.programs.resolve() / "csvctl", nodes, added, args.fs) as lab:
            first = samples = lab.sample_idle(args.idle_s)
            if added:
                for number, name in enumerate(added):
                    lab.add_volume(name, args.fs, lab.nodes[number % nodes])
                samples = lab.sample_idle(args.idle_s)
                met.append(report_added(first.usage(nodes), samples.usage(nodes), len(added)))
            report_idle(samples, nodes, volumes)
            times = [lab.failover_s(number) for number in range(args.rounds)]
        failover_s[case] = statistics.median(times)
        report("failover, median (s)", failover_s[case])
        report("failover, slowest (s)", max(times))
    if {"nodes3", "nodes32"} <= failover_s.keys():
        growth = failover_s["nodes32"] / failover_s["nodes3"]
        met.append(report("failover with 32 nodes, against three", growth, FAILOVER_GROWTH_MAX))
    return 0 if all(met) else 1


if __name__ == "__main__":
    sys.exit(main())
