"""Compare with GlusterFS, local file systems and the results of `make bench-guests`."""

import argparse
from collections.abc import Iterator

import bench_io

add_arguments = bench_io.add_arguments


def run(args: argparse.Namespace) -> Iterator[bool]:
    peers = ["--glusterfs", args.glusterfs, "--local", args.local, "--guests", "out/bench-guests.json"]
    modes = "coordinator,direct,glusterfs,local,local-xfs"
    yield bench_io.csv_bench(args, "bench-peers", "--modes", modes, *peers)
