"""Measure how I/O, pauses, memory and snapshots scale with the extents of 2 TiB images.

Each case has its own lab. A million extents need 14 GiB in /var/tmp.
"""

import argparse
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack, closing
from dataclasses import dataclass, field

from bench_images import BLOCK
from benchlib import (
    COORDINATOR,
    DATA_SERVER,
    VOLUME_NAME,
    Failure,
    Lab,
    Result,
    Worker,
    script,
    start_lab,
)

PARTS = ["io", "memory", "pauses", "snapshots"]
IMAGE_BYTES = 2 << 40
# It coordinates between the move and the crash, so that the two nodes with probes survive.
SPARE = "n3"
IO_RATIO_MIN = 0.8
EXTENT_BYTES_MAX = 100
# With fewer extents, buffers and thread stacks outweigh the map in the resident memory.
RESIDENT_EXTENTS_MIN = 300_000
# The time per extent, as a multiple of that in the next smaller case. Each is a single sample.
GROWTH_MAX = 1.5


@dataclass
class References:
    """Results of earlier cases, by label."""

    empty_pause_s: dict[str, float] = field(default_factory=dict)
    seconds_per_extent: dict[str, float] = field(default_factory=dict)


@dataclass
class Case:
    lab: Lab
    guest: Worker
    extents: int
    rounds: int
    references: References
    cached_when_full: int = 0

    def counter(self, name: str) -> int:
        """Earlier releases lack the counters of the layout cache."""
        row = next(row for row in self.lab.query("volume", "state") if row["node"] == DATA_SERVER)
        return int(row["io"].get(name, 0))

    def resident_bytes(self) -> int:
        return (
            int(self.lab.sh(f"grep RssAnon /proc/$(cat /run/csv/{VOLUME_NAME}.pid)/status").split()[1]) << 10
        )

    def fill_cache(self) -> None:
        self.guest.call("rewrite", "aged", 1)
        self.cached_when_full = self.counter("layout_extents")

    def refill_cache(self) -> None:
        """A fault can empty the layout cache. Writing every 16th extent usually maps them all."""
        for step in [16, 1]:
            if self.counter("layout_extents") <= 0.9 * self.cached_when_full:
                self.guest.call("rewrite", "aged", step)

    def memory(self, resident_before: int) -> Iterator[Result]:
        cached = self.counter("layout_extents")
        yield Result("cached extents (thousands)", [cached / 1000])
        yield Result("evictions", [self.counter("layout_evictions")])
        # Holes and the pieces of one extent must not lower the average.
        divisor = min(cached or self.extents, self.extents)
        if cached:
            accounted = self.counter("layout_cache_bytes") / divisor
            yield Result("bytes per cached extent, as accounted", [accounted], at_most=EXTENT_BYTES_MAX)
        limit = EXTENT_BYTES_MAX if self.extents >= RESIDENT_EXTENTS_MIN else None
        resident = (self.resident_bytes() - resident_before) / divisor
        yield Result("bytes per cached extent, as growth of resident memory", [resident], at_most=limit)

    def io(self) -> Iterator[Result]:
        count = min(self.extents, 10_000)
        for label, is_write in [("reads", False), ("rewrites", True)]:
            pairs = [
                [self.guest.call("iops", name, is_write, count) for name in ("aged", "new")]
                for _ in range(3 * self.rounds)
            ]
            ratios = [aged / new for aged, new in pairs]
            yield Result(f"warm {label}, against a new image", ratios, at_least=IO_RATIO_MIN)
            yield Result("  thousands per second", [aged / 1000 for aged, _ in pairs])

    def pause_s(self, probes: list[Worker], fault: Callable[[], object]) -> float:
        if self.extents:
            self.refill_cache()
        for probe in probes:
            probe.call("start_probe", f"probe-{probe.node}")
        fault()
        # The first use of the images may load their extents, which must not stall other files either.
        if self.extents:
            self.guest.call("iops", "aged", True, 100)
        time.sleep(0.5)
        return max(float(probe.call("stop_probe")) for probe in probes)

    def pauses(self) -> Iterator[Result]:
        lab = self.lab
        faults: dict[str, Callable[[], object]] = {
            "renewal of the data server": lambda: lab.ctl("volume", "renew"),
            "renewal of the coordinator": lambda: lab.ctl("volume", "renew", node=COORDINATOR),
            "volume move": lambda: lab.move_volume(SPARE),
            "coordinator crash": lambda: lab.run("crash", SPARE),
        }
        times: dict[str, list[float]] = {label: [] for label in faults}
        with closing(Worker(lab, DATA_SERVER)) as near, closing(Worker(lab, COORDINATOR)) as far:
            for _ in range(self.rounds):
                for label, fault in faults.items():
                    times[label].append(self.pause_s([near, far], fault))
                lab.run("restart", SPARE)
                lab.move_volume(COORDINATOR)
        for label, samples in times.items():
            result = Result(f"pause of other files in a {label} (s)", samples)
            if not self.extents:
                self.references.empty_pause_s[label] = result.median
            elif empty := self.references.empty_pause_s.get(label):
                result.at_most = round(max(2 * empty, empty + 1), 2)
            yield result

    def copy(self, label: str, command: str) -> Iterator[Result]:
        seconds = self.lab.seconds(f"csvctl {command}")
        yield Result(f"{label} (s)", [seconds])
        if smaller := self.references.seconds_per_extent.get(label):
            growth = seconds / self.extents / smaller
            yield Result("  per extent, against the previous case", [growth], at_most=GROWTH_MAX)
        self.references.seconds_per_extent[label] = seconds / self.extents

    def snapshots(self) -> Iterator[Result]:
        yield from self.copy("snapshot", "snapshot create aged aged0.raw")
        yield from self.copy("send", "snapshot send aged")
        yield from self.copy("clone", "clone aged0.raw clone.raw")
        self.guest.call("close", "aged")
        # The link keeps the replaced file, whose deletion would delay the removal of the lab.
        self.lab.sh("ln aged0.raw replaced.raw")
        yield from self.copy("restore", "snapshot restore aged")


def measure(args: argparse.Namespace, images: int, each: int, references: References) -> Iterator[Result]:
    extents = images * each
    specs = [f"aged{number}.raw:{each}:{IMAGE_BYTES // BLOCK // each * BLOCK}" for number in range(images)]
    # The new image holds as much data, so caches below the LUN treat both alike.
    new = [f"new.raw:{extents}:{BLOCK}"] if images and "io" in args.parts else []
    size = f"{2048 + (3 * extents * BLOCK >> 20)}M"
    # One node crashes in every round, and must rejoin.
    options = ["--all-paths", "--size", size, "--set", "quarantine_failures=0"]
    with start_lab(args.programs, "size", *options) as lab, ExitStack() as stack:
        if images:
            begun = time.monotonic()
            lab.run_offline(*script("bench_images.py"), "build", *new, *specs)
            yield Result("building the images (s)", [time.monotonic() - begun])
        guest = stack.enter_context(closing(Worker(lab, DATA_SERVER)))
        case = Case(lab, guest, extents, args.rounds, references)
        guest.call("open", "aged", specs)
        guest.call("open", "new", new)
        guest.call("rewrite", "new", 64)
        if images and args.parts != ["snapshots"]:
            resident = case.resident_bytes()
            case.fill_cache()
            if "io" in args.parts:
                yield from case.io()
            if "memory" in args.parts:
                yield from case.memory(resident)
        if "pauses" in args.parts:
            yield from case.pauses()
        if images == 1 and "snapshots" in args.parts:
            yield from case.snapshots()


def add_arguments(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("--parts", nargs="+", choices=PARTS, default=PARTS)
    parser.add_argument(
        "--extents",
        nargs="*",
        type=int,
        default=[10_000, 100_000, 1_000_000],
        help="the cases with one image",
    )
    parser.add_argument("--images", type=int, default=300, help="open images in the last case; 0 skips it")
    parser.add_argument("--image-extents", type=int, default=1000, help="extents in each of those")
    parser.add_argument("--rounds", type=int, default=3, choices=range(1, 10))


def run(args: argparse.Namespace) -> Iterator[Result | bool]:
    if min([*args.extents, args.image_extents]) < 1 or args.images < 0:
        raise Failure("an image needs at least one extent, and --images cannot be negative")
    cases = [(0, 0)] if "pauses" in args.parts else []
    cases += [(1, extents) for extents in sorted(args.extents)]
    if args.images and args.parts != ["snapshots"]:
        cases.append((args.images, args.image_extents))
    references = References()
    for images, each in cases:
        print(f"\n{images} x 2 TiB with {each:,} extents" if images else "Empty volume", flush=True)
        try:
            yield from measure(args, images, each, references)
        except Failure as failure:
            print(f"FAILED: {failure}", flush=True)
            yield False
