"""Report what the real cloud-init makes of seeds, for the test `differential` of the crate csv-vm.

Reads a JSON list of seeds, each a mapping from file names to texts, and prints a list of verdicts. PYTHONPATH must lead to cloud-init.
Only its parsers run: nothing is fetched, executed, or written outside a temporary directory.
"""

import copy
import inspect
import ipaddress
import json
import logging
import sys
import tempfile
from collections.abc import Iterator
from pathlib import Path
from typing import Any
from unittest import mock

from cloudinit import distros, handlers, helpers, net, ssh_util, user_data, util
from cloudinit.config import cc_users_groups
from cloudinit.handlers import (
    boot_hook,
    cloud_config,
    jinja_template,
    shell_script,
    shell_script_by_frequency,
)
from cloudinit.net import network_state
from cloudinit.sources import DataSourceNoCloud, normalize_pubkey_data

# Only netplan applies these, so cloud-init's own parser cannot judge them.
NETPLAN_ONLY = {"tunnels", "vrfs", "modems", "dummy-devices", "virtual-ethernets", "nm-devices"}
HARMLESS = ("empty cloud config", "Could not render jinja template variables", "deprecated", "DEPRECATED")


class Warnings(logging.Handler):
    def __init__(self) -> None:
        super().__init__(logging.WARNING)
        self.texts: list[str] = []

    def emit(self, record: logging.LogRecord) -> None:
        text = record.getMessage()
        is_empty_config = text.startswith("Failed at merging") and "empty cloud config" in self.format(record)
        if not is_empty_config and not any(part in text for part in HARMLESS):
            self.texts.append(text)


def apply_user_data(text: str, paths: Any) -> None:
    config, script = cloud_config.CloudConfigPartHandler(paths), shell_script.ShellScriptPartHandler(paths)
    hook = boot_hook.BootHookPartHandler(paths, None)
    registry = helpers.ContentHandlers()
    for handler in (config, script, hook, jinja_template.JinjaTemplatePartHandler(paths, sub_handlers=[config, script, hook])):
        registry.register(handler)
    for frequency in ("always", "once-per-instance", "once"):
        registry.register(shell_script_by_frequency.ShellScriptByFreqPartHandler(frequency, paths))
    message = user_data.UserDataProcessor(paths).process(text.encode())
    data = {"handlers": registry, "data": None, "frequency": "once-per-instance", "excluded": []}
    has_handler = False

    def visit(data: Any, name: str, payload: Any, headers: dict[str, str]) -> None:
        nonlocal has_handler
        has_handler |= headers["Content-Type"] in handlers.PART_CONTENT_TYPES
        if headers["Content-Type"] in registry or not has_handler:
            handlers.walker_callback(data, name, payload, headers)

    if not message.get_payload() and not text.lower().startswith("#include"):
        raise ValueError("no parts")
    handlers.walk(message, visit, data)


def static_addresses(config: Any) -> Iterator[str]:
    config = config.get("network", config) if config else None
    if not config:
        raise ValueError("no network configuration")
    if net.is_disabled_cfg(config):
        return
    net.extract_physdevs(config)
    for kind in NETPLAN_ONLY & set(config) if config["version"] == 2 else ():
        for device in config.pop(kind).values():
            for item in device.get("addresses") or []:
                yield str(ipaddress.ip_interface(next(iter(item)) if isinstance(item, dict) else item).ip)
    for card in network_state.parse_net_config_data(config).iter_interfaces():
        for subnet in card.get("subnets") or []:
            if subnet["type"] in ("static", "static6"):
                yield subnet.get("address") or subnet["ip_address"]


def useradd(vendor_data: str, paths: Any) -> list[str]:
    """The command that creates the default user, if the vendor data names one."""
    config = util.load_yaml(vendor_data)
    if "user" not in config:
        return []
    distro = distros.fetch("ubuntu")("ubuntu", {"default_user": {"name": "ubuntu", "groups": ["adm"]}}, paths)
    # Older versions also take a logger.
    unused = [None] * (len(inspect.signature(cc_users_groups.handle).parameters) - 3)
    with (
        mock.patch("cloudinit.subp.subp", return_value=("", "")) as run,
        mock.patch("cloudinit.util.is_user", return_value=False),
        mock.patch("cloudinit.util.is_group", return_value=True),
    ):
        cc_users_groups.handle("users", config, mock.Mock(distro=distro), *unused)
    return next(list(call.args[0]) for call in run.call_args_list if call.args[0][0] == "useradd")


def judge(seed: dict[str, str], paths: Any) -> dict[str, Any]:
    empty = {"meta-data": {}, "user-data": "", "vendor-data": "", "network-config": None}
    read = DataSourceNoCloud._merge_new_seed(empty, {name: text.encode() for name, text in seed.items()})
    for line in normalize_pubkey_data(read["meta-data"]["public-keys"]):
        if not ssh_util.AuthKeyLineParser().parse(line).valid():
            raise ValueError("an invalid key")
    apply_user_data(seed["user-data"], paths)
    found = set(static_addresses(copy.deepcopy(read["network-config"]))) if "network-config" in seed else set()
    addresses = sorted(map(ipaddress.ip_address, found), key=lambda address: (address.version, address))
    return {"addresses": list(map(str, addresses)), "useradd": useradd(seed["vendor-data"], paths)}


def main() -> None:
    logging.getLogger().addHandler(warnings := Warnings())
    verdicts = []
    with (
        tempfile.TemporaryDirectory() as work,
        mock.patch.object(user_data.UserDataProcessor, "_do_include"),
        mock.patch("cloudinit.subp.subp", return_value=("", "")),
        mock.patch("cloudinit.util.write_file", lambda _, text, *more, **named: util.encode_text(text)),
        mock.patch("cloudinit.net.network_state.get_interfaces_by_mac", return_value={"52:54:00:00:00:01": "eth0"}),
        mock.patch("cloudinit.net.network_state.find_interface_name_from_mac", return_value=None),
    ):
        source = mock.Mock(get_instance_id=lambda: "i")
        paths = helpers.Paths({"cloud_dir": work, "run_dir": work}, source)
        Path(paths.get_runpath("instance_data_sensitive")).write_text('{"v1": {"local_hostname": "vm"}}')
        for seed in json.load(sys.stdin):
            warnings.texts.clear()
            verdict: dict[str, Any] = {"addresses": [], "useradd": []}
            try:
                verdict = judge(seed, paths)
            except Exception as error:  # cloud-init reports an invalid file with exceptions of any type.
                warnings.texts.append(repr(error))
            verdicts.append({**verdict, "dropped": next(iter(warnings.texts), None)})
    json.dump(verdicts, sys.stdout)


if __name__ == "__main__":
    main()
