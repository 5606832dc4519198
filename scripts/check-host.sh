#!/bin/bash
# Checks that this machine can build and run a lab, and prints each obstacle with its remedy.
#
#   scripts/check-host.sh GIB    the space that the target needs in target/, including what is there already
#
# Exit status 1: there is not enough space to build. 3: no lab can run.
set -uo pipefail
cd "$(dirname "$0")/.." || exit
PATH=$PATH:/usr/sbin:/sbin

BUILD_GIB=${1:?give the space that the build needs, in GiB}
KERNEL_MIN=6.6
LAB_DIR=/var/tmp
LAB_GIB=3

status=0
lacks() {
    echo "check-host: $*" >&2
    status=3
}
as_root() { if ((EUID == 0)); then "$@"; else sudo "$@"; fi; }
free_gib() { echo $(($(df --output=avail -k "$1" | tail -n 1) >> 20)); }
# shellcheck disable=SC2016  # The inner shell expands it.
can_open() { as_root sh -c 'test -c "$0" && : <>"$0"' "$1" 2>/dev/null; }

# The kernel loads modules on demand. A container does not see them, so only an attempt tells.
has_file_system() {
    as_root unshare --mount mount -t "$1" /dev/null /mnt 2>/dev/null
    grep -qw "$1" /proc/filesystems
}

check_privileges() {
    as_root true 2>/dev/null || { lacks "a lab needs root; run this as root, or as a user who may use sudo"; return; }
    can_open /dev/fuse || lacks "cannot open /dev/fuse; run 'modprobe fuse', or pass that device to the container"
    can_open /dev/loop-control || lacks "cannot open /dev/loop-control; run 'modprobe loop', or use a privileged container"
    if ! as_root unshare --mount --net --pid --ipc --uts --fork --mount-proc true; then
        lacks "cannot create namespaces with unshare; use a VM or a privileged container"
        return
    fi
    for name in xfs ext4; do
        has_file_system "$name" || lacks "the kernel has no $name; install its module and run 'modprobe $name'"
    done
    if command -v ip >/dev/null; then
        for name in veth bridge; do
            as_root unshare --net ip link add type "$name" || lacks "the kernel has no $name devices; run 'modprobe $name'"
        done
    fi
}

printf '%s\n' "$KERNEL_MIN" "$(uname -r)" | sort --version-sort --check=quiet ||
    lacks "Linux $(uname -r) is too old; boot $KERNEL_MIN or later (for Debian 12, from backports)"
check_privileges
(($(free_gib "$LAB_DIR") >= LAB_GIB)) || lacks "a lab needs $LAB_GIB GiB in $LAB_DIR, which has $(free_gib "$LAB_DIR"); free some space"

mkdir -p target || exit 1
free=$(free_gib target)
if ((free < BUILD_GIB)) && ((free + $(du -s -BG target/ 2>/dev/null | cut -dG -f1) <= BUILD_GIB)); then
    echo "check-host: the build needs $BUILD_GIB GiB in $PWD/target, which has $free free; free some space" >&2
    exit 1
fi
exit "$status"
