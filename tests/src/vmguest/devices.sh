#!/bin/busybox sh
# shellcheck shell=sh
# Runs next to the counter with csv.devices on the kernel's command line. Reports each change of the guest's disks, reads its first
# SCSI disk without a pause, and runs fio if the guest has it.
/bin/busybox --install -s /bin
while read -r module; do
    case $module in
        scsi*.ko | virtio_scsi.ko | t10*.ko | crc64*.ko | sd_mod.ko) insmod "/modules/$module" 2>/dev/null ;;
    esac
done </modules/order.small

verify() {
    while /usr/bin/fio --name=verify --filename=/disk/fio --size=8M --bs=16k --rw=randwrite --ioengine=libaio --iodepth=4 \
        --direct=1 --verify=crc32c --verify_fatal=1 --verify_state_save=0 --randrepeat=0 --output=/dev/null; do
        echo "csv-fio: verified."
    done
    echo "csv-counter: failed fio ok"
}
if [ -x /usr/bin/fio ]; then verify & fi

while :; do
    [ ! -b /dev/sda ] || dd if=/dev/sda of=/dev/null bs=4k count=500 iflag=direct 2>/dev/null
    sleep 0.01
done &

while :; do
    now=
    for disk in /sys/block/[sv]d?; do
        # The disk may be removed at any moment.
        if read -r sectors <"$disk/size"; then now="$now ${disk##*/}=$((sectors / 2048))"; fi
    done 2>/dev/null
    # A CD drive has the SCSI type 5.
    now="$now cds=$(cat /sys/bus/scsi/devices/*/type 2>/dev/null | grep -c 5)"
    [ "$now" = "$before" ] || echo "csv-devices:$now."
    before=$now
    sleep 1
done
