#!/bin/bash
# Runs a command as root with the caller's environment. Whatever it creates in target/ and out/ then belongs to the caller.
root=$(dirname "$0")/..
trap 'sudo chown -R --silent --from=root "$UID:$(id -g)" "$root/target/" "$root/out/"' EXIT
# sudo-rs needs the names, and sudo's policy may replace PATH and HOME.
sudo --preserve-env="$(compgen -e | paste -sd,)" env "PATH=$PATH" "HOME=$HOME" "$@"
