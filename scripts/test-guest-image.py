#!/usr/bin/env python3
"""Install Debian on a thin 2 TiB image, and run it under snapshots, migrations, volume moves and a crash.

Runs as root in a lab of its own, under with-xfs.sh. Together they need 27 GiB in /var/tmp, and no KVM.
tests/guest-image/guest.sh is the guest's part. Exits with 1 if a step fails or a target is missed.
"""

import argparse
import os
import re
import shutil
import statistics
import sys
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass, field
from pathlib import Path

from benchlib import DATA_SERVER, VOLUME, Failure, Lab, Result, output, start_lab

ROOT = Path(__file__).resolve().parent.parent
SOURCES, CACHE = ROOT / "tests/guest-image", ROOT / "target/guest-image"
VM, IMAGE = "debian", f"{VOLUME}/debian.img"
NODES = ["n1", "n2", "n3"]
GUEST_SCRIPT = "/usr/local/sbin/guest.sh"
CMDLINE = "console=ttyS0 quiet mitigations=off no_timer_check systemd.show_status=0"
ALLOCATION_MAX = 1.25
# The rate in the last third of the run, against the first. Fewer cycles per third are too noisy to judge.
RATE_RATIO_MIN, CYCLES_MIN = 0.7, 5
SILENCE_MAX_S = 600
GUEST_ERROR = re.compile(r"guest: failed|I/O error|EXT4-fs error|Kernel panic|blocked for more than")
# ResourceFailed, ResourceRestarted and ResourceHung.
FAILURE_EVENTS = {5104, 5106, 5107}
LIVE_MIGRATED_EVENT = 5015
BEGUN = time.monotonic()


def log(text: str) -> None:
    print(f"{time.monotonic() - BEGUN:6.0f} s  {text}", flush=True)


def require(condition: object, problem: str) -> None:
    if not condition:
        raise Failure(problem)


@dataclass
class Cycle:
    number: int
    transactions: int
    read_iops: int
    write_iops: int
    control_iops: int
    seen_unix_s: float = field(default_factory=time.time)


@dataclass
class Console:
    path: Path
    boots: int = 1
    cycles: list[Cycle] = field(default_factory=list)
    text: str = ""

    def reports(self, word: str) -> list[list[int]]:
        return [list(map(int, rest.split())) for rest in re.findall(rf"guest: {word}([ \d]*)\.", self.text)]

    def read(self) -> None:
        self.text = self.path.read_text(errors="replace")
        require(not GUEST_ERROR.search(self.text), f"the guest reported an error:\n{self.text[-2000:]}")
        require(len(self.reports("booted")) <= self.boots, "the guest was restarted")
        for number, transactions, read, write, control in self.reports("cycle")[len(self.cycles) :]:
            self.cycles.append(Cycle(number, transactions, read, write, control))
            log(
                f"cycle {number}: {transactions} transactions; IOPS {read} read, {write} write, {control} control"
            )

    def wait(self, is_done: Callable[[], object]) -> None:
        self.read()
        while not is_done():
            silence_s = time.time() - self.path.stat().st_mtime
            require(silence_s < SILENCE_MAX_S, f"the guest has stalled after:\n{self.text[-2000:]}")
            time.sleep(0.5)
            self.read()

    def wait_for_cycle(self, not_before: float = 0) -> None:
        self.read()
        count = len(self.cycles)
        self.wait(lambda: len(self.cycles) > count and time.monotonic() >= not_before)


def install(installer: Path, image: object, console: Path, enter: list[str]) -> int:
    """Return the bytes that the installed image takes."""
    output(*enter, "qemu-img", "create", "-q", "-f", "raw", image, "2T")
    output(
        *enter,
        *"qemu-system-x86_64 -accel tcg -m 512 -nodefaults -display none -no-reboot".split(),
        *("-serial", f"file:{console}", "-kernel", CACHE / "vmlinuz", "-initrd", CACHE / "initrd.img"),
        *("-append", f"{CMDLINE} panic=-1 root=/dev/vdb ro fastboot init={GUEST_SCRIPT}"),
        *("-drive", f"file={image},format=raw,if=virtio,cache=none,aio=native,discard=unmap,werror=report"),
        *("-drive", f"file={installer},format=raw,if=virtio,readonly=on"),
    )
    result = Console(console)
    result.read()
    require(result.reports("installed"), f"the installation on {image} did not finish; see {console}")
    return 512 * int(output(*enter, "stat", "--cached=never", "--format=%b", image))


def installations(lab: Lab, args: argparse.Namespace) -> Iterator[Result]:
    log("installing Debian")
    installer = lab.dir / "installer.img"
    output("cp", CACHE / "installer.img", installer)
    output("debugfs", "-w", "-R", f'write "{SOURCES}/guest.sh" {GUEST_SCRIPT}', installer)
    with ThreadPoolExecutor() as pool:
        ours = pool.submit(install, installer, IMAGE, args.logs / "install.log", lab.enter(DATA_SERVER))
        if "allocation" in args.parts:
            local = install(installer, args.local_xfs / "debian.img", args.logs / "install-local.log", [])
            yield Result(
                "installed image, against a local XFS", [ours.result() / local], at_most=ALLOCATION_MAX
            )
            yield Result("  local XFS (MiB)", [local >> 20])
        yield Result("  csvfs (MiB)", [ours.result() >> 20])


@dataclass
class Guest:
    lab: Lab
    console: Console
    # A disk outside the cluster. It is read-only, because snapshots need all writable disks on a volume.
    control: Path
    node: str = DATA_SERVER
    snapshots: set[str] = field(default_factory=set)

    def write_control(self, data: bytes) -> None:
        self.control.touch()
        with self.control.open("r+b") as disk:
            disk.write(data)
            disk.flush()
            os.fsync(disk)

    def start(self) -> None:
        log("booting the guest and creating its data")
        self.write_control(b"." * (64 << 20))
        self.console.path.write_text("")
        properties = {
            "accelerator": "tcg",
            "kernel": CACHE / "vmlinuz",
            "initrd": CACHE / "initrd.img",
            "cmdline": f"{CMDLINE} root=/dev/vda rw fastboot",
            "serial": f"file:{self.console.path}",
            "on_guest_shutdown": "stay",
        }
        options = [f"--set={key}={value}" for key, value in properties.items()]
        disks = ["--disk", IMAGE, "--disk", f"{self.control},readonly=on"]
        self.lab.ctl("vm", "add", VM, *disks, *options, "--memory=512", "--node", self.node, "--start")
        self.console.wait(lambda: self.console.reports("started"))

    def idle_node(self) -> str:
        busy = {self.node, self.lab.coordinator()}
        return next(node for node in NODES if node not in busy)

    def migrate(self) -> None:
        self.node = self.idle_node()
        before = self.lab.query("events")[-1]["number"]
        self.lab.ctl("vm", "move", VM, "--to", self.node, "--live")
        codes = {event["id"] for event in self.lab.query("events") if event["number"] > before}
        require(LIVE_MIGRATED_EVENT in codes, f"the move to {self.node} was not a live migration")
        log(f"migrated the guest to {self.node}")

    def move_volume(self) -> None:
        self.lab.move_volume(node := self.idle_node())
        log(f"moved the volume to {node}")

    def crash_coordinator(self) -> None:
        if self.lab.coordinator() == self.node:
            self.move_volume()
        self.lab.run("crash", node := self.lab.coordinator())
        log(f"crashed the coordinator {node}")
        self.console.wait_for_cycle()
        self.lab.run("restart", node)

    def list_snapshots(self) -> list[tuple[float, str]]:
        snapshots = self.lab.query("snapshot", "list", "--no-usage", "--vm", VM)
        self.snapshots |= {each["name"] for each in snapshots}
        return sorted((each["created_unix_ms"] / 1000, each["name"]) for each in snapshots)

    def check_events(self) -> None:
        """QEMU pauses a guest instead of passing it an I/O error, so only the cluster's events show one."""
        for event in self.lab.query("events"):
            is_failure = event["id"] in FAILURE_EVENTS or "storage lost" in event["message"]
            require(not (is_failure and VM in event["subject"]), f"the VM had a failure: {event['message']}")

    def run(self, seconds: float, every_s: int) -> None:
        """The first and last third have the same steps, so their rates are comparable."""
        self.lab.ctl("snapshot", "schedule", "set", "timed", "--vm", VM, f"--every={every_s}s", "--keep=4")
        moves = [self.migrate, self.move_volume] * max(1, round(seconds / 600))
        steps = [*moves, self.crash_coordinator, *moves]
        begun = time.monotonic()
        for number, step in enumerate(steps):
            self.console.wait_for_cycle(begun + seconds * (number + 0.5) / len(steps))
            step()
            self.check_events()
            self.list_snapshots()
        self.console.wait_for_cycle(begun + seconds)
        snapshots = self.list_snapshots()
        require(snapshots and time.time() - snapshots[-1][0] < 2 * every_s + 60, "the schedule has stopped")
        self.lab.ctl("snapshot", "schedule", "remove", "timed")
        log(f"the schedule took at least {len(self.snapshots)} snapshots")
        # This puts the image ahead of all snapshots.
        self.console.wait_for_cycle()
        self.write_control(b"stop")

    def rates(self) -> Iterator[Result]:
        cycles = self.console.cycles
        third = len(cycles) // 3
        for label, rates in [
            ("read", [cycle.read_iops / cycle.control_iops for cycle in cycles]),
            ("write", [cycle.write_iops / cycle.control_iops for cycle in cycles]),
        ]:
            ratio = statistics.median(rates[-third:]) / statistics.median(rates[:third])
            limit = RATE_RATIO_MIN if third >= CYCLES_MIN else None
            yield Result(
                f"{label} rate relative to the control, last third against first", [ratio], at_least=limit
            )

    def finish(self) -> list[int]:
        """Wait for the guest's own check, and return the cycles and transactions that it found."""
        self.console.wait(lambda: self.console.text.count("reboot: Power down") == self.console.boots)
        checks = self.console.reports("checked")
        require(len(checks) == self.console.boots, "the guest powered off without checking its data")
        self.check_events()
        self.lab.ctl("vm", "stop", VM, "--kill")
        self.lab.sh(f"e2fsck -fn {IMAGE} 2>&1")
        log("verified {} cycles, {} transactions and the file system".format(*checks[-1]))
        return checks[-1]

    def restore(self, final: list[int]) -> None:
        """The oldest snapshot has had the most blocks overwritten."""
        created_unix_s, name = self.list_snapshots()[0]
        log(f"restoring and booting {name}")
        self.lab.ctl("vm", "restore", VM, name)
        self.console.boots += 1
        self.console.path.touch()
        self.lab.ctl("vm", "start", VM)
        cycles, transactions = found = self.finish()
        require(found < final, f"restoring {name} left the image unchanged")
        for cycle in self.console.cycles:
            is_kept = cycle.number <= cycles and cycle.transactions <= transactions
            require(
                is_kept or cycle.seen_unix_s > created_unix_s, f"{name} lacks data of cycle {cycle.number}"
            )


def test(lab: Lab, args: argparse.Namespace) -> Iterator[Result]:
    yield from installations(lab, args)
    if "workload" in args.parts:
        guest = Guest(lab, Console(args.logs / "console.log"), args.local_xfs / "control.img")
        guest.start()
        guest.run(60 * args.minutes, args.snapshot_every_s)
        yield from guest.rates()
        final = guest.finish()
        yield Result("extents of the image (thousands)", [len(lab.query("volume", "map", IMAGE)) / 1000])
        guest.restore(final)


def main() -> int:
    parts = ["allocation", "workload"]
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("programs", type=Path, help="directory of the programs, such as target/release")
    parser.add_argument("--local-xfs", type=Path, required=True, help="an empty XFS, from with-xfs.sh")
    parser.add_argument("--parts", nargs="+", choices=parts, default=parts)
    parser.add_argument("--minutes", type=float, default=30, help="duration of the workload")
    parser.add_argument("--snapshot-every-s", type=int, default=60, help="interval of the schedule")
    parser.add_argument("--size", default="24G", help="size of the LUN")
    parser.add_argument("--logs", type=Path, default=ROOT / "out/guest-image", help="directory for the logs")
    args = parser.parse_args()
    if args.minutes <= 0 or args.snapshot_every_s < 10:
        parser.error("--minutes must be positive, and --snapshot-every-s at least 10")
    args.logs = args.logs.resolve()
    args.logs.mkdir(parents=True, exist_ok=True)
    output(SOURCES / "build-installer.sh", CACHE)
    # Labs turn quarantine off, unlike a new cluster.
    options = ["--all-paths", "--size", args.size]
    with start_lab(args.programs, "guest", *options) as lab:
        try:
            met = [result.report() for result in test(lab, args)]
        except Failure as failure:
            log(str(failure))
            met = [False]
        finally:
            for node in NODES:
                shutil.copytree(lab.dir / node / "log", args.logs / node, dirs_exist_ok=True)
    log("passed" if all(met) else f"FAILED; the logs are in {args.logs}")
    return 0 if all(met) else 1


if __name__ == "__main__":
    sys.exit(main())
