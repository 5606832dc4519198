#!/bin/bash
# Runs a command as if libnss-winbind were installed, without changing the host's /etc/nsswitch.conf. Needs root.
#
#   scripts/with-winbind-nss.sh COMMAND...
set -euo pipefail

LD_LIBRARY_PATH=$(realpath -m "$(dirname "$0")/../target/tools/lib")${LD_LIBRARY_PATH:+:$LD_LIBRARY_PATH}
export LD_LIBRARY_PATH
config=$(mktemp)
trap 'rm "$config"' EXIT
sed -E '/winbind/! s/^(passwd|group):.*/& winbind/' /etc/nsswitch.conf >"$config"
chmod 644 "$config"
# `csvctl lab down` finds a lab's processes through /run/netns, which must therefore stay shared. ip mounts it on first use.
ip netns add "winbind-nss-$$"
ip netns delete "winbind-nss-$$"
# shellcheck disable=SC2016  # The inner shell expands them.
unshare --mount --propagation unchanged sh -c 'mount --make-private "$(findmnt -fno TARGET -T /etc/nsswitch.conf)" &&
    mount --bind "$0" /etc/nsswitch.conf && exec "$@"' "$config" "$@"
