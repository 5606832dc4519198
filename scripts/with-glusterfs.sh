#!/bin/bash
# Runs a command with `--glusterfs MOUNT --local DIR`, a directory beside the brick, and takes everything away afterwards. As root.
#
#   scripts/with-glusterfs.sh COMMAND...
#
# The one brick is an ext4 on a loop device with direct I/O, as a lab's LUN is. O_DIRECT reaches that disk, as Gluster's own
# settings for virtual machines have it; all others are the defaults. The daemons have processes, network and mounts of their own.
set -euo pipefail

if [[ $1 == --serve ]]; then
    work=$2
    ip link set lo up
    # Gluster refuses a brick at 127.0.0.1.
    ip addr add 192.0.2.1/32 dev lo
    for dir in /run /var/lib/glusterd /var/log/glusterfs; do
        mkdir -p $dir
        mount -t tmpfs tmpfs $dir
    done
    glusterd
    gluster volume create peer "192.0.2.1:$work/disk/brick" force
    gluster volume set peer performance.strict-o-direct on
    gluster volume set peer network.remote-dio off
    gluster volume start peer
    echo ready >&3
    # The daemons end with this process, which ends with the script that started it.
    exec cat
fi

work=$(mktemp -d /var/tmp/csv-peer.XXXXXX)
clean_up() {
    set +e
    umount --quiet --lazy "$work/mount"
    [[ -z ${server:-} ]] || { exec {to_server}>&-; wait "$server"; }
    umount --quiet --lazy "$work/disk"
    [[ -z ${disk:-} ]] || losetup --detach "$disk"
    rm -rf --one-file-system "$work"
}
trap clean_up EXIT

mkdir -p "$work"/{disk,mount}
dd if=/dev/zero of="$work/image" bs=4M count=1024 oflag=direct status=none
disk=$(losetup --find --show --direct-io=on "$work/image")
mkfs.ext4 -q -E nodiscard,lazy_itable_init=0,lazy_journal_init=0 "$disk"
mount "$disk" "$work/disk"

coproc exec unshare --mount --net --pid --fork --mount-proc "$0" --serve "$work" 3>&1 >"$work/log" 2>&1
server=$COPROC_PID to_server=${COPROC[1]}
if ! read -r -t 120 _ <&"${COPROC[0]}"; then
    cat "$work/log" >&2
    echo "with-glusterfs: GlusterFS does not start; the lines above say why" >&2
    exit 1
fi
nsenter --net="/proc/$server/ns/net" glusterfs --volfile-server=192.0.2.1 --volfile-id=peer --log-file="$work/client.log" "$work/mount"
"$@" --glusterfs "$work/mount" --local "$work/disk/local"
