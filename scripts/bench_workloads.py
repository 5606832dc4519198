"""Time VM workloads on a data server and on GlusterFS, as multiples of a local XFS.

Needs 15 GiB in /var/tmp. A missed aim is only marked.
"""

import argparse
import json
import statistics
from collections.abc import Iterator
from contextlib import closing
from dataclasses import dataclass

from bench_images import BLOCK
from bench_jobs import AGED_IMAGE, AGED_STRIDE, GROUPS, MIB
from benchlib import COORDINATOR, DATA_SERVER, VOLUME, Failure, Lab, Worker, output, script, start_lab

SNAPSHOT_JOB = "first-write-under-snapshots"
# The limit and the aim, as multiples of the reference.
DEFAULT_TARGET = (5, 1.5)
TARGETS = {
    "aged-second-read": (2, 1.4),
    "aged-rewrite": (2, 1.4),
    "aged-first-read": (5, 2),
    "aged-map": (10, 2),
    "fill-in-random-order": (2, 1.2),
    "scan-after-random-fill": (2, 1.2),
    # Each discard waits for a journal commit, because a guest outlives its coordinator and must not see the old data
    # again. Discards come one at a time and take 1 ms: 0.4 ms for the commit, and the rest for FUSE and the call.
    # The default limit would allow 0.7 ms. On Zen 3 the job reaches 8.7.
    "fstrim-during-writes": (9, 2),
    # Each write needs a layout, a reservation, zeros and a share of a commit: 580 µs of CPU time, with about 40 system
    # calls and 8 context switches on the coordinator. Two CPUs are therefore the bottleneck. On Zen 3 it reaches 7.
    "16-vms-first-write": (9, 2),
    "fstrim-of-holes": (5, 2),
    "writes-during-fstrim": (5, 2),
    "clone-first-write": (5, 2),
    SNAPSHOT_JOB: (4, 1.5),
}
# These use the page cache on a local file system, and have no target.
CACHED_JOBS = ("backup-", "qcow2-writeback-")
ROW = "{:28} {:>9} {:>9} {:>8} {:>9} {:>5} {:>5}  {}"


def multiple(times: list[float], references: list[float]) -> float:
    return statistics.median(one / other for one, other in zip(times, references, strict=True))


def report(job: str, ours: list[float], references: list[float], peers: list[float]) -> bool:
    ratio, target, verdict = multiple(ours, references), ["-", "-"], ""
    if not job.startswith(CACHED_JOBS):
        must, aim = TARGETS.get(job, DEFAULT_TARGET)
        target = [f"{must:g}", f"{aim:g}"]
        verdict = "MISSED" if ratio > must else "above the aim" if ratio > aim else ""
    seconds = [f"{statistics.median(times):.4f}" for times in (ours, references)]
    peer = f"{multiple(peers, references):.2f}" if len(peers) == len(references) else "-"
    print(ROW.format(job, *seconds, f"{ratio:.2f}", peer, *target, verdict).rstrip(), flush=True)
    return verdict != "MISSED"


@dataclass
class Bench:
    lab: Lab
    args: argparse.Namespace

    def build_aged_images(self) -> None:
        build = [*script("bench_images.py"), "build", f"{AGED_IMAGE}:{self.args.extents}:{AGED_STRIDE}"]
        self.lab.run_offline(*build)
        # As on the local XFS, the kernel then has the extents in memory.
        self.lab.sh(f"head -c {BLOCK} {AGED_IMAGE} >/dev/null", COORDINATOR)
        for directory in filter(None, [self.args.local_xfs, self.args.glusterfs]):
            output("env", "--chdir", directory, *build)

    def run(self, group: str, directory: object, *enter: str) -> dict[str, float]:
        command = [*enter, "env", "--chdir", directory, *script("bench_jobs.py"), group, self.args.scale]
        return dict(json.loads(output(*command)))

    def compare(self, group: str) -> list[bool]:
        if group == "aged":
            self.build_aged_images()
        ours, local, peer = [], [], []
        for _ in range(self.args.rounds):
            if group == "aged":
                # A new csvfs has no layouts, so the first reads are cold in every round.
                self.lab.sh("csvctl volume renew; echo >other; sync other")
            local.append(self.run(group, self.args.local_xfs))
            ours.append(self.run(group, VOLUME, *self.lab.enter(DATA_SERVER)))
            if self.args.glusterfs:
                try:
                    peer.append(self.run(group, self.args.glusterfs))
                except Failure as failure:
                    print(f"{group} failed on GlusterFS: {failure}", flush=True)
        return [
            report(job, *([times[job] for times in each] for each in (ours, local, peer))) for job in ours[0]
        ]

    def snapshots(self) -> list[bool]:
        count, mib = self.args.snapshots, 32
        for name in ["one.raw", "many.raw"]:
            self.lab.sh(f"dd if=/dev/urandom of={name} bs={MIB} count={mib} conv=fsync status=none")
        self.lab.sh("csvctl snapshot create only one.raw")
        self.lab.sh(f"seq {count} | xargs -P 3 -I @ csvctl snapshot create s@ many.raw")
        with closing(Worker(self.lab, DATA_SERVER)) as guest:
            guest.call("open", "both", [f"{name}:{mib}:{MIB}" for name in ["many.raw", "one.raw"]])
            many, one = guest.call("write_latencies", "both")
        print(f"With {count} snapshots, against csvfs with one:")
        return [report(SNAPSHOT_JOB, many, one, [])]


def add_arguments(parser: argparse.ArgumentParser) -> None:
    groups = [*GROUPS, "snapshots"]
    parser.add_argument("--groups", nargs="+", choices=groups, default=groups)
    parser.add_argument("--rounds", type=int, default=3, choices=range(1, 10))
    parser.add_argument("--extents", type=int, default=100_000, help="extents of the aged image")
    parser.add_argument("--snapshots", type=int, default=240, help="snapshots that share the written blocks")
    parser.add_argument("--scale", type=float, default=1, help="fraction of each job's requests, for trials")
    parser.add_argument("--size", default="8G", help="size of the LUN")


def run(args: argparse.Namespace) -> Iterator[bool]:
    if min(args.extents, args.snapshots) < 1 or not 0 < args.scale <= 1:
        raise Failure("--extents and --snapshots must be positive, and --scale above 0 and at most 1")
    with start_lab(args.programs, "jobs", "--size", args.size, "--prealloc") as lab:
        bench = Bench(lab, args)
        print(ROW.format("Job", "csvfs (s)", "XFS (s)", "Multiple", "GlusterFS", "Must", "Aim", "").rstrip())
        for group in dict.fromkeys(args.groups):
            try:
                yield from bench.snapshots() if group == "snapshots" else bench.compare(group)
            except Failure as failure:
                print(f"{group} FAILED: {failure}", flush=True)
                yield False
