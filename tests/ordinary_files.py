"""The programs of ordinary_files.rs. Each runs in the volume, and prints its result."""

import fcntl
import mmap
import os
import sqlite3
import sys
import time
from itertools import count
from pathlib import Path

RECORD_BYTES = 1020 << 10


def rounds(node, at_least):
    """Yield the numbers from 1, until the test says stop."""
    for number in count(1):
        yield number
        if number == 1:
            Path(f"ready.{node}").touch()
        if number >= at_least and Path("stop").exists():
            return


def database():
    return sqlite3.connect("shop.db", timeout=60, isolation_level=None)


def prepare():
    Path("counter").write_bytes(bytes(1 << 16))
    database().executescript("pragma journal_mode=wal; create table sale(id)")


def increment(node):
    done = 0
    with open("counter", "r+b") as file, mmap.mmap(file.fileno(), 0) as mapped:
        for _ in rounds(node, 100):
            fcntl.flock(file, fcntl.LOCK_EX)
            mapped[:8] = (int.from_bytes(mapped[:8], "little") + 1).to_bytes(8, "little")
            fcntl.flock(file, fcntl.LOCK_UN)
            done += 1
    return done


def counter():
    return int.from_bytes(Path("counter").read_bytes()[:8], "little")


def insert(node):
    connection, done = database(), 0
    for number in rounds(node, 30):
        done += connection.execute("insert into sale values (?)", (f"{node}-{number}",)).rowcount
        time.sleep(0.05)
    connection.close()
    return done


def rows():
    assert database().execute("pragma integrity_check").fetchall() == [("ok",)]
    return database().execute("select count(distinct id) from sale").fetchone()[0]


def append(node):
    # The last byte of a page is the worst place for a buffer to begin.
    record = memoryview(mmap.mmap(-1, 2 << 20))[4095 : 4095 + RECORD_BYTES]
    record[:] = node[-1].encode() * RECORD_BYTES
    log = os.open("log", os.O_WRONLY | os.O_APPEND | os.O_CREAT)
    Path(f"ready.{node}").touch()
    while not Path("stop").exists():
        time.sleep(0.01)
    return sum(os.write(log, record) == RECORD_BYTES for _ in range(20))


def whole_records():
    with open("log", "rb") as log:
        records = iter(lambda: log.read(RECORD_BYTES), b"")
        return sum(record.count(record[:1]) == RECORD_BYTES for record in records)


def send_versions(versions):
    page, (out, into) = os.open("page", os.O_RDONLY), os.pipe()
    for version in range(int(versions)):
        while int(os.read(out, os.sendfile(into, page, 0, 1))) != version:
            time.sleep(0.05)
        Path(f"sent.{version}").touch()


def store():
    file = os.open("sparse", os.O_RDWR)
    mapped = mmap.mmap(file, 0)
    os.close(file)
    mapped[:] = b"x" * len(mapped)


if __name__ == "__main__":
    print(globals()[sys.argv[1]](*sys.argv[2:]))
