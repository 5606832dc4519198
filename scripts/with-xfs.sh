#!/bin/bash
# Runs a command with `--local-xfs DIR`, and removes that file system afterwards. Needs root.
#
#   scripts/with-xfs.sh COMMAND...
#
# Like a lab's LUN, the disk is a loop device with direct I/O on a fully written file.
set -euo pipefail

work=$(mktemp -d /var/tmp/csv-xfs.XXXXXX)
trap 'umount --quiet --lazy "$work/mount" || true; [[ -z ${disk:-} ]] || losetup --detach "$disk"; rm -rf --one-file-system "$work"' EXIT

mkdir "$work/mount"
dd if=/dev/zero of="$work/image" bs=4M count=768 oflag=direct status=none
disk=$(losetup --find --show --direct-io=on "$work/image")
mkfs.xfs -q -K "$disk"
mount "$disk" "$work/mount"
"$@" --local-xfs "$work/mount"
