"""Measure backups and a schedule for many VMs from a data server, and compare them with their targets.

Needs 12 GiB in /var/tmp.
"""

import argparse
import json
import statistics
import time
from collections.abc import Iterator

from benchlib import VOLUME, Failure, Lab, Result, start_lab

IMAGE_MIB = 1024
ROUNDS = 9
VMS = 300
SNAPSHOTS = 24
# Prints the peak of the summed resident memory of the programs of a backup, in MiB, until the command in the background ends.
PEAK_MEMORY = """peak=0; while kill -0 $! 2>/dev/null; do
    now=$(ps -eo rss=,args= | awk '/[f]ile-helper|[q]emu-i[mo]|[v]m (backup|restore)/ { sum += $1 } END { print sum + 0 }')
    peak=$((now > peak ? now : peak)); done; wait $!; echo $((peak / 1024))"""


def write(name: str, at_mib: int | str, mib: int) -> str:
    options = "bs=1M iflag=fullblock conv=notrunc,fsync status=none"
    return f"dd if=/dev/urandom of={name} seek={at_mib} count={mib} {options}"


def new_image(name: str) -> str:
    return f"qemu-img create -q -f qcow2 {name}.qcow2 1G"


def add_vm(name: str, suffix: str = "img") -> str:
    return f"csvctl vm add {name} --disk {VOLUME}/{name}.{suffix} --memory 32 --set accelerator=tcg >/dev/null 2>&1"


def rate(lab: Lab) -> Iterator[Result]:
    target = lab.dir / "rate"
    lab.sh(f"mkdir {target}; {write('web.img', 0, IMAGE_MIB)}; {add_vm('web')}")
    backup = f"csvctl --json vm backup web --to {target}"
    convert = f"qemu-img convert -t writeback -f raw -O qcow2 web.img {target}/plain"
    plain: list[float] = []
    full: list[float] = []
    for _ in range(ROUNDS):
        # Each copy starts with an empty target, so neither competes with the other's cached pages.
        for times, command in [(plain, convert), (full, backup)]:
            lab.sh(f"rm -rf {target}/plain {target}/web.*; sync")
            times.append(lab.seconds(command))
    yield Result("qemu-img convert, with a flush (MiB/s)", [IMAGE_MIB / each for each in plain])
    yield Result("full backup (MiB/s)", [IMAGE_MIB / each for each in full])
    yield Result("  as a fraction", [a / b for a, b in zip(plain, full, strict=True)], at_least=0.8)
    for run in range(5):
        lab.sh(write("web.img", 200 * run + 3, IMAGE_MIB // 500))
    read_bytes = json.loads(lab.sh(backup))["read_bytes"]
    yield Result(
        "read after a change of 1 % (% of the disk)", [100 * read_bytes / (IMAGE_MIB << 20)], at_most=3
    )
    lab.sh(f"csvctl vm remove web --disks; rm -r {target}")


def memory(lab: Lab) -> Iterator[Result]:
    target = lab.dir / "memory"
    lab.sh(f"mkdir {target}; truncate -s 2T thin.img; {add_vm('thin')}")
    for kind, offset in [("full", 0), ("incremental", 7)]:
        one = write("thin.img", f"$((gib * 1024 + {offset}))", 1)
        lab.sh(f"for gib in $(seq 0 8 2047); do {one}; done")
        peak = lab.sh(f"csvctl vm backup thin --to {target} >/dev/null & {PEAK_MEMORY}")
        yield Result(f"memory of the {kind} backup of a sparse 2 TiB disk (MiB)", [float(peak)], at_most=200)
    peak = lab.sh(f"csvctl vm restore thin --from {target} >/dev/null & {PEAK_MEMORY}")
    yield Result("memory of its restore (MiB)", [float(peak)], at_most=200)
    lab.sh(f"csvctl vm remove thin --disks; rm -r {target}")


def command_seconds(lab: Lab) -> dict[str, float]:
    """The median times of adding and of starting a VM."""
    times: dict[str, list[float]] = {"vm add": [], "vm start": []}
    for _ in range(ROUNDS):
        lab.sh(new_image("probe"))
        times["vm add"].append(lab.seconds(add_vm("probe", "qcow2")))
        times["vm start"].append(lab.seconds("csvctl vm start probe"))
        lab.sh("csvctl vm stop probe --kill && csvctl vm remove probe --disks")
    return {command: statistics.median(values) for command, values in times.items()}


def schedule(lab: Lab) -> Iterator[Result]:
    create = f"{new_image('vm$n')}; {add_vm('vm$n', 'qcow2')}"
    lab.sh(f"for n in 1 2 3; do {create}; done")
    few = command_seconds(lab)
    lab.sh(f"for n in $(seq 4 {VMS}); do {create}; done")
    begun = time.monotonic()
    lab.ctl("snapshot", "schedule", "set", "all", "--all-vms", "--every", "10s", "--keep", str(SNAPSHOTS))
    count = "ls .snapshots 2>/dev/null | sed -n 's/@all-.*//p' | sort | uniq -c"
    while sum(int(line.split()[0]) >= SNAPSHOTS for line in lab.sh(count).splitlines()) < VMS:
        if (
            error := lab.query("snapshot", "schedule", "list")[0]["error"]
        ) or time.monotonic() - begun > 3600:
            raise Failure(f"the schedule has failed or is too slow: {error}")
        time.sleep(10)
    yield Result(f"one round of snapshots of {VMS} VMs (s)", [(time.monotonic() - begun) / SNAPSHOTS])
    lab.ctl("snapshot", "schedule", "remove", "all")
    most = max(int(line.split()[0]) for line in lab.sh(f"sleep 5; {count}").splitlines())
    yield Result("most snapshots of one VM", [most], at_most=SNAPSHOTS + 1)
    for command, seconds in command_seconds(lab).items():
        yield Result(f"{command} with {VMS} VMs (s)", [seconds])
        yield Result(f"{command}, times as long as with 3 VMs", [seconds / few[command]], at_most=1.5)
    yield Result("backup status (s)", [lab.seconds("csvctl backup status")])
    yield Result(
        "restore of one VM (s)", [lab.seconds("csvctl vm restore vm7 $(ls .snapshots | grep -m1 ^vm7@)")]
    )


JOBS = {job.__name__: job for job in [rate, memory, schedule]}


def add_arguments(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("--jobs", nargs="+", choices=JOBS, default=list(JOBS))


def run(args: argparse.Namespace) -> Iterator[Result]:
    with start_lab(args.programs, "bak", "--size", "4G", "--prealloc") as lab:
        for name in args.jobs:
            yield from JOBS[name](lab)
