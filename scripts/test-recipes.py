#!/usr/bin/env python3
"""Run the commands of docs/recipes.md: import a Debian OVA, boot it, and restore a file from its backups.

Runs as root in a lab of its own, which has no route to the outside. Needs 8 GiB in /var/tmp, and no KVM.
"""

import argparse
import hashlib
import json
import re
import shutil
import sys
import tarfile
import tempfile
import time
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass
from pathlib import Path

from benchlib import DATA_SERVER, VOLUME, Failure, Lab, output, start_lab

ROOT = Path(__file__).resolve().parent.parent
PAGE, BUILDER, CACHE = ROOT / "docs/recipes.md", ROOT / "scripts/debian-image.sh", ROOT / "target/recipes"
PAGE_VM, PAGE_BACKUP = "web1", "20270104T013000Z-3f9a.0.qcow2"
ROOT_PARTITION = "?offset=1048576"
# These differ from the defaults of `csvctl vm add`.
MEMORY_MIB, CPUS, MACS = 768, 2, ["00:50:56:00:00:01", "00:50:56:00:00:02"]
DATA = "second-disk"
BOOT_MAX_S = 600
BEGUN = time.monotonic()

# Each boot changes the file that the recipes restore.
RC_LOCAL = f"""#!/bin/sh
head -c 300000 /dev/urandom | base64 >/etc/motd
sync
echo guest: $(sha256sum </etc/motd | cut -c-64) $(nproc) $(head -c {len(DATA)} /dev/vdb) \\
    $(cat /sys/class/net/e*/address) done >/dev/ttyS0
"""


def log(text: str) -> None:
    print(f"{time.monotonic() - BEGUN:6.0f} s  {text}", flush=True)


def require(condition: object, problem: str) -> None:
    if not condition:
        raise Failure(problem)


def sha256(path: Path) -> str:
    with path.open("rb") as file:
        return hashlib.file_digest(file, "sha256").hexdigest()


def debian_image() -> Path:
    image = CACHE / f"debian-{sha256(BUILDER)[:12]}.img"
    if not image.exists():
        shutil.rmtree(CACHE, ignore_errors=True)
        CACHE.mkdir(parents=True)
        output(BUILDER, image)
    return image


@contextmanager
def appliance_environment(image: Path, work: Path) -> Iterator[list[str]]:
    """libguestfs boots the image's kernel, because a container has none installed."""
    for directory in ("/boot", "/usr/lib/modules"):
        output("debugfs", "-R", f'rdump {directory} "{work}"', f"{image}{ROOT_PARTITION}")
    [modules] = (work / "modules").iterdir()
    with ExitStack() as cleanup:
        # supermin needs this directory even with SUPERMIN_MODULES.
        if not (host_modules := Path("/lib/modules")).exists():
            host_modules.mkdir()
            cleanup.callback(host_modules.rmdir)
        yield [
            f"SUPERMIN_KERNEL={work}/boot/vmlinuz-{modules.name}",
            f"SUPERMIN_MODULES={modules}",
            f"LIBGUESTFS_CACHEDIR={work}",
            f"TMPDIR={work}",
            "LIBGUESTFS_BACKEND=direct",
            # Some nested hosts have a /dev/kvm on which guests hang.
            "LIBGUESTFS_BACKEND_SETTINGS=force_tcg",
        ]


def ovf(disks: list[Path], firmware: str) -> str:
    """The parts of a VMware export that virt-v2v reads."""
    files = descriptions = ""
    items: list[dict[str, object]] = [
        {"ResourceType": 3, "VirtualQuantity": CPUS},
        {"ResourceType": 4, "VirtualQuantity": MEMORY_MIB, "AllocationUnits": "byte * 2^20"},
        {"ResourceType": 6, "ResourceSubType": "lsilogic", "InstanceID": 1},
    ]
    for n, disk in enumerate(disks):
        files += f'<File ovf:id="file{n}" ovf:href="{disk.name}"/>'
        descriptions += f'<Disk ovf:diskId="disk{n}" ovf:fileRef="file{n}"/>'
        items += [
            {"ResourceType": 17, "Parent": 1, "AddressOnParent": n, "HostResource": f"ovf:/disk/disk{n}"}
        ]
    for mac in MACS:
        items += [{"ResourceType": 10, "ResourceSubType": "VmxNet3", "Connection": "LAN", "Address": mac}]
    hardware = "".join(
        "<Item>" + "".join(f"<rasd:{key}>{value}</rasd:{key}>" for key, value in item.items()) + "</Item>"
        for item in items
    )
    return f"""<?xml version="1.0"?>
<Envelope xmlns="http://schemas.dmtf.org/ovf/envelope/1" xmlns:ovf="http://schemas.dmtf.org/ovf/envelope/1"
    xmlns:rasd="http://schemas.dmtf.org/wbem/wscim/1/cim-schema/2/CIM_ResourceAllocationSettingData"
    xmlns:vmw="http://www.vmware.com/schema/ovf">
  <References>{files}</References>
  <DiskSection>{descriptions}</DiskSection>
  <VirtualSystem ovf:id="exported"><Name>exported</Name><VirtualHardwareSection>
    {hardware}<vmw:Config vmw:key="firmware" vmw:value="{firmware}"/>
  </VirtualHardwareSection></VirtualSystem>
</Envelope>
"""


def build_ova(image: Path, ova: Path, firmware: str) -> None:
    with tempfile.TemporaryDirectory(dir=ova.parent) as directory:
        system, data, script, descriptor = (Path(directory, name) for name in ("a", "b", "rc", "vm.ovf"))
        output("cp", "--sparse=always", image, system)
        script.write_text(RC_LOCAL)
        script.chmod(0o755)
        output("debugfs", "-w", "-R", f'write "{script}" /etc/rc.local', f"{system}{ROOT_PARTITION}")
        data.write_bytes(DATA.encode().ljust(4 << 20, b"\0"))
        disks = [raw.with_suffix(".vmdk") for raw in (system, data)]
        for disk in disks:
            output(
                *"qemu-img convert -f raw -O vmdk -o subformat=streamOptimized".split(),
                disk.with_suffix(""),
                disk,
            )
        descriptor.write_text(ovf(disks, firmware))
        with tarfile.open(ova, "w", format=tarfile.USTAR_FORMAT) as archive:
            for path in (descriptor, *disks):
                archive.add(path, path.name)


@dataclass
class Recipes:
    lab: Lab
    work: Path
    environment: list[str]

    def run(self, name: str, replacements: dict[str, str]) -> None:
        """Run a block of the page, with its directories below the work directory."""
        block = re.search(rf"^```sh {name}\n(.*?)^```", PAGE.read_text(), re.MULTILINE | re.DOTALL)
        if not block:
            raise Failure(f"{PAGE} has no block `{name}`")
        commands = re.sub(r"/(?:mnt|srv)/", lambda path: f"{self.work}{path[0]}", block[1])
        for old, new in replacements.items():
            require(old in commands, f"the block `{name}` no longer contains `{old}`")
            commands = commands.replace(old, new)
        log(f"running the block `{name}`")
        output(*self.lab.enter(DATA_SERVER), "env", *self.environment, "bash", "-ec", f"exec >&2\n{commands}")

    def test_options(self, vm: str) -> list[str]:
        return ["--set=accelerator=tcg", f"--set=serial=file:{self.work}/{vm}.log"]

    def wait_for_boot(self, vm: str) -> str:
        """Check the hardware that the guest reports, and return the checksum of its file."""
        console, deadline = self.work / f"{vm}.log", time.monotonic() + BOOT_MAX_S
        while not (
            report := re.search(r"guest: (\w+) (.*) done", text := console.read_text(errors="replace"))
        ):
            require(time.monotonic() < deadline, f"{vm} did not boot:\n{text[-2000:]}")
            time.sleep(1)
        expected = " ".join([str(CPUS), DATA, *MACS])
        require(report[2] == expected, f"{vm} reports the hardware `{report[2]}`, not `{expected}`")
        log(f"{vm} has booted with {expected}")
        return report[1]

    def import_ova(self, vm: str, firmware: str, start: str) -> None:
        self.run("import", {f"{PAGE_VM}.ova": f"{firmware}.ova", PAGE_VM: vm, "--start": start})
        properties = self.lab.query("api", "GET", f"/v1/resources/{vm}")["properties"]
        found = int(properties["memory_mib"]), properties.get("firmware", "bios")
        expected = MEMORY_MIB, "uefi" if firmware == "efi" else "bios"
        require(found == expected, f"{vm} has the memory and firmware {found}, not {expected}")

    def back_up(self, vm: str, original: str) -> Path:
        """Return the backup's file for a disk."""
        backups = self.work / "mnt/backup"
        before = set(backups.glob(f"{vm}.*/*.json"))
        self.lab.ctl("vm", "backup", vm, "--to", str(backups))
        [manifest] = set(backups.glob(f"{vm}.*/*.json")) - before
        files = {
            each["original"]: each["file"] for each in json.loads(manifest.read_text())["backup"]["files"]
        }
        log(f"backed up {original} as {files[original]}")
        return manifest.with_name(files[original])

    def restore(self, block: str, vm: str, disk: Path, checksum: str) -> None:
        restored = self.work / "srv/restored/motd"
        before = {path: sha256(path) for path in disk.parent.iterdir()}
        self.run(block, {PAGE_VM: vm, PAGE_BACKUP: disk.name})
        require(sha256(restored) == checksum, f"the file from {disk} differs from the guest's")
        require(before == {path: sha256(path) for path in disk.parent.iterdir()}, "the backups have changed")
        restored.unlink()

    def check_chain(self, block: str, vm: str, original: str, first_checksum: str) -> str:
        """Back up a stopped VM, then again while it runs. Return the last checksum of its file."""
        full = self.back_up(vm, original)
        (self.work / f"{vm}.log").write_text("")
        self.lab.ctl("vm", "start", vm)
        checksum = self.wait_for_boot(vm)
        require(checksum != first_checksum, f"{vm} did not change its file")
        increment = self.back_up(vm, original)
        self.lab.ctl("vm", "stop", vm, "--kill")
        require(full.name in output("qemu-img", "info", increment), f"{increment} is not incremental")
        self.restore(block, vm, increment, checksum)
        self.restore(block, vm, full, first_checksum)
        return checksum


def test(programs: Path, work: Path) -> None:
    for directory in ("mnt/backup", "srv/export", "srv/restored"):
        (work / directory).mkdir(parents=True)
    image = debian_image()
    log("building the OVAs")
    for firmware in ("bios", "efi"):
        build_ova(image, work / f"srv/export/{firmware}.ova", firmware)
    with start_lab(programs, "recipes", "--nodes=1") as lab, appliance_environment(image, work) as variables:
        recipes = Recipes(lab, work, variables)
        lab.sh("ip link add br0 up type bridge")
        recipes.import_ova("web1", "bios", " ".join([*recipes.test_options("web1"), "--start"]))
        checksum = recipes.wait_for_boot("web1")
        lab.ctl("vm", "stop", "web1", "--kill")
        checksum = recipes.check_chain("restore-raw", "web1", f"{VOLUME}/web1/web1-sda", checksum)

        lab.sh("qemu-img convert -f raw -O qcow2 web1/web1-sda web2.qcow2; cp web1/web1-sdb web2.img")
        options = [f"--disk={VOLUME}/web2.qcow2", f"--disk={VOLUME}/web2.img"]
        options += [f"--set=nic{n or ''}=tap,bridge=br0,mac={mac}" for n, mac in enumerate(MACS)]
        lab.ctl("vm", "add", "web2", f"--cpus={CPUS}", *options, *recipes.test_options("web2"))
        recipes.check_chain("restore-qcow2", "web2", f"{VOLUME}/web2.qcow2", checksum)

        # The image has no UEFI boot loader, so this checks only the VM's definition.
        recipes.import_ova("web3", "efi", "")


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("programs", type=Path, help="directory of the programs, such as target/release")
    args = parser.parse_args()
    with tempfile.TemporaryDirectory(prefix="csv-recipes.", dir="/var/tmp") as work:
        try:
            test(args.programs, Path(work))
        except Failure as failure:
            log(f"FAILED: {failure}")
            return 1
    log("passed")
    return 0


if __name__ == "__main__":
    sys.exit(main())
