"""A seeded model of a fleet's life, which `fleet.rs` runs on a node with two empty volumes.

    fleet_life.py BACKUP_DIRECTORY SEED STEPS

The model predicts which requests are refused. After each step it compares the names, addresses and disks of all VMs, and
the owners in the space view. At the end it purges all VMs, and expects the volumes and the directory to be as they were.
"""

import json
import os
import random
import subprocess
import sys
import time
from dataclasses import dataclass, replace
from pathlib import Path

ROOT = Path("/ClusterStorage")
VOLUMES = ["Volume1", "Volume2"]
MIB = 1 << 20
DISK_MIB = 8
# Few, so that they collide.
NAMES = ["web", "web1", "web2", "db", "db1", "app"]
ADDRESSES = [f"10.9.0.{host}/24" for host in range(11, 17)]
# What the file system's own metadata may add. One lost write of the model is larger.
SLACK_BYTES = MIB // 2
SETTLE_S = 60


def attempt(*words):
    done = subprocess.run(["csvctl", "--json", *map(str, words)], capture_output=True, text=True, check=False)
    print(" ", *words, "->", done.returncode, done.stderr.strip()[:200], flush=True)
    return done


def run(*words, unless=None):
    """Run a command that must fail with the text `unless`, or else succeed. Returns true if it has succeeded."""
    done = attempt(*words)
    assert (done.returncode == 0) == (unless is None), done.stdout + done.stderr
    assert unless is None or unless in done.stdout + done.stderr, done.stdout + done.stderr
    return unless is None


def query(*words):
    return json.loads(subprocess.check_output(["csvctl", "--json", *map(str, words)]))


def contents(marks):
    return b"".join(random.Random(mark).randbytes(MIB) for mark in marks)


def tree(top):
    return {Path(where, name) for where, folders, files in os.walk(top) for name in folders + files}


def space(volume):
    return query("api", "GET", f"/v1/volumes/{volume}/space")


def settled(check):
    """Freed blocks are returned in the background."""
    deadline = time.monotonic() + SETTLE_S
    while wrong := check():
        assert time.monotonic() < deadline, wrong
        time.sleep(0.5)


@dataclass(frozen=True)
class Vm:
    key: int
    marks: tuple
    address: str | None
    # What a deployment has asked for.
    deployed: tuple | None = None


class Fleet:
    def __init__(self, backups, seed):
        self.random, self.directory, self.keys = random.Random(seed), backups, iter(range(1, 1 << 30))
        self.vms, self.removed, self.backups, self.snapshots = {}, {}, {}, {}
        self.template = tuple(next(self.keys) for _ in range(DISK_MIB))
        self.empty = {volume: (tree(ROOT / volume), space(volume)["other_bytes"]) for volume in VOLUMES}
        image = ROOT / VOLUMES[0] / "base.img"
        image.write_bytes(contents(self.template))
        run("vm", "add", "base", "--disk", image, "--memory", 32, "--set", "nic=user")
        run("vm", "template", "base")

    def disk(self, name):
        return Path(query("vm", "disks", name)[0]["path"])

    def is_taken(self, address, besides=None):
        return address is not None and any(vm.address == address for name, vm in self.vms.items() if name != besides)

    def refusal(self, address, besides=None):
        return "has the address" if self.is_taken(address, besides) else None

    def free_name(self):
        return self.random.choice([name for name in NAMES if name not in self.vms] or [f"vm{next(self.keys)}"])

    def copy_of(self, vm):
        return Vm(next(self.keys), vm.marks, None if self.is_taken(vm.address) else vm.address)

    def deploy(self, _name):
        stem, count = self.random.choice(["web", "db"]), self.random.choice([None, 1, 2, 3])
        first, volume = self.random.choice([None, 0, 1, 3]), self.random.choice(VOLUMES)
        names = [f"{stem}{number + 1}" for number in range(count)] if count else [stem]
        wanted = {name: (volume, None if first is None else ADDRESSES[first + at]) for at, name in enumerate(names)}
        new = {name: request for name, request in wanted.items() if name not in self.vms}
        reasons = [
            self.refusal(request[1]) if name in new else None if self.vms[name].deployed else "is not known to be"
            for name, request in wanted.items()
        ]
        if not new and any(self.vms[name].deployed != request for name, request in wanted.items()):
            reasons.append("with other settings")
        options = ["--count", count] * bool(count) + ["--address", ADDRESSES[first or 0]] * (first is not None)
        if run("vm", "deploy", "base", stem, "--volume", volume, *options, unless=next(filter(None, reasons), None)):
            self.vms.update({name: Vm(next(self.keys), self.template, of[1], of) for name, of in new.items()})

    def clone(self, name):
        run("vm", "clone", name, new := self.free_name())
        self.vms[new] = self.copy_of(self.vms[name])

    def rename(self, name):
        run("vm", "rename", name, new := self.free_name())
        self.vms[new] = self.vms.pop(name)

    def write(self, name):
        marks, at = list(self.vms[name].marks), self.random.randrange(DISK_MIB)
        marks[at] = next(self.keys)
        with self.disk(name).open("r+b") as disk:
            os.pwrite(disk.fileno(), contents([marks[at]]), at * MIB)
            os.fsync(disk.fileno())
        self.vms[name] = replace(self.vms[name], marks=tuple(marks))

    def readdress(self, name):
        address = self.random.choice(ADDRESSES)
        if run("vm", "set", name, "--set", f"cloud_address={address}", unless=self.refusal(address, name)):
            self.vms[name] = replace(self.vms[name], address=address)

    def move(self, name):
        other = next(volume for volume in VOLUMES if not self.disk(name).is_relative_to(ROOT / volume))
        run("vm", "move-disk", name, "disk", "--to", other)

    def evacuate(self, _name):
        source, target = self.random.sample(VOLUMES, 2)
        run("volume", "evacuate", source, "--to", target)
        assert all(self.disk(name).is_relative_to(ROOT / target) for name in ["base", *self.vms])

    def snapshot(self, name):
        run("vm", "snapshot", name, label := f"s{next(self.keys)}")
        self.snapshots[self.vms[name].key] = (label, self.vms[name])

    def back_up(self, name):
        made = query("vm", "backup", name, "--to", self.directory)["name"]
        self.backups[self.vms[name].key] = (made, self.vms[name])

    def restore(self, name):
        copies, options = self.random.choice([(self.snapshots, []), (self.backups, ["--from", self.directory])])
        if (now := self.vms[name]).key not in copies:
            return
        label, then = copies[now.key]
        if options and self.random.random() < 0.5:
            run("vm", "restore", name, label, *options, "--as", new := self.free_name())
            self.vms[new] = self.copy_of(then)
        elif run("vm", "restore", name, label, *options, unless=self.refusal(then.address, name)):
            self.vms[name] = replace(then, deployed=now.deployed)

    def remove(self, name):
        run("vm", "remove", name, "--disks")
        self.removed.setdefault(name, []).append(self.vms.pop(name).key)

    def purge(self, _name):
        if names := sorted(self.removed.keys() - self.vms.keys()):
            run("vm", "purge", name := self.random.choice(names))
            del self.removed[name]

    def unowned(self):
        for volume in VOLUMES:
            view = space(volume)
            if (more := view["other_bytes"] - self.empty[volume][1]) > SLACK_BYTES:
                return f"{more} bytes on {volume} have no owner: {view}"
            if sum(vm["snapshot_bytes"] for vm in view["vms"]) != view["snapshot_bytes"]:
                return f"snapshots on {volume} have no owner: {view}"
            for vm in view["vms"]:
                if vm["vm"] not in (self.removed if vm["standing"] == "removed" else ["base", *self.vms]):
                    return f"the space view of {volume} has {vm}"
        return None

    def check(self):
        found = {of["name"]: of["properties"].get("cloud_address") for of in query("api", "GET", "/v1/resources")}
        assert found == {"base": None} | {name: vm.address for name, vm in self.vms.items()}, (found, self.vms)
        static = [address for address in found.values() if address]
        assert len(static) == len(set(static)), found
        for name, vm in self.vms.items():
            disk = self.disk(name)
            assert disk.read_bytes() == contents(vm.marks), f"{disk} of {name} has other data"
            assert disk.stat().st_mode & 0o077 == 0, f"other users can read {disk}"
        settled(self.unowned)

    def step(self):
        weights = {self.deploy: 4, self.clone: 2, self.rename: 2, self.write: 4, self.readdress: 2, self.move: 2}
        weights |= {self.evacuate: 1, self.snapshot: 2, self.back_up: 3, self.restore: 5, self.purge: 1}
        weights[self.remove] = len(self.vms) - 1
        action = self.random.choices(list(weights), list(weights.values()))[0] if self.vms else self.deploy
        action(self.random.choice(sorted(self.vms) or [None]))
        self.check()

    def finish(self):
        for name in list(self.vms):
            self.remove(name)
        run("vm", "remove", "base", "--disks")
        for name in ["base", *self.removed]:
            run("vm", "purge", name)
        self.removed.clear()
        assert query("vm", "removed") == []
        for volume, (files, _) in self.empty.items():
            left = tree(ROOT / volume) - files - {ROOT / volume / ".snapshots"}
            assert not left, left
        # Only the mark that makes it a backup directory stays.
        left = [path for path in tree(self.directory) if path.is_dir() or path.parent != self.directory]
        assert not left and len(tree(self.directory)) <= 1, tree(self.directory)
        settled(self.unowned)


def main(backups, seed, steps):
    Path(backups).mkdir()
    fleet = Fleet(Path(backups), int(seed))
    for number in range(int(steps)):
        print(f"seed {seed}, step {number}", flush=True)
        fleet.step()
    fleet.finish()


if __name__ == "__main__":
    main(*sys.argv[1:])
