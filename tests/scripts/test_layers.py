"""Checks that the folders of a crate import in one direction. Tests may import anything."""

import re
import unittest
from pathlib import Path

CRATES = Path(__file__).resolve().parents[2] / "crates"
LAYERS = {
    "tasks": "node runner snapshots config watch volumes vms backups sites removed schedules",
    "vm": "verb attributes bridge guest_stats hang lost_writes need pause stall stable template reply agent devices images disk_move "
    "qemu files libvirt fit vm_copy references chain",
    "csvd": "node consensus network san supervisor volumes witness groups membership admin",
}
TESTS = re.compile(r"\b(tests|testbed|\w*model|\w+_tests)\b")


def imported(file):
    source = re.sub(r"//.*", "", file.read_text().split("#[cfg(test)]\nmod tests {")[0])
    groups = " ".join(re.findall(r"crate::\{([^;]*);", source))
    return {*re.findall(r"crate::(\w+)", source), *re.findall(r"(?<![:\w])\w+", groups)}


class LayerTests(unittest.TestCase):
    def test_no_folder_imports_a_later_one(self):
        for crate, layers in LAYERS.items():
            source, order = CRATES / crate / "src", layers.split()
            modules = {path.stem for path in source.iterdir()}
            for at, folder in enumerate(order):
                found = [*source.glob(f"{folder}.rs"), *(source / folder).rglob("*.rs")]
                files = [file for file in found if not TESTS.search(str(file.relative_to(source)))]
                self.assertTrue(files, folder)
                for file in files:
                    self.assertEqual(imported(file) & modules - set(order[: at + 1]), set(), file)
