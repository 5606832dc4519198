"""csvctl on a workstation, with --url and a token."""

import json
import subprocess

import pytest
from lab import CSVCTL, DEADLINE_S, ctl, on, until


@pytest.fixture
def remote(web, tmp_path):
    def run(line, role="administer", status=0, trusted=True):
        token = tmp_path / "token"
        token.write_text(f"\ufeff{web.tokens[role]} \r\n")
        options = ["--url", f"https://{web.addresses['n3']}:7443/", "--token-file", token]
        options += ["--config", tmp_path / "missing", *(["--ca-file", web.trusted] if trusted else [])]
        ended = subprocess.run(
            [CSVCTL, *options, *line.split()], capture_output=True, text=True, timeout=DEADLINE_S, env={}
        )
        assert ended.returncode == status, f"{line}: {ended.stdout}{ended.stderr}"
        return ended.stderr if status else ended.stdout

    return run


def test_a_vm_is_managed_from_a_workstation(remote):
    image = "/ClusterStorage/Volume1/remote.img"
    remote(f"disk create --sparse {image} 64M")
    assert "already exists" in remote(f"disk create --sparse {image} 64M", status=1)
    assert "absolute" in remote("vm add far --disk remote.img", status=1)
    remote(f"vm add far --disk {image} --memory 32M --set accelerator=tcg --node n1")
    assert "needs the role operate" in remote("vm start far", "read", status=1)
    assert "running on n1" in remote("vm start far", "operate")
    remote("vm control far pause", "operate")
    assert "needs the role administer" in remote("vm control far screendump", "operate", status=1)
    shown = json.loads(remote("--json vm show far", "read"))
    assert (shown["state"], shown["guest"], shown["properties_with_defaults"]) == ("paused", None, [])
    remote("vm stop far --kill", "operate")
    until(lambda: json.loads(remote("--json vm list")) == json.loads(ctl("--json", "vm", "list")))
    remote("vm remove far")
    on("n1", "rm", image)


def test_results_reach_the_workstation(remote, tmp_path):
    assert "no damage found" in remote("volume check Volume1")
    (line,) = remote("--json volume trim Volume1").splitlines()
    assert json.loads(line)["volume"] == "Volume1"
    remote(f"cluster backup {tmp_path}/backup")
    assert (tmp_path / "backup").read_text().startswith('{"csvfs_backup":1')


def test_what_is_unsafe_from_a_workstation_is_refused(remote):
    assert "--ca-file" in remote("node list", trusted=False, status=1)
    assert "/dev/disk/by-id" in remote("volume create --name W --lun /dev/missing", status=1)
    assert "without --url" in remote("node stop", status=1)
