"""Measure I/O and metadata in every mode with csv-bench, and write a report to out/."""

import argparse
import subprocess
from collections.abc import Iterator
from pathlib import Path


def add_arguments(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("--quick", action="store_true", help="short runs, for trials")


def csv_bench(args: argparse.Namespace, report: str, *options: object) -> bool:
    Path("out").mkdir(exist_ok=True)
    words = [args.programs / "csv-bench", "--local-xfs", args.local_xfs, *options]
    words += ["--html", f"out/{report}.html", "--out", f"out/{report}.json"]
    # One job clones this repository.
    words += ["--repository", "."] if Path(".git").exists() else []
    words += ["--quick"] if args.quick else []
    return subprocess.call([str(word) for word in words]) == 0


def run(args: argparse.Namespace) -> Iterator[bool]:
    yield csv_bench(args, "bench")
