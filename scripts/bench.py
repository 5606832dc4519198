#!/usr/bin/env python3
"""Run one suite of benchmarks as root, in labs of its own. Exits with 1 if a step fails or a limit is missed."""

import argparse
import os
import sys
from collections.abc import Iterator
from importlib import import_module
from pathlib import Path
from typing import Protocol, cast

from benchlib import Failure, Result

# Each suite is the module bench_NAME. The scripts beside it mount what the suite is compared with.
SUITES: dict[str, list[str]] = {
    "backups": [],
    "balancer": [],
    "copies": ["with-xfs.sh"],
    "files": ["with-xfs.sh", "with-glusterfs.sh"],
    "fleet": [],
    "io": ["with-xfs.sh"],
    "locks": [],
    "pages": [],
    "peers": ["with-xfs.sh", "with-glusterfs.sh"],
    "redirected": [],
    "scale": [],
    "sites": [],
    "size": [],
    "snapshots": ["with-xfs.sh"],
    "upload": [],
    "workloads": ["with-xfs.sh", "with-glusterfs.sh"],
}


class Suite(Protocol):
    def add_arguments(self, parser: argparse.ArgumentParser) -> None: ...

    def run(self, args: argparse.Namespace) -> Iterator[Result | bool]:
        """Yield each result, or whether a limit was met that the suite has printed itself."""


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    commands = parser.add_subparsers(dest="suite", required=True)
    suites = {name: cast(Suite, import_module(f"bench_{name}")) for name in SUITES}
    for name, suite in suites.items():
        summary = str(suite.__doc__)
        command = commands.add_parser(name, help=summary.splitlines()[0], description=summary)
        command.add_argument("programs", type=Path, help="directory of the programs, such as target/release")
        for mounted in ["--local-xfs", "--glusterfs", "--local"]:
            command.add_argument(mounted, type=Path, help=argparse.SUPPRESS)
        suite.add_arguments(command)
    args = parser.parse_args()
    if not os.access(args.programs / "csvctl", os.X_OK):
        parser.error(f"{args.programs}/csvctl does not exist; run `make build` first")
    if SUITES[args.suite] and not args.local_xfs:
        wrappers = [str(Path(__file__).with_name(name)) for name in SUITES[args.suite]]
        os.execv(wrappers[0], [*wrappers, sys.executable, *sys.argv])
    try:
        met = [each if isinstance(each, bool) else each.report() for each in suites[args.suite].run(args)]
    except Failure as failure:
        print(f"FAILED: {failure}", file=sys.stderr)
        return 1
    return 0 if all(met) else 1


if __name__ == "__main__":
    sys.exit(main())
