"""Time first writes and bulk copies on a data server, as multiples of the same work on a local XFS.

Needs 12 GiB in /var/tmp.
"""

import argparse
import json
import os
import random
import statistics
import time
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path

from benchlib import COORDINATOR, DATA_SERVER, VOLUME, VOLUME_NAME, Lab, Result, output, start_lab

BLOCK, MIB = 4096, 1 << 20
SECTORS_WRITTEN, SECTOR = 6, 512
# Writes 1 MiB at a time from a buffer that starts the given number of bytes into a page, and prints the seconds.
REWRITE = """
import mmap, os, sys, time
image, shift = os.open("rewritten", os.O_WRONLY), int(sys.argv[1])
data = memoryview(mmap.mmap(-1, 2 << 20))[shift : shift + (1 << 20)]
data[:] = os.urandom(1 << 20)
begun = time.monotonic()
for number in range(512):
    os.pwrite(image, data, number % 128 << 20)
print(time.monotonic() - begun)
"""


@dataclass(frozen=True)
class Shape:
    """An image with `extents` random extents of up to `blocks` blocks. With one, it is dense."""

    name: str
    extents: int
    blocks: int
    limit: float | None

    def build(self, path: Path, seed: int) -> None:
        chance = random.Random(seed)
        with path.open("wb") as image:
            for _ in range(self.extents):
                blocks = self.blocks if self.extents == 1 else chance.randint(1, self.blocks)
                for start in range(0, blocks * BLOCK, MIB):
                    image.write(chance.randbytes(min(MIB, blocks * BLOCK - start)))
                image.seek(0 if self.extents == 1 else chance.randint(32, 512) * BLOCK, os.SEEK_CUR)
            image.truncate()
            os.fsync(image)


SHAPES = [
    Shape("1,000 extents", 1000, 16, None),
    Shape("10,000 extents", 10_000, 4, 2),
    Shape("16 MiB", 1, 16 * MIB // BLOCK, None),
    Shape("512 MiB", 1, 512 * MIB // BLOCK, None),
]


@dataclass
class Bench:
    lab: Lab
    local: Path
    rounds: int

    def locally(self, commands: str) -> float:
        begun = time.monotonic()
        output("env", "--chdir", self.local, "bash", "-ec", commands)
        return time.monotonic() - begun

    def compare(self, label: str, ours: str, reference: str, undo: str, limit: float | None) -> Result:
        """The two take turns. The reference creates the file `copy`, and `undo` reverts `ours`."""
        times: list[tuple[float, float]] = []
        for _ in range(self.rounds):
            self.locally("rm -f copy; sync -f .; dd if=source iflag=nocache count=0 status=none")
            local = self.locally(reference)
            times.append((self.lab.seconds(ours), local))
            self.lab.sh(f"{undo} >/dev/null; sync -f .; sleep 0.3")
        seconds = " against ".join(f"{statistics.median(each):.2f} s" for each in zip(*times, strict=True))
        return Result(f"{label}, {seconds}", [a / b for a, b in times], at_most=limit)

    def times_written(self, label: str, command: str, node: str, mib: int) -> Result:
        devices = output("losetup", "--noheadings", "--output=NAME", "--associated", self.lab.dir / "lun.img")
        stats = [Path("/sys/block", Path(device).name, "stat") for device in devices.split()]

        def written() -> int:
            return SECTOR * sum(int(stat.read_text().split()[SECTORS_WRITTEN]) for stat in stats)

        before = written()
        self.lab.sh(f"{command} >/dev/null; sync new; rm new", node)
        return Result(f"{label}: times written", [(written() - before) / (mib * MIB)], at_most=1.1)

    def first_writes(self) -> Iterator[Result]:
        self.locally("touch source")
        for mib in [64, 1024]:
            create = f"csvctl disk create {VOLUME}/new {mib}M"
            zeros = f"dd if=/dev/zero of=copy bs=4M count={mib // 4} oflag=direct conv=fsync status=none"
            yield self.compare(f"disk create, {mib} MiB", create, zeros, "rm new", 2.5)
        yield self.times_written("disk create", create, DATA_SERVER, mib)
        fill = "dd if=/dev/zero of=new bs=1M count=512 conv=notrunc,fsync status=none"
        for kind, prepare in [("new file", ""), ("thin image", "truncate -s 1G new; ")]:
            label = f"1 MiB writes to a {kind} on the coordinator"
            yield self.times_written(label, prepare + fill, COORDINATOR, 512)
            timed = f"{prepare}begun=$EPOCHREALTIME; {fill}; echo $begun $EPOCHREALTIME; rm new"
            spans = [self.lab.sh(timed, COORDINATOR).split() for _ in range(self.rounds)]
            yield Result(f"{label} (MiB/s)", [512 / (float(end) - float(begun)) for begun, end in spans])
        self.lab.sh("dd if=/dev/zero of=rewritten bs=1M count=128 conv=fsync status=none")
        rewrite = [*self.lab.enter(DATA_SERVER), "env", "--chdir", VOLUME, "python3", "-c", REWRITE]
        ratios = [float(output(*rewrite, 16)) / float(output(*rewrite, 0)) for _ in range(self.rounds)]
        yield Result("1 MiB writes from an unaligned buffer, against aligned ones", ratios, at_most=1.3)

    def copies(self, shape: Shape, seed: int) -> Iterator[Result]:
        work = self.lab.dir / f"copies-{shape.extents}-{shape.blocks}"
        (work / "backups").mkdir(parents=True)
        shape.build(work / "source", seed)
        self.locally(f"cp --sparse=always {work}/source source; sync source")
        self.lab.sh(
            f"mkdir a b; csvctl disk import --sparse {work}/source {VOLUME}/a/vm.img;"
            f"csvctl vm add vm --disk {VOLUME}/a/vm.img --memory 32 --set accelerator=tcg 2>&1;"
            f"csvctl vm backup vm --to {work}/backups; cp --sparse=always {work}/source {work}/cached;"
            f"csvctl snapshot create sent a/vm.img; csvctl snapshot send sent >{work}/stream;"
            "csvctl snapshot delete sent"
        )

        def convert(source: Path, image_format: str) -> str:
            """An import or restore also verifies its result."""
            return (
                f"qemu-img convert -t writeback -f {image_format} -O raw -o extent_size_hint=0 {source} copy;"
                "dd if=copy iflag=nocache count=0 status=none;"
                f"qemu-img compare -q -f {image_format} -F raw {source} copy"
            )

        def measure(job: str, ours: str, reference: str, undo: str) -> Result:
            return self.compare(f"{job}, {shape.name}", ours, reference, undo, shape.limit)

        imported = convert(work / "source", "raw")
        yield measure("import", f"csvctl disk import --sparse {work}/source {VOLUME}/new", imported, "rm new")
        body = json.dumps({"source": f"{VOLUME}/a/vm.img", "target": f"{VOLUME}/new", "sparse": True})
        task = f"csvctl api POST /v1/disk-imports '{body}' | jq -r .task.id"
        yield measure("import by API", f"csvctl task follow $({task})", convert(Path("source"), "raw"), "rm new")
        restored = convert(next(work.glob("backups/*/*.qcow2")), "qcow2")
        restore = f"csvctl vm restore vm --from {work}/backups --as copy"
        yield measure("restore", restore, restored, "csvctl vm remove copy --disks")
        receive = f"csvctl snapshot receive --volume {VOLUME_NAME} --input {work}/stream"
        copy = "cp --reflink=never --sparse=always {} copy; sync copy"
        delete = f"csvctl snapshot delete sent --volume {VOLUME_NAME}"
        yield measure("receive", receive, copy.format(work / "cached"), delete)
        move = f"csvctl vm move-disk vm disk --to {VOLUME}/"
        yield measure("disk move", f"{move}b", copy.format("source"), f"{move}a")
        self.lab.sh(f"csvctl vm remove vm --disks; rm -rf a b {work}")


def add_arguments(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("--rounds", type=int, default=3, choices=range(1, 10))
    parser.add_argument("--seed", type=int, default=1, help="selects the extents of the scattered images")
    parts = ["first-writes", *(shape.name for shape in SHAPES)]
    parser.add_argument("--parts", nargs="+", choices=parts, default=parts)


def run(args: argparse.Namespace) -> Iterator[Result]:
    with start_lab(args.programs, "copies", "--size", "6G", "--prealloc") as lab:
        bench = Bench(lab, args.local_xfs, args.rounds)
        if "first-writes" in args.parts:
            yield from bench.first_writes()
        for shape in SHAPES:
            if shape.name in args.parts:
                yield from bench.copies(shape, args.seed)
