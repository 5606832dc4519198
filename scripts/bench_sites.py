"""Replicate VMs of one template to a second lab over SSH, move them there and back, and compare with the targets.

A VM's downtime lasts from the exit of its QEMU at one site to the start of its QEMU at the other.
"""

import argparse
import json
import os
import select
import statistics
import tempfile
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, suppress
from pathlib import Path

from benchlib import TIMEOUT_S, VOLUME_NAME, Failure, Lab, Result, output, start_lab

SPACE_RATIO_MAX = 1.2
DOWNTIME_RATIO_MAX = 1.5
TEMPLATE_MIB = 256
OWN_KIB = 256
ROUNDS_ALONE = 5
WAIT_S = 120
# It counts its writes at byte 4096 of its disk, and obeys the power button.
GUEST = Path(__file__).resolve().parents[1] / "tests/src/slow_guest.s"
# The VM that is measured. Its name distinguishes its QEMU from those of other labs.
VM = f"measured{os.getpid()}"
MOVES = {"planned failover": "site failover", "failback": "site failback --to site1"}


def add_arguments(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("--vms", type=int, default=150, help="number of VMs, besides their template")
    parser.add_argument("--running", type=int, default=1, help="how many of them run")
    parser.add_argument("--rounds", type=int, default=3, help="how often all of them move there and back")
    parser.add_argument("--tasks", action="store_true", help="list the tasks of the measured VM in each move")


def configure_ssh(directory: Path, programs: Path) -> None:
    """Write an `ssh` that reaches site1 and site2 through Unix sockets, so that no port is opened."""
    output("ssh-keygen", "-q", "-t", "ed25519", "-N", "", "-f", directory / "key")
    (directory / "sshd_config").write_text(
        f"HostKey {directory}/key\nAuthorizedKeysFile {directory}/key.pub\nStrictModes no\nUsePAM yes\n"
        f"SetEnv HOME={directory} PATH={programs.resolve()}:/usr/bin:/bin\n"
    )
    (directory / "config").write_text(
        f"IdentityFile {directory}/key\nUserKnownHostsFile {directory}/known\nLogLevel error\n"
        f"StrictHostKeyChecking accept-new\nProxyCommand socat - UNIX-CONNECT:{directory}/%h\n"
    )
    (directory / "ssh").write_text(f'#!/bin/sh\nexec /usr/bin/ssh -F {directory}/config "$@"\n')
    (directory / "ssh").chmod(0o755)


@contextmanager
def start_site(programs: Path, ssh: Path, host: str) -> Iterator[Lab]:
    with start_lab(programs, f"{host}-", "--nodes", "1", "--size", "4G") as lab:
        lab.sh(
            f"mkdir -p /run/sshd; cd /; setsid -f socat UNIX-LISTEN:{ssh}/{host},fork,unlink-early "
            f"EXEC:'/usr/sbin/sshd -i -f {ssh}/sshd_config' </dev/null >/dev/null 2>&1"
        )
        yield lab


def used_mib(lab: Lab) -> float:
    lab.wait_for_free_space()
    blocks, free, size = map(int, lab.sh("stat --file-system --format='%b %f %S' .").split())
    return (blocks - free) * size / 2**20


def deploy(lab: Lab, vms: int, running: int) -> None:
    write = "dd if=/dev/urandom iflag=fullblock conv=notrunc,fsync status=none"
    output("as", "--32", "-o", lab.dir / "guest.o", GUEST)
    link = ["ld", "-m", "elf_i386", "-Ttext", "0x7c00", "--oformat", "binary"]
    output(*link, "-o", lab.dir / "guest", lab.dir / "guest.o")
    lab.sh(f"cp {lab.dir}/guest golden.img; {write} of=golden.img bs=1M seek=1 count={TEMPLATE_MIB}")
    lab.sh("csvctl vm add golden --disk $PWD/golden.img --memory 32 --set accelerator=tcg 2>&1")
    lab.ctl("vm", "template", "golden")
    names = [VM, *(f"vm{number}" for number in range(1, vms))]
    lab.ctl("vm", "deploy", "golden", *names)
    lab.sh(f"for disk in */*.img; do {write} of=$disk bs={OWN_KIB}k seek=$((RANDOM % 512 + 4)) count=1; done")
    lab.ctl("group", "set", VM, "--priority", "high")
    lab.ctl("vm", "batch", "start", *names[:running])


def replicate(first: Lab, second: Lab, vms: int) -> float:
    """Run the schedule, and wait until a failover would move every VM. Returns the time of the former."""
    seconds = first.seconds("csvctl snapshot schedule run dr")
    deadline = time.monotonic() + WAIT_S
    while True:
        plan = second.query("site", "plan")
        if sum(step["lossless"] and step["action"] in ("start", "create") for step in plan) == vms + 1:
            return seconds
        if time.monotonic() > deadline:
            raise Failure(f"the second site is not ready for all VMs: {json.dumps(plan)}")
        time.sleep(1)


def qemu() -> Path:
    """The directory in /proc of the measured VM's only QEMU."""
    found = []
    for process in Path("/proc").glob("[0-9]*"):
        with suppress(OSError):
            if f"\0guest={VM},".encode() in (process / "cmdline").read_bytes():
                found.append(process)
    if len(found) != 1:
        raise Failure(f"{VM} has {len(found)} QEMU processes")
    return found[0]


def writes(lab: Lab) -> int:
    return int(lab.sh(f"od -An -tu4 -j4096 -N4 {lab.query('vm', 'disks', VM)[0]['path']}"))


def await_write(lab: Lab) -> int:
    before, deadline = writes(lab), time.monotonic() + WAIT_S
    while (now := writes(lab)) == before:
        if time.monotonic() > deadline:
            raise Failure(f"{VM} does not write")
        time.sleep(0.2)
    return now


def list_tasks(labs: list[Lab], stopped_unix_s: float, downtime: float) -> None:
    tasks = [(task, lab.name) for lab in labs for task in lab.query("task", "list") if VM in task["title"]]
    print(f"  QEMU exits at 0, and starts at {downtime:.2f}")
    for task, lab in sorted(tasks, key=lambda each: each[0]["begun_unix_ms"]):
        if (begun := task["begun_unix_ms"] / 1000 - stopped_unix_s) > -3:
            print(f"  {begun:7.2f}  {lab}  {task['title']}", flush=True)


def move(command: str, second: Lab, origin: Lab, target: Lab, *, tasks: bool) -> tuple[float, float]:
    """Returns the downtime, and the time of the whole command."""
    written = await_write(origin)
    old = os.pidfd_open(int(qemu().name))
    pool = ThreadPoolExecutor(1)
    whole = pool.submit(second.seconds, f"csvctl {command}")
    # After an interruption, the labs are removed without waiting for the move.
    pool.shutdown(wait=False)
    deadline = time.monotonic() + TIMEOUT_S
    while not select.select([old], [], [], 1)[0]:
        if whole.done() or time.monotonic() > deadline:
            raise Failure(f"`{command}` has not stopped {VM}: {whole.exception()}")
    stopped, stopped_unix_s = time.clock_gettime(time.CLOCK_BOOTTIME), time.time()
    os.close(old)
    seconds = whole.result()
    started = int((qemu() / "stat").read_text().rpartition(")")[2].split()[19]) / os.sysconf("SC_CLK_TCK")
    if writes(target) < written:
        raise Failure(f"`{command}` has lost writes")
    if tasks:
        list_tasks([origin, target], stopped_unix_s, started - stopped)
    return started - stopped, seconds


def measure(
    args: argparse.Namespace, ssh: Path, downtimes: dict[str, list[float]], *, alone: bool
) -> Iterator[Result]:
    """Add to `downtimes`, in two new labs."""
    vms, running, rounds = (1, 1, ROUNDS_ALONE) if alone else (args.vms, args.running, args.rounds)
    with start_site(args.programs, ssh, "site1") as first, start_site(args.programs, ssh, "site2") as second:
        empty = {lab: used_mib(lab) for lab in (first, second)}

        def space(when: str) -> Iterator[Result]:
            originals, replicas = (used_mib(lab) - before for lab, before in empty.items())
            yield Result(f"{vms} VMs and their template{when} (MiB)", [originals])
            yield Result("their replicas (MiB)", [replicas])
            yield Result("  as a multiple", [replicas / originals], at_most=SPACE_RATIO_MAX)

        deploy(first, vms, running)
        schedule = f"csvctl snapshot schedule set dr --all-vms --every 1d --keep 1 --replicate-to site2:{VOLUME_NAME}"
        seconds = first.seconds(schedule) + replicate(first, second, vms)
        if not alone:
            yield Result("first replicas (s)", [seconds])
            yield from space("")
        times: dict[str, list[float]] = {kind: [] for kind in MOVES}
        for _ in range(rounds):
            for (kind, command), way in zip(MOVES.items(), [(first, second), (second, first)], strict=True):
                downtime, seconds = move(command, second, *way, tasks=args.tasks)
                downtimes[kind].append(downtime)
                times[kind].append(seconds)
            replicate(first, second, vms)
        if not alone:
            yield from (Result(f"{kind} of all VMs (s)", each) for kind, each in times.items())
            yield from space(", after the moves")


def run(args: argparse.Namespace) -> Iterator[Result]:
    if not 1 <= args.running <= args.vms or args.rounds < 1:
        raise Failure("--running must be between 1 and --vms, and --rounds at least 1")
    alone: dict[str, list[float]] = {kind: [] for kind in MOVES}
    among: dict[str, list[float]] = {kind: [] for kind in MOVES}
    with tempfile.TemporaryDirectory(dir="/var/tmp") as directory:
        configure_ssh(Path(directory), args.programs)
        os.environ["PATH"] = f"{directory}:{os.environ['PATH']}"
        yield from measure(args, Path(directory), alone, alone=True)
        yield from measure(args, Path(directory), among, alone=False)
    for kind in MOVES:
        yield Result(f"downtime in a {kind}, alone (s)", alone[kind])
        yield Result(f"downtime in a {kind}, among {args.vms - 1} others (s)", among[kind])
        ratio = statistics.median(among[kind]) / statistics.median(alone[kind])
        yield Result("  as a multiple", [ratio], at_most=DOWNTIME_RATIO_MAX)
