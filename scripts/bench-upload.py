#!/usr/bin/env python3
"""Compare an upload through the API with curl to a plain TLS server on the same node.

Runs as root in a lab of its own, and needs about four times SIZE of free space in /var/tmp. Every
receiver syncs the file before it replies. Exits with 1 if the API misses a target.
"""

import argparse
import json
import os
import shutil
import ssl
import statistics
import subprocess
import sys
import tempfile
import threading
import time
from http.server import BaseHTTPRequestHandler, HTTPServer
from pathlib import Path

RATIO_MIN = 0.7
MEMORY_MIB_MAX = 100
MIB = 1 << 20
API = "https://127.0.0.1:7443/v1/volumes/Volume1"


def run(*words: object) -> str:
    return subprocess.check_output([str(word) for word in words], text=True, timeout=1800).strip()


def curl(*words: object) -> str:
    return run("curl", "--silent", "--show-error", "--fail", "--insecure", "--noproxy", "*", *words)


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
    run("openssl", "genpkey", "-algorithm", "ed25519", "-out", key)
    run("openssl", "req", "-x509", "-key", key, "-subj", "/CN=bench", "-out", certificate)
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
    status = Path("/proc", run("pgrep", "-x", program), "status").read_text()
    return int(status.partition("VmHWM:")[2].split()[0]) / 1024


def measure(csvctl: Path, source: Path, rounds: int) -> dict[str, list[float]]:
    """Return the MiB/s of each receiver in each round. Runs on a node."""
    run(csvctl, "web", "enable")
    credential = "Authorization: Bearer " + run(csvctl, "token", "create", "bench", "--role", "administer")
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
            run("sh", "-c", 'dd if="$1" bs=4M status=none | cmp "$0"', source, targets[name])
            targets[name].unlink()
            run("sync", targets[name].parent)
    return rates


def report(rates: dict[str, list[float]]) -> bool:
    labels = {
        "/api": "API to the volume",
        "/volume": "plain TLS to the volume",
        "/local": "plain TLS to a local disk",
    }
    for name, label in labels.items():
        print(f"{label:26}", *(f"{rate:6.0f}" for rate in rates[name]), "MiB/s")
    volume, local = (
        statistics.median(api / plain for api, plain in zip(rates["/api"], rates[name], strict=True))
        for name in ["/volume", "/local"]
    )
    memory_mib = peak_memory_mib("csv-web")
    print(f"median ratio, same volume: {volume:.2f} (target: {RATIO_MIN} or more)")
    print(f"median ratio, local disk:  {local:.2f}")
    print(f"peak memory of csv-web:    {memory_mib:.0f} MiB (target: under {MEMORY_MIB_MAX})")
    return volume >= RATIO_MIN and memory_mib < MEMORY_MIB_MAX


def run_in_lab(csvctl: Path, size: str, rounds: int) -> int:
    size_mib = max(1, int(run("numfmt", "--from=iec", size)) // MIB)
    lab = ["--name", f"upload{os.getpid()}"]
    with tempfile.TemporaryDirectory(dir="/var/tmp") as scratch:
        source = Path(scratch, "source")
        run(
            "dd", "if=/dev/urandom", f"of={source}", "bs=1M", f"count={size_mib}", "conv=fsync", "status=none"
        )
        # The space of a deleted copy is not free immediately.
        run(csvctl, "lab", "up", *lab, "--size", f"{size_mib * 9 // 4 + 512}M", "--prealloc")
        try:
            again = [sys.executable, str(Path(__file__).resolve()), str(csvctl.parent), f"--rounds={rounds}"]
            return subprocess.call([csvctl, "lab", "exec", *lab, "n1", "--", *again, f"--source={source}"])
        finally:
            run(csvctl, "lab", "down", *lab)


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("programs", type=Path, help="directory of the programs, such as target/release")
    parser.add_argument("size", nargs="?", default="4G", help="size of the file (default: 4G)")
    parser.add_argument("--rounds", type=int, default=3, choices=range(1, 10))
    parser.add_argument("--source", type=Path, help=argparse.SUPPRESS)
    args = parser.parse_args()
    csvctl = args.programs.resolve() / "csvctl"
    if not shutil.which(csvctl):
        parser.error(f"{csvctl} does not exist; run `make build` first")
    if args.source:
        return 0 if report(measure(csvctl, args.source, args.rounds)) else 1
    return run_in_lab(csvctl, args.size, args.rounds)


if __name__ == "__main__":
    sys.exit(main())
