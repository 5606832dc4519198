"""Measure the cost of idle nodes and volumes, and the failover time, and compare them with their limits."""

import argparse
import json
import os
import statistics
import time
from collections import Counter
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path

from benchlib import Failure, Lab, Result, start_lab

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

    def results(
        self, label: str, threads_max: float | None = None, mib_max: float | None = None
    ) -> Iterator[Result]:
        yield Result(f"{label}: threads", [self.threads], threads_max)
        yield Result(f"{label}: PSS (MiB)", [self.pss_mib], mib_max)
        yield Result(f"{label}: CPU (% of one)", [self.cpu_percent])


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
class Cluster:
    lab: Lab
    nodes: list[str]

    def sh(self, node: str, script: str) -> str:
        return self.lab.run("exec", node, "--", "bash", "-ec", script)

    def wait_for_volumes(self) -> None:
        for node in self.nodes:
            self.sh(node, f"csvctl volume wait --timeout-s {TIMEOUT_S}")

    def add_volume(self, name: str, fs: str, owner: str) -> None:
        device = f"""$(grep '^{name} = ' /etc/csv/csv.toml | cut -d'"' -f2)"""
        self.sh(owner, f"csvctl volume create --name {name} --fs {fs} --lun {device}")
        self.sh(owner, f"csvctl volume add {name} --preferred {owner}")

    def processes(self) -> list[Process]:
        state = json.loads(Path(f"/run/csv-lab/{self.lab.name}/lab.json").read_text())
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
        self.lab.run("crash", owner)
        self.sh(survivor, f"mkdir {' '.join(paths)}")
        seconds = time.monotonic() - begun
        self.lab.run("restart", owner, "--wait-s", str(TIMEOUT_S))
        self.wait_for_volumes()
        return seconds


def idle_cost(samples: Samples, nodes: int, volumes: int) -> Iterator[Result]:
    yield from samples.usage(nodes).results("per node")
    of_volumes = samples.of_volumes()
    yield from of_volumes.usage(nodes * volumes).results("per volume and node, without csvd")
    names = Counter(thread for process in of_volumes.processes[-1] for thread in process.threads)
    shares = (f"{name} {count / (nodes * volumes):.2g}" for name, count in names.most_common())
    print(f"    by name: {', '.join(shares)}", flush=True)


def added_cost(before: Usage, after: Usage, volumes: int) -> Iterator[Result]:
    """The difference includes csvd's part, and leaves out the program text that all volumes share."""
    added = Usage(
        (after.threads - before.threads) / volumes,
        (after.pss_mib - before.pss_mib) / volumes,
        (after.cpu_percent - before.cpu_percent) / volumes,
    )
    return added.results("per added volume and node", VOLUME_THREADS_MAX, VOLUME_MIB_MAX)


def add_arguments(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("--cases", nargs="+", choices=CASES, default=list(CASES))
    parser.add_argument("--fs", choices=["ext4", "xfs"], default="xfs")
    parser.add_argument("--rounds", type=int, default=3, choices=range(1, 10), help="failovers per case")
    parser.add_argument("--idle-s", type=int, default=20, help="duration of each idle measurement")


def run(args: argparse.Namespace) -> Iterator[Result]:
    if args.idle_s < 1:
        raise Failure("--idle-s must be at least 1")
    failover_s = {}
    for case in args.cases:
        nodes, volumes = CASES[case]
        print(f"{case}: {nodes} nodes, {volumes} x {args.fs}, {os.cpu_count()} CPUs", flush=True)
        added = [f"Volume{number}" for number in range(2, volumes + 1)]
        shape = ["--nodes", str(nodes), "--all-paths", "--size", "512M", f"--timeout-s={TIMEOUT_S}"]
        # One node may crash in every round.
        shape += ["--set=quarantine_failures=0", *(f"--disk=512M:{disk}" for disk in added)]
        with start_lab(args.programs, "scale", *shape, fs=args.fs) as started:
            lab = Cluster(started, [f"n{number + 1}" for number in range(nodes)])
            first = samples = lab.sample_idle(args.idle_s)
            if added:
                for number, name in enumerate(added):
                    lab.add_volume(name, args.fs, lab.nodes[number % nodes])
                samples = lab.sample_idle(args.idle_s)
                yield from added_cost(first.usage(nodes), samples.usage(nodes), len(added))
            yield from idle_cost(samples, nodes, volumes)
            times = [lab.failover_s(number) for number in range(args.rounds)]
        failover_s[case] = statistics.median(times)
        yield Result("failover, median (s)", times)
        yield Result("failover, slowest (s)", [max(times)])
    if {"nodes3", "nodes32"} <= failover_s.keys():
        growth = failover_s["nodes32"] / failover_s["nodes3"]
        yield Result("failover with 32 nodes, against three", [growth], FAILOVER_GROWTH_MAX)
