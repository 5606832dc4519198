"""Compare an upload through the API with curl to a plain TLS server on the same node.

Needs about four times SIZE of free space in /var/tmp. Every receiver syncs the file before it replies.
"""

import argparse
import json
import os
import ssl
import sys
import tempfile
import threading
import time
from collections.abc import Iterator
from http.server import BaseHTTPRequestHandler, HTTPServer
from pathlib import Path

from benchlib import DATA_SERVER, Result, output, script, start_lab

RATIO_MIN = 0.7
MEMORY_MIB_MAX = 100
MIB = 1 << 20
API = "https://127.0.0.1:7443/v1/volumes/Volume1"


def ask(*words: object) -> str:
    return output(*words).strip()


def curl(*words: object) -> str:
    return ask("curl", "--silent", "--show-error", "--fail", "--insecure", "--noproxy", "*", *words)


def start_plain_server(scratch: Path, targets: dict[str, Path]) -> str:
    """Serve PUT for each URL path in `targets`, and return the server's URL."""

    class Receiver(BaseHTTPRequestHandler):
        protocol_version = "HTTP/1.1"

        def do_PUT(self) -> None:
            left, buffer = int(self.headers["Content-Length"]), memoryview(bytearray(MIB))
            with targets[self.path].open("wb") as file:
                while left and (count := self.rfile.readinto(buffer[:left])):
                    left -= file.write(buffer[:count])
                file.flush()
                os.fsync(file)
            self.send_response_only(204)
            self.end_headers()

    key, certificate = scratch / "key", scratch / "certificate"
    ask("openssl", "genpkey", "-algorithm", "ed25519", "-out", key)
    ask("openssl", "req", "-x509", "-key", key, "-subj", "/CN=bench", "-out", certificate)
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain(certificate, key)
    server = HTTPServer(("127.0.0.1", 0), Receiver)
    server.socket = context.wrap_socket(server.socket, server_side=True)
    threading.Thread(target=server.serve_forever, daemon=True).start()
    return f"https://127.0.0.1:{server.server_port}"


def upload(source: Path, name: str, credential: str) -> None:
    spec = json.dumps({"path": name, "size_bytes": source.stat().st_size})
    started = json.loads(curl("-H", credential, "-d", spec, f"{API}/uploads"))
    curl("-H", credential, "-T", source, f"{API}/uploads/{started['id']}")


def peak_memory_mib(program: str) -> float:
    """A lab node has its own PID namespace, so this finds the process of this node."""
    status = Path("/proc", ask("pgrep", "-x", program), "status").read_text()
    return int(status.partition("VmHWM:")[2].split()[0]) / 1024


def measure(csvctl: Path, source: Path, rounds: int) -> dict[str, list[float]]:
    """Return the MiB/s of each receiver in each round. Runs on a node."""
    ask(csvctl, "web", "enable")
    credential = "Authorization: Bearer " + ask(csvctl, "token", "create", "bench", "--role", "administer")
    root = curl("-H", credential, "--retry", 6, "--retry-all-errors", "--no-show-error", f"{API}/files")
    on_volume = Path(json.loads(root)["absolute_path"], "copy")
    targets = {"/api": on_volume, "/volume": on_volume, "/local": source.with_name("copy")}
    plain = start_plain_server(source.parent, targets)
    rates: dict[str, list[float]] = {name: [] for name in targets}
    for number in range(rounds):
        for name in reversed(targets) if number % 2 else targets:
            begun = time.monotonic()
            if name == "/api":
                upload(source, on_volume.name, credential)
            else:
                curl("-T", source, plain + name)
            rates[name].append(source.stat().st_size / MIB / (time.monotonic() - begun))
            # cmp alone would read the volume, which has no page cache, in 4 KiB pieces.
            ask("sh", "-c", 'dd if="$1" bs=4M status=none | cmp "$0"', source, targets[name])
            targets[name].unlink()
            ask("sync", targets[name].parent)
    return rates


def add_arguments(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("size", nargs="?", default="4G", help="size of the file (default: 4G)")
    parser.add_argument("--rounds", type=int, default=3, choices=range(1, 10))


def run(args: argparse.Namespace) -> Iterator[Result]:
    size_mib = max(1, int(ask("numfmt", "--from=iec", args.size)) // MIB)
    # The space of a deleted copy is not free immediately.
    shape = ["--size", f"{size_mib * 9 // 4 + 512}M", "--prealloc"]
    with (
        tempfile.TemporaryDirectory(dir="/var/tmp") as scratch,
        start_lab(args.programs, "upload", *shape) as lab,
    ):
        source = Path(scratch, "source")
        ask(
            "dd", "if=/dev/urandom", f"of={source}", "bs=1M", f"count={size_mib}", "conv=fsync", "status=none"
        )
        on_node = [*lab.enter(DATA_SERVER), *script("bench_upload.py"), lab.csvctl, source, args.rounds]
        rates, memory_mib = json.loads(ask(*on_node))
    yield Result("API to the volume (MiB/s)", rates["/api"])
    for name, label, limit in [("/volume", "the volume", RATIO_MIN), ("/local", "a local disk", None)]:
        yield Result(f"plain TLS to {label} (MiB/s)", rates[name])
        ratios = [api / plain for api, plain in zip(rates["/api"], rates[name], strict=True)]
        yield Result("  the API, as a fraction", ratios, at_least=limit)
    yield Result("peak memory of csv-web (MiB)", [memory_mib], at_most=MEMORY_MIB_MAX)


if __name__ == "__main__":
    measured = measure(Path(sys.argv[1]), Path(sys.argv[2]), int(sys.argv[3]))
    print(json.dumps([measured, peak_memory_mib("csv-web")]))
