#!/bin/bash
# Runs a command as root with the caller's environment. Whatever it creates in target/ and out/ then belongs to the caller.
root=$(realpath "$(dirname "$0")/..")
trap 'sudo chown -R --silent --from=root "$UID:$(id -g)" "$root/target/" "$root/out/"' EXIT
# Chromium and Python would leave root's files in the caller's home directory and among the sources.
mkdir -p "$root/target/home"
unset XDG_CONFIG_HOME XDG_CACHE_HOME XDG_DATA_HOME XDG_STATE_HOME
export CARGO_HOME=${CARGO_HOME:-$HOME/.cargo} RUSTUP_HOME=${RUSTUP_HOME:-$HOME/.rustup} PYTHONDONTWRITEBYTECODE=1
# sudo-rs needs the names, and sudo's policy may replace PATH and HOME.
sudo --preserve-env="$(compgen -e | paste -sd,)" env "PATH=$PATH" "HOME=$root/target/home" "$@"
