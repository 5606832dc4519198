#!/bin/bash
# Stands in for the programs with which Debian packages enable and start their services and change the PAM stack. scripts/apt.sh
# links it under their names. New services are recorded as disabled, so a later upgrade does not enable them either.
set -eu

name=${0##*/}
case $name in
    deb-systemd-helper) from=enable to=update-state ;;
    update-rc.d) from=defaults to=defaults-disabled ;;
    systemctl)
        [[ ! " $* " =~ \ (enable|preset|preset-all)\  ]] || exit 0
        from='' to=''
        ;;
    *) exit 0 ;;
esac
arguments=()
for argument; do
    [[ $argument != "$from" ]] || argument=$to
    arguments+=("$argument")
done
PATH=/usr/sbin:/usr/bin:/sbin:/bin exec "$name" "${arguments[@]}"
