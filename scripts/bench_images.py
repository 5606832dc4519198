"""Builds aged images and does I/O on them. The benchmarks run this file where the images are.

bench_images.py build NAME:EXTENTS:STRIDE...   creates images with one block in every STRIDE bytes
bench_images.py serve                          calls a method of `Session` for each JSON line of its input
"""

import ctypes
import ctypes.util
import json
import mmap
import os
import random
import struct
import sys
import threading
import time
from array import array
from concurrent.futures import Future, ThreadPoolExecutor
from dataclasses import dataclass

BLOCK = 4096
DEPTH, BULK_DEPTH = 16, 128
# The kernel's struct iocb, of which these are set: opcode, descriptor, buffer, length and offset.
IOCB = struct.Struct("=16xH2xIQQq16x")
# struct io_event has four words, and the third is the result.
EVENT_WORDS, EVENT_RESULT = 4, 2


def checked(result: int) -> int:
    if result < 0:
        raise OSError(-result, os.strerror(-result))
    return result


class Queue:
    """Asynchronous direct I/O. Neither fio nor qemu-img can pick random extents of files that stay open."""

    def __init__(self) -> None:
        self.libaio = ctypes.CDLL(ctypes.util.find_library("aio") or "libaio.so.1t64")
        self.context = ctypes.c_void_p()
        checked(self.libaio.io_setup(BULK_DEPTH, ctypes.byref(self.context)))
        self.buffer = mmap.mmap(-1, BLOCK)
        self.buffer.write(os.urandom(BLOCK))

    def run(self, blocks: list[tuple[int, int]], is_write: bool, depth: int) -> float:
        """Transfer a block at each (descriptor, offset), and return the rate. Preparation is not timed."""
        buffer = ctypes.addressof(ctypes.c_char.from_buffer(self.buffer))
        requests = array("B", b"".join(IOCB.pack(is_write, fd, buffer, BLOCK, at) for fd, at in blocks))
        start, length = requests.buffer_info()
        pointers = array("Q", range(start, start + length, IOCB.size))
        events = array("q", [0]) * (EVENT_WORDS * len(blocks))
        first_pointer, first_event = pointers.buffer_info()[0], events.buffer_info()[0]
        submitted = completed = 0
        long, begun = ctypes.c_long, time.monotonic()
        while completed < len(blocks):
            if room := min(completed + depth, len(blocks)) - submitted:
                batch = ctypes.c_void_p(first_pointer + 8 * submitted)
                submitted += checked(self.libaio.io_submit(self.context, long(room), batch))
            free = ctypes.c_void_p(first_event + 8 * EVENT_WORDS * completed)
            completed += checked(self.libaio.io_getevents(self.context, long(1), long(depth), free, None))
        seconds = time.monotonic() - begun
        if checked(min(events[EVENT_RESULT::EVENT_WORDS])) != BLOCK:
            raise OSError("a transfer was shorter than one block")
        return len(blocks) / seconds


@dataclass
class Image:
    fd: int
    offsets: range

    @staticmethod
    def open(spec: str, flags: int = 0) -> "Image":
        name, extents, stride = spec.split(":")
        fd = os.open(name, os.O_RDWR | os.O_DIRECT | flags, 0o644)
        return Image(fd, range(0, int(extents) * int(stride), int(stride)))

    def write(self, queue: Queue, step: int = 1) -> None:
        queue.run([(self.fd, at) for at in self.offsets[::step]], True, BULK_DEPTH)
        os.fsync(self.fd)


def build(specs: list[str]) -> None:
    queue = Queue()
    for spec in specs:
        image = Image.open(spec, os.O_CREAT | os.O_EXCL)
        os.ftruncate(image.fd, image.offsets.stop)
        if image.offsets.step == BLOCK:
            for at in image.offsets[::BULK_DEPTH]:
                os.pwritev(image.fd, [queue.buffer] * BULK_DEPTH, at)
        else:
            image.write(queue)
        os.close(image.fd)


class Session:
    """Keeps named sets of images open, as running VMs do."""

    def __init__(self) -> None:
        self.queue = Queue()
        self.sets: dict[str, list[Image]] = {}
        self.is_stopping = threading.Event()
        self.probe: Future[float] = Future()

    def open(self, name: str, specs: list[str]) -> None:
        self.sets[name] = [Image.open(spec) for spec in specs]

    def close(self, name: str) -> None:
        for image in self.sets.pop(name):
            os.close(image.fd)

    def rewrite(self, name: str, step: int) -> None:
        for image in self.sets[name]:
            image.write(self.queue, step)

    def iops(self, name: str, is_write: bool, count: int) -> float:
        images = random.choices(self.sets[name], k=count)
        return self.queue.run([(image.fd, random.choice(image.offsets)) for image in images], is_write, DEPTH)

    def write_latencies(self, name: str) -> list[list[float]]:
        """Write each block once. The images take turns, so other load affects them alike."""
        images = self.sets[name]
        seconds: list[list[float]] = [[] for _ in images]
        for at in images[0].offsets:
            for image, samples in zip(images, seconds, strict=True):
                samples.append(1 / self.queue.run([(image.fd, at)], True, 1))
        return seconds

    def start_probe(self, path: str) -> None:
        """Keep creating, writing, syncing and removing a file, which needs the coordinator and the LUN."""

        def use_file() -> float:
            begun = time.monotonic()
            with open(path, "xb", buffering=0) as file:
                file.write(bytes(BLOCK))
                os.fsync(file)
            os.unlink(path)
            return time.monotonic() - begun

        def repeat() -> float:
            longest = 0.0
            while not self.is_stopping.wait(0.01):
                longest = max(longest, use_file())
            return max(longest, use_file())

        use_file()
        self.is_stopping.clear()
        self.probe = ThreadPoolExecutor(1).submit(repeat)

    def stop_probe(self) -> float:
        """Return the longest time that one use of the file took."""
        self.is_stopping.set()
        return self.probe.result()


def serve() -> None:
    session = Session()
    try:
        for line in sys.stdin:
            method, *arguments = json.loads(line)
            print(json.dumps(getattr(session, method)(*arguments)), flush=True)
    finally:
        session.is_stopping.set()


if __name__ == "__main__":
    match sys.argv[1:]:
        case ["build", *images]:
            build(images)
        case ["serve"]:
            serve()
        case _:
            sys.exit(__doc__)
