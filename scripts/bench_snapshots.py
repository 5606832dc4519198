"""Measure snapshots and clones from a data server, and compare them with their targets.

Needs 12 GiB in /var/tmp.
"""

import argparse
import json
import statistics
import sys
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from benchlib import COORDINATOR, DATA_SERVER, VOLUME, Lab, Result, output, start_lab
from benchlib import script as python_script

FIO = "fio --output-format=json --direct=1 --ioengine=libaio --bs=4k --iodepth=16"
# Ten times the extents may cost this many times as much.
GROWTH_MAX = 12


@dataclass
class Bench:
    lab: Lab
    local_xfs: Path
    rounds: int

    def sh(self, script: str, node: str | None = DATA_SERVER) -> str:
        """Run a script in the volume, or without a node in the local XFS."""
        return self.lab.sh(script, node) if node else output("bash", "-ec", f"cd {self.local_xfs}; {script}")

    def fio(self, options: str, node: str | None = DATA_SERVER) -> list[dict[str, Any]]:
        jobs: list[dict[str, Any]] = json.loads(self.sh(f"{FIO} {options}", node))["jobs"]
        return jobs

    def iops(self, name: str, way: str, options: str, node: str | None = DATA_SERVER) -> float:
        return float(
            self.fio(f"--name={name} --filename={name} --rw=rand{way} {options}", node)[0][way]["iops"]
        )

    def fill(self, name: str, mib: int, node: str | None = DATA_SERVER) -> None:
        self.fio(f"--name=fill --filename={name} --rw=write --bs=1M --size={mib}M --end_fsync=1", node)

    def scatter(self, name: str, extents: int, step: int) -> None:
        """Writing through csvfs would join nearby blocks into one extent."""
        self.lab.run_offline(*python_script("bench_images.py"), "build", f"{name}:{extents}:{step}")
        if (found := self.extents(name)) != extents:
            sys.exit(f"{name} has {found} extents instead of {extents}, so its times would mean nothing")

    def extents(self, name: str) -> int:
        pieces = json.loads(self.sh(f"csvctl volume map {VOLUME}/{name} --json"))
        # The map also ends a piece where sharing ends.
        ends = {(piece["file_offset"] + piece["len"], piece["lun_offset"] + piece["len"]) for piece in pieces}
        return sum((piece["file_offset"], piece["lun_offset"]) not in ends for piece in pieces)

    def clear(self) -> None:
        self.sh(
            "for name in $(ls .snapshots 2>/dev/null); do csvctl snapshot delete $name; done; rm -f *; sync ."
        )
        self.lab.wait_for_free_space()

    def each_round(self, measure: Callable[[int], float]) -> list[float]:
        return [measure(number) for number in range(self.rounds)]


def pause(bench: Bench) -> Iterator[Result]:
    """One writer for each disk. Its slowest write includes the pause and the first copy after it."""
    disks = [f"disk{number}" for number in range(4)]
    for disk in disks:
        bench.scatter(disk, 1000, 100 << 20)
    jobs = " ".join(f"--name={disk} --filename={disk}" for disk in disks)

    def slowest_write(number: int) -> float:
        with ThreadPoolExecutor() as pool:
            writers = pool.submit(
                bench.fio, f"--rw=write --iodepth=1 --size=4k --time_based --runtime=3 {jobs}"
            )
            time.sleep(1.5)
            bench.sh(f"csvctl snapshot create pause{number} {' '.join(disks)}")
            if writers.done():
                sys.exit("the writers ended before the snapshot; stop other work on this machine")
            return max(float(job["write"]["lat_ns"]["max"]) for job in writers.result()) / 1e6

    yield Result(
        "slowest write around a snapshot of four disks (ms)", bench.each_round(slowest_write), at_most=250
    )
    snapshots = json.loads(bench.sh("csvctl --json snapshot list --no-usage"))
    yield Result("  of which the pause (ms)", [snapshot["pause_us"] / 1e3 for snapshot in snapshots])


def large(bench: Bench) -> Iterator[Result]:
    """The 100 GiB are fully mapped: they are clones of one piece."""
    bench.sh("csvctl disk create $PWD/piece 103M")
    clone = "import os\nsource, target = os.open('piece', 0), os.open('large', os.O_CREAT | os.O_WRONLY)\n"
    clone += "for _ in range(1000): assert os.copy_file_range(source, target, 103 << 20, 0) == 103 << 20"
    bench.sh(f'python3 -c "{clone}"; sync large')
    for label, command in [("snapshot", "snapshot create large{} large"), ("clone", "clone large clone{}")]:
        times = [bench.lab.seconds("csvctl " + command.format(number)) for number in range(bench.rounds)]
        yield Result(f"{label} of 100 GiB in {bench.extents('large')} extents (s)", times, at_most=0.5)


def steady(bench: Bench) -> Iterator[Result]:
    """The files that are read stay shared. Those that are written have been overwritten once."""
    counts = [0, 1, 32]
    for count in counts:
        bench.fill(f"read{count}", 256)
        bench.fill(f"write{count}", 256)
        for number in range(count):
            bench.sh(f"csvctl snapshot create steady{count}-{number} read{count} write{count}")
        bench.fill(f"write{count}", 256)
    for way, label in [("read", "reads"), ("write", "repeated writes")]:
        # The host's rate drifts within seconds, so the samples are short and many, and their order alternates.
        orders = [counts, counts[::-1]] * 2 * bench.rounds
        rates = [
            {count: bench.iops(f"{way}{count}", way, "--time_based --runtime=1") for count in order}
            for order in orders
        ]
        for count in counts[1:]:
            ratios = [rate[count] / rate[0] for rate in rates]
            yield Result(f"{label} with snapshots ({count}), against none", ratios, at_least=0.9)


def first_writes(bench: Bench) -> Iterator[Result]:
    job = "--number_ios=15000 --norandommap --end_fsync=1"
    bench.fill("image", 1024)
    extents = bench.extents("image")
    ours, local = [], []
    for number in range(bench.rounds):
        bench.fill("image", 1024, None)
        bench.sh("cp --reflink=always image copy; sync copy", None)
        local.append(bench.iops("image", "write", job, None))
        bench.sh("rm image copy; sync -f .", None)
        bench.sh(f"csvctl snapshot create first{number} image")
        ours.append(bench.iops("image", "write", job))
        bench.sh(f"csvctl snapshot delete first{number}")
    ratios = [one / other for one, other in zip(ours, local, strict=True)]
    yield Result("scattered first writes after a snapshot, against local XFS", ratios, at_least=0.05)
    yield Result("  csvfs (1,000 writes/s)", [rate / 1e3 for rate in ours])
    yield Result("  local XFS (1,000 writes/s)", [rate / 1e3 for rate in local])
    yield Result(
        "extents that the snapshots added to the image", [bench.extents("image") - extents], at_most=0
    )


def send(bench: Bench) -> Iterator[Result]:
    bench.fill("image", 4000)
    bench.sh("csvctl snapshot create old image")
    for mib in [500, 1500, 2500, 3500]:
        bench.sh(f"dd if=/dev/urandom of=image bs=1M seek={mib} count=10 conv=notrunc,fsync status=none")
    bench.sh("csvctl snapshot create new image")
    full, incremental = "csvctl snapshot send new", "csvctl snapshot send new --from old"
    ratios = bench.each_round(lambda _: bench.lab.seconds(incremental) / bench.lab.seconds(full))
    yield Result("incremental send after 1 % changed, against a full send: time", ratios, at_most=0.05)
    sizes = [int(bench.sh(f"set -o pipefail; {command} | wc -c")) for command in (incremental, full)]
    yield Result("  bytes", [sizes[0] / sizes[1]], at_most=0.05)


def scaling(bench: Bench) -> Iterator[Result]:
    process = "/proc/$(cat /run/csv/Volume1.pid)"

    def memory_mib(field: str) -> float:
        return int(bench.sh(f"grep {field} {process}/status", COORDINATOR).split()[1]) / 1024

    commands = {
        "snapshot": "csvctl snapshot create s{0} image",
        "clone": "csvctl clone image clone{0}",
        "diff": "csvctl snapshot diff base s{0}",
    }
    costs: dict[str, list[float]] = {}
    for extents in [10_000, 100_000]:
        bench.clear()
        bench.scatter("image", extents, 16 << 10)
        bench.sh(f"echo 5 >{process}/clear_refs", COORDINATOR)
        before = memory_mib("VmRSS")
        bench.sh("csvctl snapshot create base image")
        for label, command in commands.items():
            times = [bench.lab.seconds(command.format(number)) for number in range(bench.rounds)]
            costs.setdefault(label, []).append(statistics.median(times))
            yield Result(f"{label} of {extents} extents (s)", times)
        yield Result("  growth of the coordinator's memory (MiB)", [memory_mib("VmHWM") - before])
    for label, (few, many) in costs.items():
        yield Result(
            f"{label}: time for ten times the extents, as a multiple", [many / few], at_most=GROWTH_MAX
        )


JOBS = {job.__name__: job for job in [pause, large, steady, first_writes, send, scaling]}


def add_arguments(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("--rounds", type=int, default=5, choices=range(1, 10))
    parser.add_argument("--jobs", nargs="+", choices=JOBS, default=list(JOBS))


def run(args: argparse.Namespace) -> Iterator[Result]:
    with start_lab(args.programs, "snap", "--size", "8G", "--prealloc") as lab:
        bench = Bench(lab, args.local_xfs, args.rounds)
        for name in args.jobs:
            yield from JOBS[name](bench)
            bench.clear()
