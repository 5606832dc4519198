#!/bin/bash
# First process of a guest that is a storage: the kernel's iSCSI target, set up through configfs alone, with one LUN on
# each data disk. Persistent reservations that were registered with APTPL are kept by the kernel in /csv/own/target and
# given back to it here before the LUN is exported, as after a power cut of a real storage.
. /csv/own/env
export PATH=/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin HOME=/root
mount -t tmpfs -o mode=0755 run /run
mount -t tmpfs tmp /tmp
devices=(/dev/vd?)
agent=/csv/own/agent
# The array of real hosts boots their image from its first disk. It keeps no file of the share open, so that it can be saved.
if [[ -n $FABRICS ]]; then
    devices=("${devices[@]:1}")
    modprobe -a virtio_console virtio_net virtio_rng target_core_iblock iscsi_target_mod
    install $agent /csv/agent
    agent=/csv/agent
fi
hostname "$NAME"
ip link set lo up
ip addr add "$ADDR/24" dev eth0
ip link set eth0 up
number=0
for addr in $FABRICS; do
    number=$((number + 1))
    ip addr add "$addr/24" dev "eth$number"
    ip link set "eth$number" up
done

mount -t configfs configfs /sys/kernel/config
target=/sys/kernel/config/target
mkdir -p /csv/own/target/pr /csv/own/target/alua
# The core makes its directory only once it is loaded.
mkdir -p $target
echo /csv/own/target >$target/dbroot

# One line of the kernel's file is one field; what it takes back is one registration, fields parted by commas.
restore_registrations() {
    local disk=$1 saved=/csv/own/target/pr/aptpl_$2 line fields
    [[ -s $saved ]] || return 0
    while read -r line; do
        case $line in
            PR_REG_START:*) fields= ;;
            PR_REG_END:*) echo -n "$fields" >"$disk/pr/res_aptpl_metadata" || echo "storage: cannot restore $fields" ;;
            *) fields+=${fields:+,}${line// /} ;;
        esac
    done <"$saved"
}

iqn=iqn.2024-01.org.csvfs:$NAME
tpg=$target/iscsi/$iqn/tpgt_1
mkdir -p $target/iscsi "$tpg"
luns=
for device in "${devices[@]}"; do
    lun=$((${luns##* } + 1))
    luns+=" $lun"
    disk=$target/core/iblock_0/lun$lun
    # The kernel makes the LUN's WWID of the first 25 digits, and no two may have the same.
    serial=$(printf 'c5f5%02d%02d-0000-4000-8000-000000000000' "${ADDR##*.}" "$lun")
    mkdir -p "$disk"
    echo "udev_path=$device" >"$disk/control"
    echo "$serial" >"$disk/wwn/vpd_unit_serial"
    echo 1 >"$disk/enable"
    restore_registrations "$disk" "$serial"
    mkdir -p "$tpg/lun/lun_$lun"
    ln -s "$disk" "$tpg/lun/lun_$lun/port"
done
echo 0 >"$tpg/attrib/authentication"
echo 0 >"$tpg/attrib/generate_node_acls"
echo 0 >"$tpg/attrib/demo_mode_write_protect"
for node in g1 g2 g3 g1-second h1 h2 h3; do
    acl=$tpg/acls/iqn.2024-01.org.csvfs:$node
    for lun in $luns; do
        mkdir -p "$acl/lun_$lun"
        ln -s "$tpg/lun/lun_$lun" "$acl/lun_$lun/default"
    done
done
# Named, so that the target tells of each by all others.
for addr in ${FABRICS:-0.0.0.0}; do
    mkdir "$tpg/np/$addr:3260"
done
echo 1 >"$tpg/enable"

$agent guest /dev/vport*p1 &
while :; do wait -n || sleep 1; done
