#!/bin/bash
# Retakes all pictures in docs/pictures, from two labs that stand for a cluster and its second site. Needs root.
#
#   scripts/pictures.sh PROGRAM_DIRECTORY
#
# This script creates and removes the labs. console/pictures fills them and drives the browser.
set -euo pipefail

programs=$(realpath "${1:?usage: scripts/pictures.sh PROGRAM_DIRECTORY}")
cd "$(dirname "$0")/.."
# The console shows a lab's name as that of its cluster.
first=demo
second=demo-dr
work=$(mktemp -d /var/tmp/csv-pictures.XXXXXX)
labs=()

remove_labs() {
    local name
    for name in "${labs[@]}"; do "$programs/csvctl" lab down --name "$name" || true; done
    rm -r "$work"
}
trap remove_labs EXIT

# start_lab NAME OPTION...
start_lab() {
    "$programs/csvctl" lab up --name "$@"
    labs+=("$1")
}

# An ssh that reaches the second site through a Unix socket, so that no port is opened.
ssh-keygen -q -t ed25519 -N '' -f "$work/key"
cat >"$work/sshd_config" <<CONFIG
HostKey $work/key
AuthorizedKeysFile $work/key.pub
StrictModes no
UsePAM yes
SetEnv HOME=$work PATH=$programs:/usr/bin:/bin
CONFIG
cat >"$work/config" <<CONFIG
IdentityFile $work/key
UserKnownHostsFile $work/known
StrictHostKeyChecking accept-new
LogLevel error
ProxyCommand socat - UNIX-CONNECT:$work/%h
CONFIG
printf '#!/bin/sh\nexec /usr/bin/ssh -F %s "$@"\n' "$work/config" >"$work/ssh"
chmod +x "$work/ssh"
PATH=$work:$PATH

start_lab "$first" --size 4G --set balance=off
start_lab "$second" --size 4G --nodes 1
"$programs/csvctl" lab exec --name "$second" n1 -- sh -c "mkdir -p /run/sshd; cd /
    setsid -f socat UNIX-LISTEN:$work/$second,fork EXEC:'/usr/sbin/sshd -i -f $work/sshd_config' </dev/null >/dev/null 2>&1"

# The guest is a boot sector that keeps writing to its disk.
as --32 -o "$work/guest.o" tests/src/slow_guest.s
ld -m elf_i386 -Ttext 0x7c00 --oformat binary -o "$work/guest" "$work/guest.o"
cc -shared -fPIC -Icrates/resource/include -o "$work/heartbeat_file.so" crates/resource/examples/c/heartbeat_file.c -lpthread

cd console
CSV_TEST_CSVCTL=$programs/csvctl CSV_TEST_LAB=$first CSV_TEST_LAB_DIR=/var/tmp/csv-lab/$first \
    CSV_PICTURES_SITE=$second CSV_PICTURES_DIR=$work node_modules/.bin/playwright test --config pictures
