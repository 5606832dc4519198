#!/usr/bin/env python3
"""Deploy Debian guests with the real cloud-init from a template, and restore one on another cluster.

Runs as root in labs of its own, which have no route to the outside. Needs 6 GiB in /var/tmp, and no KVM.
"""

import argparse
import gzip
import subprocess
import sys
import tempfile
import time
from dataclasses import dataclass
from pathlib import Path

from benchlib import DATA_SERVER, VOLUME, Failure, Lab, output, start_lab

BUILDER = Path(__file__).resolve().with_name("debian-image.sh")
PACKAGES = ["cloud-init", "openssh-server", "ifupdown", "isc-dhcp-client", "sudo"]
BOOT_MAX_S = 900
USER_DATA = "\ufeff#cloud-config\r\nwrite_files:\r\n- {path: /etc/greeting, content: 'hello $USER'}\r\n"
DISK_DATA = "fs_setup:\n- {device: /dev/vdb, filesystem: ext4}\nmounts:\n- [/dev/vdb, /srv]\n"
REPORT = "cloud-init status --wait >/dev/null; hostname; cut -d' ' -f2 /etc/ssh/ssh_host_ed25519_key.pub; cat /etc/greeting"
# Debian has a group of this name, as Ubuntu has one named admin.
USER = "operator"
BEGUN = time.monotonic()


def log(text: str) -> None:
    print(f"{time.monotonic() - BEGUN:6.0f} s  {text}", flush=True)


@dataclass
class Site:
    lab: Lab
    work: Path

    def add_bridge(self) -> None:
        self.lab.sh("ip link add br0 up type bridge; ip address add 10.77.0.1/24 dev br0")

    def run(self, user: str, address: str, script: str) -> str:
        """Log in with the deployed key as soon as the guest permits it."""
        options = [
            "StrictHostKeyChecking=no",
            "UserKnownHostsFile=/dev/null",
            "BatchMode=yes",
            "ConnectTimeout=60",
        ]
        ssh = ["ssh", "-F", "none", "-i", f"{self.work}/key", *(f"-o{each}" for each in options)]
        command = [*self.lab.enter(DATA_SERVER), *ssh, f"{user}@{address}", script]
        deadline = time.monotonic() + BOOT_MAX_S
        while (ran := subprocess.run(command, capture_output=True, text=True, timeout=BOOT_MAX_S)).returncode:
            if time.monotonic() > deadline:
                raise Failure(f"{user} cannot log in at {address}: {ran.stdout}{ran.stderr}")
            time.sleep(3)
        return ran.stdout

    def host_key(self, vm: str, user: str, address: str) -> str:
        """Also checks the guest's name and user data."""
        name, key, greeting = self.run(user, address, REPORT).splitlines()
        if (name, greeting) != (vm, "hello $USER"):
            raise Failure(f"{vm} has the host name {name} and the file `{greeting}`")
        log(f"{vm} accepts {user} at {address} with the host key {key}")
        return key


def deploy_with_disk(site: Site) -> str:
    """Deploy a VM for root with compressed user data, which formats a disk that is added afterwards. Return its host key."""
    lab, work = site.lab, site.work
    (work / "user-data.gz").write_bytes(gzip.compress((USER_DATA + DISK_DATA).encode()))
    options = ["--user=root", "--address=10.77.0.21/24", f"--user-data={work}/user-data.gz"]
    lab.ctl("vm", "deploy", "debian", "db", *options)
    lab.ctl("vm", "add-disk", "db", f"{VOLUME}/db/data.img", "--size=64M", "--bus=virtio")
    lab.ctl("vm", "start", "db")
    key = site.host_key("db", "root", "10.77.0.21")
    mounted = site.run("root", "10.77.0.21", "lsblk --noheadings --raw --output=SIZE,FSTYPE,MOUNTPOINT /dev/vdb")
    if mounted != "64M ext4 /srv\n":
        raise Failure(f"/dev/vdb of db is not the formatted data disk, but `{mounted}`")
    log("db has formatted and mounted its added disk as /dev/vdb")
    lab.ctl("vm", "stop", "db")
    return key


def deploy(site: Site, image: Path) -> dict[str, str]:
    """Return each VM's host key. The template has booted once, so it has keys that its VMs must replace."""
    lab, work = site.lab, site.work
    lab.sh(f"cp --sparse=always {image} debian.img")
    settings = {
        "accelerator": "tcg",
        "nic": "tap,bridge=br0",
        "cloud_init": "true",
        "cloud_user": "ops",
        "cloud_address": "10.77.0.2/24",
        "cloud_ssh_keys": (work / "key.pub").read_text(),
        "cloud_user_data": USER_DATA,
    }
    options = [f"--set={name}={value}" for name, value in settings.items()]
    lab.ctl("vm", "add", "debian", f"--disk={VOLUME}/debian.img", "--memory=512", "--start", *options)
    keys = {"debian": site.host_key("debian", "ops", "10.77.0.2")}
    lab.ctl("vm", "stop", "debian")
    lab.ctl("vm", "template", "debian")
    keys["db"] = deploy_with_disk(site)
    options = [f"--user={USER}", f"--ssh-key={work}/key.pub", f"--user-data={work}/user-data"]
    lab.ctl("vm", "deploy", "debian", "web", "--count=2", "--address=10.77.0.11/24", "--start", *options)
    keys |= {f"web{number}": site.host_key(f"web{number}", USER, f"10.77.0.1{number}") for number in (1, 2)}
    if len(set(keys.values())) != len(keys):
        raise Failure(f"VMs share a host key: {keys}")
    return keys


def test(programs: Path, work: Path, image: Path) -> None:
    output("ssh-keygen", "-q", "-t", "ed25519", "-N", "", "-f", work / "key")
    (work / "user-data").write_text(USER_DATA, newline="")
    (backups := work / "backups").mkdir()
    with start_lab(programs, "templates", "--nodes=1") as lab:
        (site := Site(lab, work)).add_bridge()
        keys = deploy(site, image)
        lab.ctl("vm", "stop", "web2")
        lab.ctl("vm", "backup", "web2", "--to", str(backups))
    with start_lab(programs, "restored", "--nodes=1") as lab:
        (site := Site(lab, work)).add_bridge()
        lab.ctl("vm", "restore", "web2", "--from", str(backups))
        lab.ctl("vm", "start", "web2")
        if site.host_key("web2", USER, "10.77.0.12") != keys["web2"]:
            raise Failure("the restore has changed the host key of web2")


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("programs", type=Path, help="directory of the programs, such as target/release")
    parser.add_argument("--image", type=Path, help=f"an image from {BUILDER.name} [default: build one]")
    args = parser.parse_args()
    with tempfile.TemporaryDirectory(prefix="csv-templates.", dir="/var/tmp") as work:
        try:
            image = args.image or Path(work, "debian.img")
            if not args.image:
                output(BUILDER, image, *PACKAGES)
            test(args.programs, Path(work), image.resolve())
        except Failure as failure:
            log(f"FAILED: {failure}")
            return 1
    log("passed")
    return 0


if __name__ == "__main__":
    sys.exit(main())
