"""packaging/ansible/cluster.yml, on three machines that are in no cluster."""

import json
import os
import re
import sys

from lab import CLIENTS, CSVCTL, NAME, NODES, ROOT, ctl, local, on, run, until


def dissolve_cluster():
    ctl("volume", "offline", "Volume1")
    for node in ["n3", "n2"]:
        until(lambda: ctl("cluster", "leave", node=node) is not None)
    ctl("cluster", "destroy")


def test_the_playbook_makes_everything_and_then_changes_nothing(tmp_path):
    (lun,) = [lun["device"] for lun in local("/v1/luns") if "Machines" in lun["about"]]
    dissolve_cluster()
    for node in NODES:
        (tmp_path / node).write_text(
            f'#!/bin/sh\nexec {CSVCTL} lab exec --name {NAME} {node} -- {sys.executable} "$@"\n'
        )
        (tmp_path / node).chmod(0o755)
    hosts = {
        node: {"ansible_connection": "local", "ansible_python_interpreter": str(tmp_path / node)}
        for node in NODES
    }
    (tmp_path / "inventory.json").write_text(json.dumps({"nodes": {"hosts": hosts}}))
    env = dict(
        os.environ,
        ANSIBLE_HOME=tmp_path,
        ANSIBLE_REMOTE_TMP=tmp_path,
        ANSIBLE_PIPELINING="1",
        LC_ALL="C.UTF-8",
    )

    def play():
        small = {"lun": lun, "disk_mib": 64, "machine": {"memory_mib": "64", "accelerator": "tcg"}}
        options = ["-i", tmp_path / "inventory.json", "-e", json.dumps(small)]
        said = run(CLIENTS / "ansible-playbook", *options, ROOT / "packaging/ansible/cluster.yml", env=env)
        return [int(count) for count in re.findall(r"changed=(\d+)", said)]

    assert play() == [2, 1, 1]
    until(
        lambda: [local("/v1/cluster")[kind]["working"] for kind in ["nodes", "volumes", "vms"]] == [3, 1, 1]
    )

    def state():
        vm = local("/v1/vms/web")
        return vm["state"], vm["memory_mib"], local("/v1/vms/web/disks"), on("n1", "ls", "-R", "/ClusterStorage/")

    ctl("vm", "stop", "web", "--kill")
    ctl("vm", "set", "web", "--memory", "96")
    ctl("vm", "move-disk", "web", "disk", "--to", "/ClusterStorage/Machines/moved")
    ctl("vm", "resize-disk", "web", "disk", "72M")
    before = state()
    assert play() == [0, 0, 0]
    assert state() == before
