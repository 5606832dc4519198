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
# shellcheck disable=SC2016  # The inner shell expands them.
unshare --mount sh -c 'mount --bind "$0" /etc/nsswitch.conf && exec "$@"' "$config" "$@"
