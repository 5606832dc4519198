"""Tests the scripts behind `make`, with stand-ins for the programs that would change the host."""

import os
import shutil
import subprocess
import tempfile
import unittest
from pathlib import Path

SCRIPTS = Path(__file__).resolve().parents[2] / "scripts"


class Case(unittest.TestCase):
    def setUp(self):
        self.dir = Path(self.enterContext(tempfile.TemporaryDirectory()))
        shutil.copytree(SCRIPTS, self.dir / "scripts")
        (self.dir / "bin").mkdir()
        self.env = {**os.environ, "PATH": f"{self.dir}/bin:{os.environ['PATH']}", "MAKEFLAGS": ""}

    def fake(self, name, body):
        (self.dir / "bin" / name).write_text(f"#!/bin/sh\n{body}\n")
        (self.dir / "bin" / name).chmod(0o755)

    def run_script(self, *command):
        ended = subprocess.run(command, cwd=self.dir, env=self.env, capture_output=True, text=True, check=False)
        return ended.returncode, ended.stdout + ended.stderr


class UpgradeCheckTests(Case):
    def check(self, level, *programs):
        proc = Path(tempfile.mkdtemp(dir=self.dir))
        for pid, program in enumerate(programs, 100):
            (proc / str(pid)).mkdir()
            (proc / str(pid) / "exe").symlink_to(f"/usr/libexec/csvfs/{program}")
        self.fake("csvctl", f"""echo '{{"feature_level": {level}}}'""" if level else "exit 1")
        self.env["CSV_PROC"] = str(proc)
        return self.run_script("sh", "-e", SCRIPTS.parent / "packaging/check-upgrade.sh")

    def test_a_current_or_stopped_node_is_upgraded(self):
        self.assertEqual(self.check(11, "csvd", "csvfs", "csv-rhs"), (0, ""))
        self.assertEqual(self.check(None), (0, ""))

    def test_a_serving_node_of_a_low_or_unknown_level_is_refused(self):
        for level in (10, None):
            status, text = self.check(level, "csvd", "csvfs")
            self.assertEqual(status, 1)
            self.assertIn("csvctl cluster update-level", text)

    def test_a_process_of_an_older_package_is_named(self):
        status, text = self.check(11, "csvd", "csvfs.dpkg-new (deleted)")
        self.assertEqual(status, 1)
        self.assertIn("older than the installed package: csvfs.", text)


class ReportTests(Case):
    PASSED = "        PASS [   0.1s] (1/2) lib first\n"
    FAILED = "        FAIL [   0.1s] (2/2) lib second\n"
    SKIP = "    thread 'second' (7) panicked at lib.rs:1:1:\n    SKIPPED: needs root\n"
    PANIC = "    thread 'worker' (8) panicked at lib.rs:2:1:\n    wrong data\n"
    SUMMARY = "     Summary [   0.2s] 2 tests run: 1 passed, 1 failed, 9 skipped\n"

    def report(self, output, status=100):
        command = ["sh", "-c", f'printf %s "$0"; exit {status}', self.PASSED + output]
        status, _ = self.run_script("scripts/report-tests.py", "report", *command)
        return status, (self.dir / "report").read_text()

    def test_a_skip_is_neither_passed_nor_failed(self):
        expected = (0, "1 passed, 0 failed, 1 skipped\n1 skipped: needs root\n")
        self.assertEqual(self.report(self.FAILED + self.SKIP + self.SUMMARY), expected)

    def test_a_skip_hides_no_failure(self):
        timeout = self.FAILED.replace("   FAIL", "TIMEOUT")
        for output in (self.FAILED + "    SKIPPED: printed\n", self.FAILED + self.PANIC + self.SKIP, timeout + self.SKIP):
            status, report = self.report(output + self.SUMMARY)
            self.assertEqual((status, report.splitlines()[0]), (1, "1 passed, 1 failed, 0 skipped"))

    def test_an_incomplete_run_fails(self):
        skipped = self.FAILED + self.SKIP
        cancelled = self.SUMMARY.replace("2 tests", "2/5 tests")
        for output, status in ((skipped, 100), (skipped + cancelled, 100), (skipped + self.SUMMARY, 101), ("", 0)):
            self.assertEqual(self.report(output, status)[0], 1, output)


class TestRelease(Case):
    def test_it_resumes_until_the_sources_change(self):
        self.fake("git", '[ "$1" != diff ] || cat change')
        self.fake(
            "make",
            """echo $2 >>runs
            case $2 in
                bad) test -e fixed ;;
                unable) printf "thread 'a' panicked at b:\\nSKIPPED: no root\\ntest result: FAILED. 0 passed; 1 failed\\n"; exit 2 ;;
            esac""",
        )

        def run(change):
            (self.dir / "change").write_text(change)
            (self.dir / "runs").write_text("")
            status, text = self.run_script("scripts/test-release.sh", "good", "bad", "unable")
            return status, (self.dir / "runs").read_text().split(), [row.split()[1] for row in text.splitlines()[-3:]]

        self.assertEqual(run("a"), (1, ["good", "bad", "unable"], ["passed", "FAILED", "skipped"]))
        (self.dir / "fixed").touch()
        self.assertEqual(run("a"), (0, ["bad", "unable"], ["passed", "passed", "skipped"]))
        self.assertEqual(run("b")[1], ["good", "bad", "unable"])

    def test_a_skipped_file_or_subtest_of_prove_is_reported(self):
        self.fake("git", "true")
        self.fake(
            "make",
            """case $2 in
                file) echo "cluster.t .. skipped: SKIPPED: no tree" ;;
                subtest) echo "ok 7 # skip SKIPPED: no pve-qemu" ;;
            esac
            echo Result: PASS""",
        )
        _, text = self.run_script("scripts/test-release.sh", "file", "subtest", "whole")
        self.assertEqual(["parts skipped" in row for row in text.splitlines()[-3:]], [True, True, False])


class CheckHost(Case):
    def setUp(self):
        super().setUp()
        self.fake("sudo", 'exec "$@"')
        self.fake("unshare", "exit 1")

    def test_each_obstacle_is_named(self):
        self.fake("uname", "echo 6.1.0-40-amd64")
        status, text = self.run_script("scripts/check-host.sh", "0")
        self.assertEqual(status, 3)
        self.assertRegex(text, r"(?s)6\.1\.0-40-amd64 is too old.*cannot create namespaces")

    def test_a_full_disk_stops_the_build(self):
        self.fake("uname", "echo 6.12.1")
        self.fake("df", "echo 1000")
        status, text = self.run_script("scripts/check-host.sh", "5")
        self.assertEqual(status, 1)
        self.assertIn("the build needs 5 GiB", text)
        self.assertNotIn("too old", text)


class AptInstall(Case):
    def requested(self, qemu_utils, *packages):
        """The packages that apt is asked to install on a host with that version of qemu-utils."""
        self.fake("dpkg-query", f"echo qemu-utils {qemu_utils}")
        self.fake("apt-get", """case "$*" in *--simulate*) echo "$*" | sed 's/.*--no-install-recommends//' >requested ;; esac""")
        script = '. scripts/apt.sh; os_release() { echo stable; }; as_root() { :; }; apt_prepare; apt_install "$@"'
        status, text = self.run_script("bash", "-c", script, "bash", *packages)
        self.assertEqual(status, 0, text)
        return (self.dir / "requested").read_text().split()

    def test_glusterfs_comes_from_where_qemu_does(self):
        packages = ["glusterfs-client", "glusterfs-server", "ocfs2-tools"]
        self.assertEqual(self.requested("1:7.2+dfsg-7", *packages), packages)
        backported = ["glusterfs-client/stable-backports", "glusterfs-server/stable-backports", "ocfs2-tools"]
        self.assertEqual(self.requested("1:10.0.2+ds-2~bpo12+1", *packages), backported)


class DepsWithoutApt(Case):
    def setUp(self):
        super().setUp()
        for name in ("dirname", "realpath", "grep", "sort", "true"):
            (self.dir / "bin" / name).symlink_to(shutil.which(name))
        for name in ("mkdir", "tee", "rm"):
            self.fake(name, f'echo {name} "$@" >>calls')
        self.fake("sudo", 'exec "$@"')
        self.env["PATH"] = str(self.dir / "bin")
        (self.dir / "scripts/packages.txt").write_text("a,b grep x y\nb absent-one x one\nc absent-two x two\n")

    def test_dnf_installs_only_what_the_group_lacks(self):
        self.fake("dnf", 'echo dnf "$@" >>calls')
        self.assertEqual(self.run_script("scripts/deps.sh", "b"), (0, "deps: installing one\n"))
        self.assertRegex((self.dir / "calls").read_text(), r"tee (\S+preset)\ndnf install( --\S+)+ one\nrm \1\n$")

    @unittest.skipIf(shutil.which("dnf", path="/usr/sbin"), "the script would find the host's dnf")
    def test_other_systems_are_told_what_is_missing(self):
        self.assertEqual(self.run_script("scripts/deps.sh", "a"), (0, ""))
        status, text = self.run_script("scripts/deps.sh", "b", "c")
        self.assertEqual(status, 1)
        self.assertTrue(text.endswith(": absent-one absent-two\n"), text)
