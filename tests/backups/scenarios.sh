# shellcheck shell=bash
# shellcheck disable=SC2010,SC2012,SC2015,SC2046,SC2059,SC2086  # The tests choose all names, and none has a space.
# The scenarios of tests/protection/backups.rs. LAB is the lab's directory.

V=/ClusterStorage/Volume1 W=/ClusterStorage/Volume2 B=$LAB/backups
equal() { [ "$1" = "$2" ] || { echo "found '$1' instead of '$2'" >&2; false; }; }
refused() { ! said=$(csvctl "${@:2}" 2>&1) && grep -qF -- "$1" <<<"$said" || { echo "no refusal with '$1': $said" >&2; false; }; }
within() { local end=$((SECONDS + $1)); until "${@:2}"; do ((SECONDS < end)) || return 1; sleep 0.3; done; }
put() { dd if=/dev/urandom of="$1" bs=64k seek="$2" count="${3:-1}" iflag=fullblock conv=notrunc,fsync status=none; }
add() { csvctl vm add "$1" --disk "$2" --memory 32 --set accelerator=tcg --set shutdown_timeout_s=0 "${@:3}"; }
disk() { csvctl --json vm disks "$1" | jq -r '.[0].path'; }
back_up() { csvctl --json vm backup "$1" --to $B "${@:2}"; }
listed() { csvctl --json backup list $B --vm "$1" | jq -r "$2"; }
# A csvd that has just started may show an old copy of the database. Its warning is not JSON, so that copy is not accepted.
is_idle() { csvctl db dump 2>&1 | jq -en 'input.operations.running == {}'; }
alerted() { csvctl --json alert list | jq -r '.[].kind' | grep -qx "$1"; }
flip() { python3 -c 'import sys; f = open(sys.argv[1], "r+b"); f.seek(-9, 2); b = f.read(1)[0]; f.seek(-9, 2); f.write(bytes([b ^ 1]))' "$1"; }

backups_are_incremental_and_restore_exactly() {
    mkdir -p $B $V/vms
    put $V/vms/web.img 0 512
    add web $V/vms/web.img --set nic=user
    first=$(back_up web | jq -r .name)
    cp $V/vms/web.img $LAB/first
    put $V/vms/web.img 100 2
    fallocate --punch-hole --offset 16M --length 4M $V/vms/web.img
    truncate -s 40M $V/vms/web.img
    equal "$(back_up web | jq -r '"\(.base) \(.read_bytes < 1048576)"')" "$first true"
    equal "$(ls $V/.snapshots | wc -l)" 1
    cp $V/vms/web.img $LAB/second
    qemu-img compare -F raw $B/web.*/"$(listed web '.[1].name')".0.qcow2 $LAB/second

    csvctl vm restore web "$first" --from $B --as copy
    cmp "$(disk copy)" $LAB/first
    csvctl vm remove copy --disks
    csvctl vm move-disk web disk --to Volume2
    put "$(disk web)" 7
    csvctl vm restore web --from $B
    cmp $W/vms/web.img $LAB/second
    equal "$(back_up web | jq -r .base)" null
    id=$(listed web '.[0].vm_id')
    csvctl vm remove web --disks
    csvctl vm restore web --from $B --volume Volume1
    cmp $V/vms/web.img $LAB/second
    equal "$(csvctl api GET /v1/vms/web | jq -r .id)" "$id"
    csvctl backup prune $B --keep 1
    equal "$(listed web length)" 1
}

damage_is_found_and_never_built_on() {
    flip $B/web.*/*.qcow2
    refused 'checksum' vm restore web --from $B
    refused '1 of 1 backups are damaged' snapshot verify --backups $B --mibps 500
    alerted copy-damaged
    equal "$(back_up web --keep 1 | jq -r .base) $(listed web length)" "null 1"
    mkdir $LAB/away
    mv $B/web.* $LAB/away
    refused 'has no backup' backup verify $B
    equal "$(csvctl --json backup status | jq '.[] | select(.vm == "web").backup_unix_ms')" null
    alerted copy-damaged
    mv $LAB/away/* $B
    csvctl backup verify $B
    ! alerted copy-damaged
}

a_bad_target_changes_nothing() {
    refused 'create or mount it' vm backup web --to $LAB/none
    mkdir $LAB/small
    mount -t tmpfs -o size=40M none $LAB/small
    csvctl vm backup web --to $LAB/small
    put $V/vms/web.img 0 400
    refused 'No space left' vm backup web --to $LAB/small
    refused 'No space left' vm backup web --to $LAB/small --full
    equal "$(ls $LAB/small/web.* | wc -l)" 2
    csvctl backup verify $LAB/small
    umount $LAB/small
    refused 'has held backups' vm backup web --to $LAB/small
    equal "$(ls -A $LAB/small)" ''
}

a_copy_needs_consent_and_has_its_whole_chain() {
    put $V/base.img 0 32
    qemu-img create -q -f qcow2 -F raw -b base.img $V/top.qcow2
    qemu-io -c 'write -P 2 0 64k' $V/top.qcow2
    qemu-img convert $V/top.qcow2 $LAB/top
    add top $V/top.qcow2 --set extra_args=-no-reboot
    csvctl vm snapshot top s
    back_up top
    qemu-io -c 'write -P 3 0 1M' $V/top.qcow2
    qemu-img commit -q $V/top.qcow2
    refused 'has changed since' vm restore top s
    refused 'has changed since' vm clone top other --snapshot s
    refused extra_args vm restore top --from $B --as other
    csvctl vm restore top --from $B --as other --trust
    qemu-img compare -F raw "$(disk other)" $LAB/top
    csvctl snapshot restore top@s $V/base.img $V/top.qcow2
    csvctl vm restore top s
    qemu-img compare -F raw $V/top.qcow2 $LAB/top
    csvctl vm remove other --disks
}

is_protected() { csvctl --json backup status | jq -en 'input | all(.snapshot_unix_ms and .replica_unix_ms and .backup_unix_ms)' >/dev/null; }
one_schedule_protects_all_vms() {
    csvctl snapshot schedule set night --all-vms --at 02:30 --time-zone Europe/Berlin --keep-daily 7 --replicate-to Volume2 --backup-to $B --verify-every 7d
    put $V/late.img 0 32
    add late $V/late.img
    within 90 is_protected
    name=$(ls $V/.snapshots | grep late@night)
    csvctl snapshot verify "$name"
    csvctl site failover late --volume Volume2 --test
    cmp "$(disk late-test)" $V/late.img
    refused 'belongs to this cluster' site failover late --volume Volume2
    csvctl snapshot schedule remove night
    csvctl vm stop late-test

    csvctl snapshot create other $V/late.img
    csvctl snapshot send other --output $LAB/stream
    python3 - $LAB/stream <<'END'
import struct, sys, zlib
stream, at, number = bytearray(open(sys.argv[1], "rb").read()), 12, 0
while (head := struct.unpack_from("<III", stream, at))[0] != 4:
    at, number = at + 12 + head[1], number + 1
stream[at + 100] ^= 1
struct.pack_into("<I", stream, at + 8, zlib.crc32(struct.pack("<Q", number) + stream[at:at + 8] + stream[at + 12:at + 12 + head[1]]))
open(sys.argv[1], "wb").write(stream)
END
    csvctl snapshot receive --volume Volume2 --input $LAB/stream
    refused 'differs from its source in late.img' snapshot verify other --to Volume2
    alerted copy-damaged
    csvctl snapshot delete other
    ! alerted copy-damaged
}

a_range_is_served() {
    get() { curl -s --unix-socket /run/csv/api.http -H "Range: bytes=$1" -w '%{stderr}%{http_code}' 'http://csvd/v1/volumes/Volume1/files/content?path=late.img' 2>$LAB/status; }
    get 65536-69631 | cmp - <(dd if=$V/late.img bs=4k skip=16 count=1 status=none)
    equal "$(cat $LAB/status) $(get 99999999- >/dev/null; cat $LAB/status)" "206 416"
}
