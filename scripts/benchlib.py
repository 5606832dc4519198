"""Labs and results for the benchmarks and the guest test."""

import json
import os
import select
import signal
import statistics
import subprocess
import sys
import time
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Any

VOLUME_NAME = "Volume1"
VOLUME = f"/ClusterStorage/{VOLUME_NAME}"
DATA_SERVER, COORDINATOR = "n1", "n2"
TIMEOUT_S = 1800
UNMOUNT_TIMEOUT_S = 60


class Failure(Exception):
    """A step failed, as opposed to missing its target."""


@dataclass
class Result:
    label: str
    samples: list[float]
    at_most: float | None = None
    at_least: float | None = None

    @property
    def median(self) -> float:
        return statistics.median(self.samples)

    def report(self) -> bool:
        too_high = self.at_most is not None and self.median > self.at_most
        too_low = self.at_least is not None and self.median < self.at_least
        limits = {"at most": self.at_most, "at least": self.at_least}
        target = "".join(f"{word} {limit:g}" for word, limit in limits.items() if limit is not None)
        verdict = "MISSED" if too_high or too_low else ""
        print(f"{self.label:68} {self.median:9.4g}  {target:14} {verdict}".rstrip(), flush=True)
        return not verdict


def output(*words: object) -> str:
    line = [str(word) for word in words]
    try:
        return subprocess.check_output(line, stdin=subprocess.DEVNULL, text=True, timeout=TIMEOUT_S)
    except (subprocess.CalledProcessError, subprocess.TimeoutExpired) as error:
        raise Failure(f"{error} {error.output or ''}") from None


def script(name: str) -> list[str]:
    """The command that runs another script of this directory."""
    return [sys.executable, str(Path(__file__).resolve().with_name(name))]


@dataclass(frozen=True)
class Lab:
    csvctl: Path
    name: str

    @property
    def dir(self) -> Path:
        return Path("/run/csv-lab", self.name).resolve()

    def run(self, command: str, *words: str) -> str:
        return output(self.csvctl, "lab", command, "--name", self.name, *words)

    def enter(self, node: str) -> list[str]:
        """The prefix that runs a command on a node."""
        return [str(self.csvctl), "lab", "exec", "--name", self.name, node, "--"]

    def ctl(self, *words: str, node: str = DATA_SERVER) -> str:
        return output(*self.enter(node), "csvctl", *words)

    def query(self, *words: str) -> Any:
        return json.loads(self.ctl("--json", *words))

    def sh(self, commands: str, node: str = DATA_SERVER) -> str:
        """Run shell commands in the volume."""
        return output(*self.enter(node), "bash", "-ec", f"cd {VOLUME}; {commands}")

    def seconds(self, command: str) -> float:
        times = self.sh(f"begun=$EPOCHREALTIME; {command} >/dev/null; echo $begun $EPOCHREALTIME").split()
        return float(times[1]) - float(times[0])

    def coordinator(self) -> str:
        return str(self.query("api", "GET", f"/v1/volumes/{VOLUME_NAME}")["coordinator"])

    def move_volume(self, node: str) -> None:
        if self.coordinator() != node:
            self.ctl("volume", "move", VOLUME_NAME, "--to", node)

    def wait_for_free_space(self) -> None:
        """XFS frees the blocks of deleted files in the background."""
        free = None
        while free != (free := self.sh("sleep 1; stat --file-system --format=%a .")):
            pass

    def run_offline(self, *command: object) -> None:
        """Run a command in the LUN's own XFS, so that csvfs has no influence on the files' extents."""
        image = self.dir / "lun.img"
        self.ctl("volume", "offline", VOLUME_NAME)
        devices = output("losetup", "--noheadings", "--output=NAME", "--associated", image).split()
        deadline = time.monotonic() + UNMOUNT_TIMEOUT_S
        while any(Path("/sys/fs/xfs", Path(device).name).exists() for device in devices):
            if time.monotonic() > deadline:
                raise Failure(f"{image} is still mounted although its volume is offline")
            time.sleep(0.1)
        device = output("losetup", "--find", "--show", "--direct-io=on", "--sector-size=512", image).strip()
        try:
            mountpoint = self.dir / "offline"
            steps = 'mkdir -p "$1"; mount "$0" "$1"; (cd "$1"; "${@:2}"); umount "$1"'
            output("unshare", "--mount", "bash", "-ec", steps, device, mountpoint, *command)
        finally:
            output("losetup", "--detach", device)
        self.ctl("volume", "online", VOLUME_NAME)
        for node in (COORDINATOR, DATA_SERVER):
            self.ctl("volume", "wait", VOLUME_NAME, node=node)
        self.move_volume(COORDINATOR)


class Worker:
    """A `bench_images.Session` on a node."""

    def __init__(self, lab: Lab, node: str) -> None:
        self.node = node
        command = [*lab.enter(node), "env", "--chdir", VOLUME, *script("bench_images.py"), "serve"]
        self.process = subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True)

    def call(self, method: str, *arguments: object) -> Any:
        assert self.process.stdin and self.process.stdout
        print(json.dumps([method, *arguments]), file=self.process.stdin, flush=True)
        if not select.select([self.process.stdout], [], [], TIMEOUT_S)[0]:
            raise Failure(f"{method} on {self.node} did not finish within {TIMEOUT_S} s")
        if not (reply := self.process.stdout.readline()):
            raise Failure(f"{method} on {self.node} failed; see the error above")
        return json.loads(reply)

    def close(self) -> None:
        # One that hangs exits with its lab.
        with suppress(subprocess.TimeoutExpired):
            self.process.communicate(timeout=10)


@contextmanager
def start_lab(programs: Path, prefix: str, *options: str, fs: str = "xfs") -> Iterator[Lab]:
    """A lab, by default of three nodes, which is also removed after SIGTERM."""
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    lab = Lab(programs.resolve() / "csvctl", f"{prefix}{os.getpid()}")
    lab.run("up", "--fs", fs, *options)
    try:
        yield lab
    finally:
        lab.run("down")
