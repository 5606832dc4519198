"""Time everyday file work on a data server and on GlusterFS, as multiples of a local XFS.

A job that writes ends with a sync. GlusterFS ignores that sync, and csvfs does not. A missed aim is only marked.
"""

import argparse
import random
import statistics
import tempfile
from collections.abc import Iterator
from pathlib import Path

from bench_workloads import ROW, multiple
from benchlib import DATA_SERVER, VOLUME, Failure, output, start_lab

QEMU = "qemu-img bench -i threads"
ROWS = "with recursive n(i) as (values (1) union all select i + 1 from n where i < 100000)"
# The steps of a group run in one shell, in this order. $IN has the inputs. A step without a name is not timed.
GROUPS: dict[str, list[tuple[str, str]]] = {
    "tree": [
        ("tar-extract", "tar -xf $IN/tree.tar; sync -f ."),
        ("", "forget tree"),
        ("grep-cold", "grep -rc abcd tree"),
        ("grep-again", "grep -rc abcd tree"),
        ("tar-create", "tar -c tree | cat"),
        ("cp-tree", "cp -a tree copy; sync -f ."),
        ("chmod-tree", "chmod -R g+w copy; sync -f ."),
        ("rm-tree", "rm -r copy; sync -f ."),
        ("rsync-new", "rsync -a $IN/tree/ mirror; sync -f ."),
        ("rsync-unchanged", "rsync -a $IN/tree/ mirror"),
    ],
    "git": [
        ("git-clone", "git clone -q file://$IN/repo clone; sync -f ."),
        ("git-status", "git -C clone status"),
        ("git-commit", "for f in clone/0/*/*; do echo more >>$f; done; git -C clone commit -qam more; sync -f ."),
    ],
    "large": [
        ("cp-large", "cp --reflink=never $IN/large .; sync -f ."),
        ("", "forget large"),
        ("sha256-cold", "sha256sum large"),
        ("sha256-again", "sha256sum large"),
        ("", "forget large"),
        ("read-lines-cold", "sed -n 200000q large"),
        ("", "forget large"),
        ("read-4k-cold", "dd if=large bs=4k status=none"),
        ("write-4k", "dd if=$IN/large of=stream bs=4k count=8192 status=none; sync -f ."),
        ("append-lines", "for n in {1..5000}; do echo line $n of a log; done >>log; sync -f ."),
    ],
    "database": [
        ("sqlite-load", f"sql 'create table t(a integer primary key, b)' '{ROWS} insert into t select i, row from n, pad'"),
        ("sqlite-scan", "sql 'select max(b) from t' 'select min(b) from t' 'select sum(length(b)) from t'"),
        ("sqlite-commits", "sql \".read $IN/updates.sql\""),
        ("sqlite-commits-wal", "sql 'pragma journal_mode = wal' \".read $IN/updates.sql\""),
    ],
    "program": [
        ("", "cp $(git --exec-path)/git .; sync -f ."),
        ("run-program", "for n in {1..100}; do ./git version; done"),
    ],
    "images": [
        ("", "cp --reflink=never $IN/large base.raw; qemu-img create -q -f qcow2 a.qcow2 64M; forget base.raw"),
        ("iso-read", f"{QEMU} -f raw -t writeback -d 1 -s 32k -c 4096 base.raw"),
        ("qcow2-writeback-write", f"{QEMU} -t writeback -w -d 8 -s 16k -c 4096 --flush-interval 256 a.qcow2"),
        ("qcow2-writeback-read", f"{QEMU} -t writeback -d 8 -s 4k -S 20012k -c 10000 a.qcow2"),
        ("", "for n in {1..8}; do qemu-img create -q -f qcow2 -b base.raw -F raw $n.qcow2; done; forget base.raw"),
        ("boot-8-clones-writeback", "boot writeback"),
        ("", "forget base.raw"),
        ("boot-8-clones-none", "boot none"),
    ],
}
GIT = """export LC_ALL=C GIT_CONFIG_{GLOBAL,SYSTEM}=/dev/null GIT_{AUTHOR,COMMITTER}_{NAME=bench,EMAIL=bench@example.com}
"""
FUNCTIONS = f"""
forget() {{ sync -f .; find "$1" -type f -exec dd if={{}} iflag=nocache count=0 status=none \\; ; }}
sql() {{ sqlite3 a.db 'create temp view pad as select hex(randomblob(100)) as row' "$@"; }}
boot() {{ seq 8 | xargs -P 8 -I @ {QEMU} -t $1 -d 4 -s 32k -S 32288k -c 2048 @.qcow2; }}
"""
# The limit and the aim, as multiples of the local XFS.
TARGETS = {
    "read-lines-cold": (4, 2),
    "read-4k-cold": (3, 2),
    "run-program": (2.5, 1.3),
    "grep-again": (10, 4),
    "tar-create": (10, 4),
    "append-lines": (10, 5),
    "write-4k": (10, 5),
    "tar-extract": (10, 5),
    "cp-tree": (10, 5),
    "rsync-new": (8, 5),
    "chmod-tree": (6, 3),
    "rm-tree": (4, 2),
    "rsync-unchanged": (3, 2),
    "git-clone": (4, 2.5),
    "git-commit": (4, 2.5),
    "sqlite-scan": (6, 3),
    "sqlite-commits": (4, 3),
    "sqlite-commits-wal": (7, 3),
}
MEAN = "geometric mean"
# The same, as fractions of the time on GlusterFS.
PEER_TARGETS = {MEAN: (0.5, 0.4)}


def make_inputs(inputs: Path, files: int, seed: int) -> None:
    """The tree is like source code: half of its files have less than 5 KiB, and one in 30 more than 64 KiB."""
    dice = random.Random(seed)
    for number in range(files):
        path = inputs / "tree" / str(number // 100) / str(number // 20) / f"{number}.c"
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_text(dice.randbytes(min(int(dice.lognormvariate(8.5, 1.4)), 1 << 20) // 2).hex("\n", 32))
    (inputs / "large").write_bytes(b"".join(dice.randbytes(1 << 20) for _ in range(128)))
    updates = (f"update t set b = random() where a = {row};\n" for row in range(1, 100_000, 500))
    (inputs / "updates.sql").write_text("".join(updates))
    commit = "export GIT_DIR=$PWD/repo; git init -q -b main; cd tree; git --work-tree=. add ."
    pack = "git --work-tree=. commit -qm first; git gc -q"
    output("env", "--chdir", inputs, "bash", "-ec", f"{GIT} tar -cf tree.tar tree; {commit}; {pack}")


def time_group(group: str, inputs: Path, directory: object, *enter: str) -> dict[str, float]:
    steps = [
        f"begun=$EPOCHREALTIME; {{ {command}; }} >/dev/null; echo {name} $begun $EPOCHREALTIME" if name else command
        for name, command in GROUPS[group]
    ]
    lines = [GIT, FUNCTIONS, f"IN={inputs}; mkdir jobs; cd jobs", *steps, "cd ..; rm -r jobs; sync -f ."]
    times = output(*enter, "env", "--chdir", directory, "bash", "-eo", "pipefail", "-c", "\n".join(lines))
    return {name: float(end) - float(begun) for name, begun, end in map(str.split, times.splitlines())}


def report(job: str, ours: list[float], local: list[float], peers: list[float]) -> bool:
    ratio, peer = multiple(ours, local), multiple(peers, local)
    limits = TARGETS.get(job) or tuple(peer * share for share in PEER_TARGETS.get(job, ()))
    verdict = "" if not limits else "MISSED" if ratio > limits[0] else "above the aim" if ratio > limits[1] else ""
    seconds = [f"{statistics.median(times):.4f}" for times in (ours, local)]
    target = [f"{limit:.3g}" for limit in limits] or ["-", "-"]
    print(ROW.format(job, *seconds, f"{ratio:.2f}", f"{peer:.2f}", *target, verdict).rstrip(), flush=True)
    return verdict != "MISSED"


def add_arguments(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("--groups", nargs="+", choices=GROUPS, default=list(GROUPS))
    parser.add_argument("--rounds", type=int, default=3, choices=range(1, 10))
    parser.add_argument("--files", type=int, default=1000, help="files in the tree")
    parser.add_argument("--seed", type=int, default=1, help="chooses their sizes")


def run(args: argparse.Namespace) -> Iterator[bool]:
    if args.files < 1:
        raise Failure("--files must be positive")
    with (
        tempfile.TemporaryDirectory(dir="/var/tmp") as inputs,
        start_lab(args.programs, "files", "--size", "3G", "--prealloc") as lab,
    ):
        make_inputs(Path(inputs), args.files, args.seed)
        print(ROW.format("Job", "csvfs (s)", "XFS (s)", "Multiple", "GlusterFS", "Must", "Aim", "").rstrip())
        places = [[VOLUME, *lab.enter(DATA_SERVER)], [args.local_xfs], [args.glusterfs]]
        # For each place and round, the time of each job.
        times: list[list[dict[str, float]]] = [[{} for _ in range(args.rounds)] for _ in places]
        for group in dict.fromkeys(args.groups):
            for number in range(args.rounds):
                for place, rounds in zip(places, times, strict=True):
                    rounds[number] |= time_group(group, Path(inputs), *place)
            for job in (name for name, _ in GROUPS[group] if name):
                yield report(job, *([each[job] for each in rounds] for rounds in times))
        if set(args.groups) == set(GROUPS):
            yield report(MEAN, *([statistics.geometric_mean(each.values()) for each in rounds] for rounds in times))
