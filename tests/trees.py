"""Change a tree at random and compare it with a model, for tests/filesystem/trees.rs.

    trees.py work NAME SEED STATE      until STATE/NAME.stop exists
    trees.py check NAME STATE [dead]

Both run in the volume. A worker's names begin with its NAME, so workers can share directories. Before each system call, it appends the
expected effect to STATE/NAME.journal, which is outside the volume.
"""

import json
import os
import random
import stat
import sys
import time
import zlib
from dataclasses import dataclass
from pathlib import Path

SHARED = ["shared", "group"]
ENTRIES_MAX = 120
# The product's 10 ms, and what a busy machine adds to them.
UNDONE_S = 0.25


@dataclass
class Inode:
    kind: str
    mode: int
    data: bytes = b""
    uid: int = 0
    mtime: int = 0

    def shown(self, links):
        return [self.kind, self.mode, self.uid, self.mtime, zlib.crc32(self.data), links]


def found(path):
    """A time counts only if it was set."""
    about = os.lstat(path)
    kind = {stat.S_IFDIR: "dir", stat.S_IFREG: "file", stat.S_IFLNK: "link"}[stat.S_IFMT(about.st_mode)]
    data = Path(path).read_bytes() if kind == "file" else os.readlink(path).encode() if kind == "link" else b""
    assert kind == "dir" or about.st_size == len(data), (path, about, len(data))
    mtime = int(about.st_mtime) if about.st_mtime < 1e6 else 0
    return Inode(kind, about.st_mode & 0o777, data, about.st_uid, mtime).shown(about.st_nlink if kind == "file" else 0)


def walk(name, directory="."):
    for entry in os.scandir(directory):
        path = os.path.normpath(entry.path)
        if entry.name.startswith(name):
            yield path, found(path)
        if entry.is_dir(follow_symlinks=False) and (entry.name.startswith(name) or path in SHARED):
            yield from walk(name, path)


class Worker:
    def __init__(self, name, seed, journal):
        self.name, self.random, self.journal = name, random.Random(seed), journal
        self.tree, self.shown, self.count = {}, {}, 0

    def step(self, call, *arguments, may_be_undone=False):
        """Make the system call whose effect the model has already."""
        links = {}
        for inode in self.tree.values():
            links[id(inode)] = links.get(id(inode), 0) + (inode.kind == "file")
        now = {path: inode.shown(links[id(inode)]) for path, inode in self.tree.items()}
        changes = {path: now.get(path) for path in now.keys() | self.shown.keys() if now.get(path) != self.shown.get(path)}
        self.shown = now
        line = json.dumps([time.time(), may_be_undone, f"{call.__name__}{arguments}"[:200], changes])
        os.write(self.journal, f"{line}\n".encode())
        return call(*arguments)

    def pick(self, *kinds):
        return self.random.choice([path for path, inode in self.tree.items() if inode.kind in kinds] or [None])

    def new_path(self):
        self.count += 1
        is_shared = self.random.random() < 0.05
        return f"{self.random.choice(SHARED) if is_shared else self.pick('dir')}/{self.name}{self.count}"

    def inside(self, directory):
        return [path for path in self.tree if path.startswith(f"{directory}/")]

    def write(self, fd, inode):
        for _ in range(self.random.randrange(3)):
            data = self.random.randbytes(self.random.choice([1, 100, 100, 5000, 5000, 30_000]))
            inode.data, inode.mtime = inode.data + data, 0
            assert self.step(os.write, fd, data, may_be_undone=True) == len(data)
        if self.random.random() < 0.3:
            inode.mtime = self.random.randrange(1, 10**6)
            self.step(os.utime, fd, (inode.mtime, inode.mtime), may_be_undone=True)
        if self.random.random() < 0.02:
            os.fsync(fd)
        self.step(os.close, fd)

    def create(self):
        path, inode = self.new_path(), Inode("file", 0o644)
        self.tree[path] = inode
        self.write(self.step(os.open, path, os.O_CREAT | os.O_EXCL | os.O_WRONLY, 0o666), inode)

    def append(self, path):
        self.write(os.open(path, os.O_WRONLY | os.O_APPEND), self.tree[path])

    def mkdir(self):
        path = self.new_path()
        if path.count("/") < 4:
            self.tree[path] = Inode("dir", 0o755)
            self.step(os.mkdir, path)

    def symlink(self):
        path = self.new_path()
        self.tree[path] = Inode("link", 0o777, b"target")
        self.step(os.symlink, "target", path)

    def link(self, path):
        new = self.new_path()
        if self.random.random() < 0.8:
            new = f"{os.path.dirname(path)}/{os.path.basename(new)}"
        self.tree[new] = self.tree[path]
        self.step(os.link, path, new)

    def unlink(self, path):
        del self.tree[path]
        self.step(os.unlink, path, may_be_undone=True)

    def unlink_open(self, path):
        with open(path, "rb") as file:
            data = self.tree[path].data
            self.unlink(path)
            assert file.read() == data, path

    def rmdir(self, path):
        if "/" in path and not self.inside(path):
            del self.tree[path]
            self.step(os.rmdir, path, may_be_undone=True)

    def rename(self, path):
        new = self.pick("file") if self.random.random() < 0.3 else self.new_path()
        if self.tree.get(new) is not self.tree[path]:
            self.tree[new] = self.tree.pop(path)
        self.step(os.rename, path, new)

    def rename_directory(self, path):
        new = self.new_path()
        if "/" in path and not new.startswith(f"{path}/") and new.count("/") <= path.count("/"):
            self.tree.update({new + old[len(path) :]: self.tree.pop(old) for old in [path, *self.inside(path)]})
            self.step(os.rename, path, new)

    def chmod(self, path):
        self.tree[path].mode = self.random.randrange(0o1000)
        self.step(os.chmod, path, self.tree[path].mode, may_be_undone=True)

    def chown(self, path):
        self.tree[path].uid = self.random.randrange(5)
        self.step(os.lchown, path, self.tree[path].uid, -1, may_be_undone=True)

    def truncate(self, path):
        inode = self.tree[path]
        if inode.data:
            inode.data, inode.mtime = inode.data[: self.random.randrange(len(inode.data))], 0
            self.step(os.truncate, path, len(inode.data))

    def look(self, path):
        assert found(path) == self.shown[path], (path, found(path), self.shown[path])
        if self.tree[path].kind == "dir":
            names = sorted(os.path.basename(own) for own in self.tree if os.path.dirname(own) == path)
            assert sorted(os.listdir(path)) == names, (path, os.listdir(path), names)
            assert os.stat(path).st_nlink == 2 + sum(self.tree[f"{path}/{name}"].kind == "dir" for name in names), path

    def run(self, stop):
        os.umask(0o022)
        self.tree[self.name] = Inode("dir", 0o755)
        self.step(os.mkdir, self.name)
        everything = ("file", "dir", "link")
        while not stop.exists():
            room = len(self.tree) < ENTRIES_MAX
            choices = [
                (40 * room, self.create, ()),
                (4 * room, self.mkdir, ()),
                (1 * room, self.symlink, ()),
                (5 * room, self.link, ("file",)),
                (20, self.unlink, ("file", "link")),
                (1, self.unlink_open, ("file",)),
                (12, self.rmdir, ("dir",)),
                (12, self.rename, ("file",)),
                (1, self.rename_directory, ("dir",)),
                (10, self.chmod, ("file", "dir")),
                (6, self.chown, everything),
                (1, self.append, ("file",)),
                (1, self.truncate, ("file",)),
                (10, self.look, everything),
            ]
            _, action, kinds = self.random.choices(choices, [weight for weight, *_ in choices])[0]
            if not kinds:
                action()
            elif path := self.pick(*kinds):
                action(path)


def check(name, steps, is_dead):
    """If the node has died, its last call may not have happened, and its last unlinks and changes of attributes may be undone."""
    allowed, last_path_states = {}, []
    # A write stays in doubt until its file is closed, however long that takes.
    closed = max(index for index, step in enumerate(steps[:-1]) if not step[1])
    for index, (_, may_be_undone, call, changes) in enumerate(steps):
        is_last = index == len(steps) - 1
        is_recent = index > closed or steps[min(index + 1, len(steps) - 1)][0] > steps[-1][0] - UNDONE_S
        is_open = call.startswith(("write", "utime"))
        is_doubtful = is_dead and (is_last or (may_be_undone and (index > closed if is_open else is_recent)))
        if is_last and is_dead:
            last_path_states = [(path, allowed.get(path, [None]), new) for path, new in changes.items()]
        allowed.update({path: [*allowed.get(path, [None]), new] if is_doubtful else [new] for path, new in changes.items()})
    tree = dict(walk(name))
    wrong = {path: (tree.get(path), allowed.get(path)) for path in tree.keys() | allowed.keys() if tree.get(path) not in allowed.get(path, [None])}
    assert not wrong, f"found and allowed: {wrong}; the last calls: {[step[2] for step in steps[-20:]]}"
    is_undone = all(tree.get(path) in old for path, old, _ in last_path_states)
    assert is_undone or all(tree.get(path) == new for path, _, new in last_path_states), f"half done: {steps[-1]}"
    print(len(steps))


def main(verb, name, *rest):
    if verb == "work":
        journal = os.open(f"{rest[1]}/{name}.journal", os.O_WRONLY | os.O_CREAT | os.O_APPEND)
        Worker(name, int(rest[0]), journal).run(Path(f"{rest[1]}/{name}.stop"))
    else:
        lines = Path(f"{rest[0]}/{name}.journal").read_text().split("\n")[:-1]
        check(name, [json.loads(line) for line in lines], rest[1:] == ("dead",))


if __name__ == "__main__":
    main(*sys.argv[1:])
