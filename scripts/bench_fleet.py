"""Measure an evacuation, lists, rankings and the collection of metrics with hundreds of VMs."""

import argparse
import json
import os
import random
import struct
import time
from collections.abc import Iterator
from functools import partial
from pathlib import Path

from bench_scale import Cluster
from benchlib import VOLUME_NAME, Failure, Lab, Result, start_lab

NODES = ["n1", "n2", "n3"]
ANSWER_S_MAX = 1
CPU_PERCENT_PER_100_MAX = 2
HISTORY_MIB_MAX = 1
ROUNDS = 5
EVACUATED, EVACUATED_RUNNING, TEMPLATE_MIB, GROWTH_MAX = 150, 10, 32, 1.2
# Six rounds of sampling.
OBSERVED_S = 60
SETTLE_S = 15
DAY_MINUTES = 1440
# docs/internals/formats.md has the format.
HISTORY, RECORD = "/var/lib/csv/history/1", struct.Struct("<II11f")
QUERIES = [
    "vm list",
    "group list",
    "vm top",
    "vm top --last 12h",
    "vm top --last 7d --sort latency",
    f"vm top --volume {VOLUME_NAME}",
    "vm history vm1 --last 7d",
]
# Stops the interval timer, whose emulation would cost more than everything that is measured, and halts.
HALTING_GUEST = bytes.fromhex("b030 e643 e640 e640 fa f4").ljust(510, b"\0") + b"\x55\xaa"


def add_arguments(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("--vms", type=int, default=300, help="number of VMs; each needs about 40 MiB")
    parser.add_argument("--only", choices=["evacuation", "metrics"], help="run one part")


def cpu_percent(cluster: Cluster) -> float:
    """The use of all nodes' processes. The guests are halted, so QEMU only answers queries."""
    begun, before = time.monotonic(), sum(process.cpu_s for process in cluster.processes())
    time.sleep(OBSERVED_S)
    after = sum(process.cpu_s for process in cluster.processes())
    return 100 * (after - before) / (time.monotonic() - begun)


def history_directory(lab: Lab, node: str) -> Path:
    nodes = json.loads((lab.dir / "lab.json").read_text())["nodes"]
    [pid] = (each["holder_pid"] for each in nodes if each["name"] == node)
    return Path(f"/proc/{pid}/root{HISTORY}")


def add_a_week(directory: Path) -> None:
    """Give each VM and volume that the node has recorded today seven earlier days."""
    today, rng = int(time.time()) // 60 // DAY_MINUTES, random.Random(1)
    for day in range(today - 7, today):
        minutes = range(day * DAY_MINUTES, (day + 1) * DAY_MINUTES)
        records = b"".join(RECORD.pack(at, 0, 60, *(rng.uniform(1, 99) for _ in range(10))) for at in minutes)
        (directory / str(day)).mkdir(exist_ok=True)
        for file in (directory / str(today)).iterdir():
            (directory / str(day) / file.name).write_bytes(records)


def used_mib(lab: Lab, volume: str) -> float:
    time.sleep(SETTLE_S)
    return int(lab.sh(f"df -B1 --output=used /ClusterStorage/{volume}/ | tail -n 1", "n1")) / 2**20


def evacuation(args: argparse.Namespace) -> Iterator[Result]:
    """Each VM has overwritten 256 KiB of the template's data, at a place of its own."""
    with start_lab(args.programs, "evacuation", "--nodes", "1", "--size", "1G", "--disk", "1G:Target") as lab:
        device = json.loads((lab.dir / "lab.json").read_text())["nodes"][0]["disk_luns"]["Target"]
        sh = partial(lab.sh, node="n1")
        sh(f"csvctl volume create --name Target --lun {device}; csvctl volume add Target; csvctl volume wait")
        empty = [used_mib(lab, volume) for volume in (VOLUME_NAME, "Target")]
        (lab.dir / "guest").write_bytes(HALTING_GUEST + os.urandom(TEMPLATE_MIB * 2**20 - len(HALTING_GUEST)))
        sh(f"cp {lab.dir}/guest idle.img; sync idle.img")
        sh("csvctl vm add idle --disk $PWD/idle.img --memory 16 --set accelerator=tcg")
        sh(f"csvctl vm template idle; csvctl vm deploy idle vm --count {EVACUATED}")
        place = f"$((n % {TEMPLATE_MIB * 4 - 1} + 1))"
        write = f"dd if=/dev/urandom of=vm$n/vm$n.img bs=256K count=1 seek={place}"
        sh(f"for n in $(seq {EVACUATED}); do {write} conv=notrunc,fsync status=none; done")
        sh("csvctl vm batch start " + " ".join(f"vm{number + 1}" for number in range(EVACUATED_RUNNING)))
        checksums = "md5sum vm*0/vm*.img"
        before, source, begun = sh(checksums), used_mib(lab, VOLUME_NAME) - empty[0], time.monotonic()
        sh(f"csvctl volume evacuate {VOLUME_NAME} --to Target")
        yield Result(f"evacuate {EVACUATED} VMs (s)", [time.monotonic() - begun])
        if sh(f"cd /ClusterStorage/Target; {checksums}") != before:
            raise Failure("the evacuation has changed a disk")
        target = used_mib(lab, "Target") - empty[1]
        yield Result("their space before (MiB)", [source])
        yield Result("their space on the target (times that)", [target / source], GROWTH_MAX)


def run(args: argparse.Namespace) -> Iterator[Result]:
    for part in (evacuation, metrics):
        if args.only in (None, part.__name__):
            yield from part(args)


def metrics(args: argparse.Namespace) -> Iterator[Result]:
    """The VMs run, and each has a week of history."""
    with start_lab(args.programs, "fleet", "--all-paths") as lab:
        cluster = Cluster(lab, NODES)
        (lab.dir / "guest").write_bytes(HALTING_GUEST)
        lab.sh(f"cp {lab.dir}/guest idle.img; fallocate --length 64M idle.img; sync idle.img")
        lab.sh("csvctl vm add idle --disk $PWD/idle.img --memory 16 --set accelerator=tcg")
        lab.ctl("vm", "template", "idle")
        yield Result(
            f"deploy {args.vms} VMs (s)", [lab.seconds(f"csvctl vm deploy idle vm --count {args.vms}")]
        )
        stopped = cpu_percent(cluster)
        yield Result(f"start {args.vms} VMs (s)", [lab.seconds("csvctl vm batch start --all")])
        for what, interval, limit in [
            ("and health checks ", "default", None),
            ("", "1h", CPU_PERCENT_PER_100_MAX),
        ]:
            checks = f"--looks-alive {interval} --is-alive {interval}"
            lab.sh(f"for n in $(seq {args.vms}); do csvctl resource set vm$n {checks} >/dev/null; done")
            time.sleep(SETTLE_S)
            per_100 = (cpu_percent(cluster) - stopped) * 100 / args.vms
            yield Result(f"metrics {what}of 100 VMs: CPU (% of one)", [per_100], limit)

        if (ranked := len(lab.query("vm", "top")["vms"])) != args.vms:
            raise Failure(f"`vm top` shows {ranked} of {args.vms} VMs")
        directories = [history_directory(lab, node) for node in NODES]
        for directory in directories:
            add_a_week(directory)
        os.sync()
        size = sum(file.stat().st_blocks * 512 for each in directories for file in each.rglob("*"))
        yield Result("a week of history per VM (MiB)", [size / args.vms / 2**20], HISTORY_MIB_MAX)
        for query in QUERIES:
            yield Result(
                f"{query} (s)", [lab.seconds(f"csvctl {query}") for _ in range(ROUNDS)], ANSWER_S_MAX
            )
