"""What guests do to their images. bench-workloads.py runs this file in each file system that it compares.

bench_jobs.py GROUP SCALE   runs a group in the current directory, and prints each job's seconds as JSON
"""

import json
import os
import subprocess
import sys
import tempfile
import threading
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import chdir
from dataclasses import dataclass, field

KIB, MIB = 1 << 10, 1 << 20
# A step of a prime number of blocks visits all blocks of an image in scattered order.
PRIME = 5003
AGED_IMAGE, AGED_STRIDE = "aged.raw", 400 * KIB
# Discards every other 32 KiB from 64 MiB on, with one call each, as QEMU does. Like every job, it is a
# process, and the targets include its start.
FSTRIM = """
import ctypes, os, sys
PUNCH_HOLE_KEEP_SIZE = 3
fallocate = ctypes.CDLL(None, use_errno=True).fallocate
fallocate.argtypes = [ctypes.c_int, ctypes.c_int, ctypes.c_long, ctypes.c_long]
image = os.open("a.raw", os.O_RDWR)
for number in range(int(sys.argv[1])):
    if fallocate(image, PUNCH_HOLE_KEEP_SIZE, (64 << 20) + number * (64 << 10), 32 << 10):
        sys.exit(f"cannot punch a hole in a.raw: {os.strerror(ctypes.get_errno())}")
"""

Action = Callable[[], object]


def command(line: str) -> Action:
    return lambda: subprocess.run(line.split(), check=True, stdout=subprocess.DEVNULL)


def thick(name: str, mib: int) -> None:
    command(f"dd if=/dev/zero of={name} bs=4M count={mib // 4} oflag=direct conv=fsync status=none")()


def thin(name: str, size: str, image_format: str = "raw") -> None:
    """On a local XFS, qemu-img sets an extent size hint of 1 MiB."""
    command(f"qemu-img create -q -f {image_format} {name} {size}")()


@dataclass
class Jobs:
    scale: float
    seconds: dict[str, float] = field(default_factory=dict)

    def scaled(self, count: int) -> int:
        return max(1, round(count * self.scale))

    def io(self, count: int, options: str, driver: str = "-f raw -t none -i native") -> Action:
        return command(f"qemu-img bench {driver} -c {self.scaled(count)} {options}")

    def scattered(self, count: int, options: str, stride: int = 4 * KIB) -> Action:
        return self.io(count, f"-s 4k -S {PRIME * stride} {options}")

    def time(self, name: str, *actions: Action) -> None:
        """The actions run concurrently."""
        with ThreadPoolExecutor(len(actions)) as pool:
            begun = time.monotonic()
            for running in [pool.submit(action) for action in actions]:
                running.result()
            self.seconds[name] = time.monotonic() - begun

    def time_during(self, name: str, action: Action, background: Action) -> None:
        is_done = threading.Event()

        def repeat() -> None:
            while not is_done.is_set():
                background()

        with ThreadPoolExecutor(1) as pool:
            running = pool.submit(repeat)
            try:
                self.time(name, action)
            finally:
                is_done.set()
            running.result()


def steady(jobs: Jobs) -> None:
    thick("a.raw", 64)
    jobs.time("random-read", jobs.scattered(20_000, "-d 16 a.raw"))
    jobs.time("random-write", jobs.scattered(20_000, "-w -d 16 a.raw"))
    jobs.time("random-write-io_uring", jobs.scattered(20_000, "-w -d 16 -i io_uring a.raw"))
    jobs.time("random-write-flushed", jobs.scattered(4000, "-w -d 8 --flush-interval 8 --no-drain a.raw"))


def sectors(jobs: Jobs) -> None:
    thick("a.raw", 64)
    jobs.time("sector-random", jobs.io(4000, f"-w -d 16 -s 512 -S {40009 * 512} a.raw"))
    jobs.time("sector-sequential", jobs.io(4000, "-w -d 16 -s 512 a.raw"))
    jobs.time("partition-at-sector-63", jobs.io(1000, f"-w -d 16 -s 64k -o {63 * 512} a.raw"))


def trim(jobs: Jobs) -> None:
    def fstrim() -> None:
        subprocess.run([sys.executable, "-S", "-c", FSTRIM, str(jobs.scaled(1024))], check=True)

    thick("a.raw", 128)
    jobs.time("fstrim-during-writes", fstrim, jobs.io(4000, "-w -d 4 -s 4k -S 16k a.raw"))
    jobs.time("fstrim-of-holes", fstrim)
    jobs.time_during("writes-during-fstrim", jobs.io(1000, "-w -d 4 -s 4k -S 64k a.raw"), fstrim)
    jobs.time("rewrite-trimmed", jobs.io(64, "-w -d 4 -s 1M -o 64M a.raw"))


def crowd(jobs: Jobs) -> None:
    vms = range(16)
    for vm in vms:
        thick(f"{vm}.raw", 8)
        command(f"truncate -s 1G {vm}-thin.raw")()
    jobs.time("16-vms-read", *(jobs.scattered(3000, f"-d 4 {vm}.raw") for vm in vms))
    jobs.time("16-vms-flush", *(jobs.scattered(400, f"-w -d 4 --flush-interval 4 {vm}.raw") for vm in vms))
    jobs.time("16-vms-first-write", *(jobs.scattered(200, f"-w -d 4 {vm}-thin.raw") for vm in vms))


def neighbours(jobs: Jobs) -> None:
    def allocate() -> None:
        thin("growing.raw", "1G")
        jobs.io(64, "-w -d 4 -s 1M growing.raw")()

    thick("a.raw", 16)
    thick("b.raw", 16)
    write = jobs.scattered(2000, "-w -d 1 a.raw")
    jobs.time("write-alone", write)
    jobs.time_during("write-beside-allocation", write, allocate)
    jobs.time_during("write-beside-flushes", write, jobs.scattered(300, "-w -d 1 --flush-interval 1 b.raw"))


def qcow2(jobs: Jobs) -> None:
    write = "-w --flush-interval 32"
    for cache in ["none", "writeback"]:
        thin(f"{cache}.qcow2", "4G", "qcow2")
        driver = f"-f qcow2 -t {cache} -i threads -d 8 -s 4k -S 4M"
        for name, count, options in [
            ("first-write", 1024, write),
            ("rewrite", 4096, write),
            ("read", 10240, ""),
        ]:
            jobs.time(f"qcow2-{cache}-{name}", jobs.io(count, f"{options} {cache}.qcow2", driver))


def backup(jobs: Jobs) -> None:
    thick("a.raw", 4 * jobs.scaled(32))
    for size in ["4k", "128k", "1M"]:
        command("dd if=a.raw iflag=nocache count=0 status=none")()
        jobs.time(f"backup-read-{size}", command(f"dd if=a.raw bs={size} status=none"))


def fill(jobs: Jobs) -> None:
    thin("a.raw", "32M")
    jobs.time("fill-in-random-order", jobs.scattered(8192, "-w -d 16 --flush-interval 64 a.raw"))
    jobs.time("scan-after-random-fill", jobs.io(96, "-d 1 -s 1M a.raw"))
    command("truncate -s 1G b.raw")()
    jobs.time("strided-first-write", jobs.io(2500, f"-w -d 64 -s 4k -S {AGED_STRIDE} b.raw"))


def clone(jobs: Jobs) -> None:
    thick("a.raw", 256)
    command("cp --sparse=never a.raw b.raw")()
    command("sync b.raw")()
    jobs.time("clone-first-write", jobs.io(256, f"-w -d 16 -s 4k -S {1028 * 37}k --flush-interval 32 b.raw"))


def aged(jobs: Jobs) -> None:
    """The caller has built the image. These jobs touch only its written blocks."""
    for name, options in [("first-read", ""), ("second-read", ""), ("rewrite", "-w")]:
        jobs.time(f"aged-{name}", jobs.scattered(2000, f"{options} -d 16 ../{AGED_IMAGE}", AGED_STRIDE))
    jobs.time("aged-map", command(f"qemu-img map -f raw --output json --max-length 1G ../{AGED_IMAGE}"))


GROUPS = {
    group.__name__: group
    for group in [steady, sectors, trim, crowd, neighbours, qcow2, backup, fill, clone, aged]
}


def main(group: str, scale: str) -> None:
    jobs = Jobs(float(scale))
    with tempfile.TemporaryDirectory(dir=os.getcwd()) as directory, chdir(directory):
        GROUPS[group](jobs)
    # Otherwise the deletions would be committed during the next measurement.
    command("sync --file-system .")()
    print(json.dumps(jobs.seconds))


if __name__ == "__main__":
    main(*sys.argv[1:])
