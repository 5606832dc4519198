"""The programs of ordinary_files.rs. Each runs in the volume, and prints its result."""

import errno
import fcntl
import mmap
import os
import sqlite3
import sys
import time
from contextlib import suppress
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
    Path("words").write_bytes(bytes(1 << 16))
    Path("published").write_bytes(bytes(1 << 18))
    Path("growing").touch()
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


def store_own_word(node):
    """Without a lock or a pause, so that the holder of the pages faults again at once."""
    with open("words", "r+b") as file, mmap.mmap(file.fileno(), 0) as mapped:
        words, done = memoryview(mapped).cast("Q"), 0
        for _ in rounds(node, 20):
            for page in list(range(16)) * 50:
                words[page * 512 + int(node[-1])] += 1
                done += 1
        words.release()
    return done


def own_words():
    return sum(memoryview(Path("words").read_bytes()).cast("Q"))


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


def shared_words(board):
    """Memory that all nodes of the lab share, outside the volume."""
    with open(board, "r+b") as file:
        return memoryview(mmap.mmap(file.fileno(), 0)).cast("Q")


def publish_or_read(board, node):
    """n3 overwrites one file and appends to another. The others count the reads that miss a finished write."""
    finished, stale = shared_words(board), 0
    if node == "n3":
        for version in rounds(node, 1):
            for name, offset in [("published", 200_000), ("growing", (version - 1) * 8)]:
                file = os.open(name, os.O_WRONLY)
                os.pwrite(file, version.to_bytes(8, "little"), offset)
                os.close(file)
            finished[0] = version
            time.sleep(version % 4 / 500)
        return 0
    published, growing = os.open("published", os.O_RDONLY), os.open("growing", os.O_RDONLY)
    for _ in rounds(node, 1):
        least = finished[0]
        for file, offset in [(published, 200_000), (growing, max(least - 1, 0) * 8)]:
            stale += int.from_bytes(os.pread(file, 8, offset), "little") < least
    return stale


def read_across_restarts(signals):
    """Reads a file after each of six overwrites. Every second one follows a restart of csvfs."""
    # A new csvfs also drops the pages of open files in the background. Large cached files keep that busy.
    for number in range(12):
        with open(f"large{number}", "wb") as large:
            large.truncate(128 << 20)
    time.sleep(1)
    others = [os.open(f"large{number}", os.O_RDONLY) for number in range(12)]
    file, found = os.open("file", os.O_RDONLY), b""
    for version in range(1, 7):
        if version % 2 == 0:
            for other in others:
                for offset in range(0, 128 << 20, 1 << 20):
                    os.pread(other, 1 << 20, offset)
            os.pread(file, 1, 0)
            with open("/run/csv/Volume1.pid") as pid:
                os.kill(int(pid.read()), 9)
        open(f"{signals}/write{version}", "w").close()
        while not os.path.exists(f"{signals}/written{version}"):
            time.sleep(0.005)
        found += os.pread(file, 1, 0)
    return found.decode()


def scan_or_publish(board, node):
    """n3 rewrites a file. The others scan it through read-write handles, and count the reads that miss a finished write."""
    finished, stale = shared_words(board), 0
    scanned = os.open("published", os.O_RDWR)
    for version in rounds(node, 1):
        if node == "n3":
            with open("published", "r+b") as file:
                file.write(version.to_bytes(8, "little") * (1 << 12))
            finished[0] = version
            time.sleep(version % 4 / 100)
            continue
        for offset in range(0, 1 << 15, 512):
            least = finished[0]
            stale += int.from_bytes(os.pread(scanned, 512, offset)[:8], "little") < least
    return stale


def scan_own_writes():
    """Each write is ahead of the scan, and must show in it."""
    with open("own", "wb") as file:
        file.write(bytes(8 << 20))
    scanned, missed = os.open("own", os.O_RDWR), 0
    for page in range(2000):
        os.fstat(scanned)
        missed += (os.pread(scanned, 4096, page << 12)[0] == 1) != (page % 100 == 60)
        if page % 100 == 50:
            with open("own", "r+b") if page % 200 == 50 else open(scanned, "r+b", closefd=False) as file:
                os.pwrite(file.fileno(), b"\1", page + 10 << 12)
                os.fsync(file)
    return missed


def read_until_told(board):
    """The words of the board are the least version, the order to stop, and the sign that reading has begun."""
    words, stale = shared_words(board), 0
    file = os.open("published", os.O_RDONLY)
    while not words[1]:
        least = words[0]
        with suppress(OSError):
            stale += os.pread(file, 1, 0)[0] < least
        words[2] = 1
        time.sleep(0.001)
    return stale


def log_records(board):
    acknowledged = shared_words(board)
    log = os.open("records", os.O_WRONLY | os.O_APPEND | os.O_CREAT)
    while not acknowledged[1]:
        os.write(log, b"%09d\n" % acknowledged[0])
        acknowledged[0] += 1
        time.sleep(0.001)
    os.close(log)
    return acknowledged[0]


def count_records(path):
    records = [int(line) for line in Path(path).read_bytes().splitlines()]
    assert records == list(range(len(records)))
    return len(records)


def write_when_full():
    file = os.open("late", os.O_WRONLY | os.O_CREAT)
    Path("opened").touch()
    while Path("opened").exists():
        time.sleep(0.05)
    step = "write"
    try:
        os.write(file, bytes(900 << 10))
        step = "close"
        os.close(file)
    except OSError as error:
        return f"{step}: {errno.errorcode[error.errno]}"
    return "no error"


if __name__ == "__main__":
    print(globals()[sys.argv[1]](*sys.argv[2:]))
