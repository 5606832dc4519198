#!/bin/bash
# Boots a virtual machine whose disk lies on the cluster volume, first from one node, then from another, and checks
# that the second boot reads what the first one wrote. On XFS it then runs the machine as a cluster VM, takes a snapshot
# of it while it runs, and boots a clone of that snapshot.
#
#   scripts/vm-demo.sh [--lab NAME] [FIRST_NODE [SECOND_NODE]]
#
# The machine is made of the kernel from scripts/guest-kernel.sh and a busybox root in a raw ext4 image
# (made by mkfs.ext4 -d, so nothing is mounted). Kernel and image are kept in target/vm; the script may run again.
set -euo pipefail
cd "$(dirname "$0")/.."

lab=()
if [[ ${1:-} == --lab ]]; then
    lab=(--name "$2")
    shift 2
fi
first=${1:-n1}
second=${2:-n3}
csvctl=${CSVCTL:-target/lab/csvctl}
volume=/ClusterStorage/Volume1
boot_limit_s=180
vm=$PWD/target/vm
PATH=$PWD/target/tools/bin:$PATH
mkdir -p "$vm"

die() { echo "vm-demo: $*" >&2; exit 1; }

# The guests' initramfs, with an /init that starts from the disk.
make_kernel() {
    local root=$vm/initrd status=0
    # Any version will do, since this guest runs no csvfs.
    scripts/guest-kernel.sh "$vm" 0 || status=$?
    ((status != 3)) || { echo "vm-demo: SKIPPED, because there is no kernel for the guest"; exit 0; }
    ((status == 0)) || exit "$status"
    mkdir -p "$root/disk"
    cat >"$root/init" <<'INIT'
#!/bin/busybox sh
busybox mount -t proc proc /proc
busybox mount -t sysfs sys /sys
busybox mount -t devtmpfs dev /dev
while read -r module; do busybox insmod "/modules/$module"; done </modules/order.plain
tries=0
while [ ! -b /dev/vda ] && [ $tries -lt 100 ]; do busybox usleep 100000; tries=$((tries + 1)); done
busybox mount -t ext4 /dev/vda /disk && exec busybox switch_root /disk /init
echo "vm-demo-guest: no disk"
busybox poweroff -f
INIT
    chmod +x "$root/init"
    (cd "$root" && find . | cpio -o -H newc --quiet | gzip -1) | cat "$vm/small.cpio" - >"$vm/demo.initrd"
}

# The disk of the guest: a busybox root with an /init that leaves a line per boot.
make_image() {
    local root
    root=$(mktemp -d "$vm/root.XXXXXX")
    mkdir -p "$root"/{bin,dev,proc,sys,tmp}
    cp "$(command -v busybox)" "$root/bin/busybox"
    cat >"$root/init" <<'INIT'
#!/bin/busybox sh
busybox mount -t proc proc /proc
busybox mount -t devtmpfs dev /dev
read -r cmdline </proc/cmdline
node=${cmdline##*csv_node=}
node=${node%% *}
echo "vm-demo-guest: running from a disk on the cluster volume, started on $node"
echo "boot on $node" >>/boots
busybox sync
echo 3 >/proc/sys/vm/drop_caches
while read -r line; do echo "vm-demo-guest: /boots has: $line"; done </boots
case $cmdline in *csv_stay*) echo "vm-demo-guest: idle" && busybox sleep 3600 ;; esac
busybox mount -o remount,ro / && echo "vm-demo-guest: done"
busybox sync
busybox poweroff -f
INIT
    chmod +x "$root/init"
    rm -f "$vm/disk.img"
    mkfs.ext4 -q -F -d "$root" "$vm/disk.img" 64M >/dev/null
    rm -rf "$root"
}

# Boots the guest on a node; its console goes to the file named.
boot() {
    local node=$1 console=$2 started=$SECONDS
    timeout "$boot_limit_s" "$csvctl" lab exec "${lab[@]}" "$node" -- \
        qemu-system-x86_64 -accel tcg,thread=multi,tb-size=128 -cpu max -smp 1 -m 256 \
        -nodefaults -no-reboot -display none -serial stdio \
        -kernel "$vm/vmlinux" -initrd "$vm/demo.initrd" \
        -append "$(<"$vm/cmdline") csv_node=$node" \
        -drive "file=$volume/vm-demo.img,format=raw,if=virtio,cache=none" \
        </dev/null >"$console" 2>&1 || { tail -n 20 "$console" >&2; die "the guest on $node failed; its console is $console"; }
    grep -a '^vm-demo-guest' "$console" | tr -d '\r' || true
    grep -aq 'vm-demo-guest: done' "$console" || die "the guest on $node did not finish; its console is $console"
    echo "vm-demo: the guest ran on $node for $((SECONDS - started)) s"
}

ctl() { "$csvctl" lab exec "${lab[@]}" "$first" -- csvctl "$@"; }
show() { echo "vm-demo: csvctl $*" && ctl "$@"; }

# start NAME: starts a cluster VM, and waits until its guest has written its line.
start() {
    local console=$vm/console-$1 end=$((SECONDS + boot_limit_s))
    rm -f "$console"
    ctl resource set "$1" --set "serial=file:$console" \
        --set "cmdline=$(<"$vm/cmdline") csv_stay csv_node=$1" >/dev/null
    show vm start "$1"
    until grep -aqs 'vm-demo-guest: idle' "$console"; do
        ((SECONDS < end)) || die "the guest of $1 did not boot; its console is $console"
        sleep 0.2
    done
}

# Removes the VMs, the snapshot and the clone, if they exist.
tidy() {
    local name
    for name in demo demo-clone; do
        ctl vm stop "$name" --kill || true
        ctl vm remove "$name" || true
    done
    ctl snapshot delete demo@first || true
    "$csvctl" lab exec "${lab[@]}" "$first" -- rm -f "$volume/demo-clone-vm-demo.img"
} >/dev/null 2>&1

snapshot_and_clone() {
    trap tidy EXIT
    ctl vm add demo --disk "$volume/vm-demo.img" --memory 256 --set accelerator=tcg \
        --set "kernel=$vm/vmlinux" --set "initrd=$vm/demo.initrd" >/dev/null
    start demo
    show vm snapshot demo first
    show vm clone demo demo-clone --snapshot first
    start demo-clone
    show snapshot list
    show vm list
    grep -aq "boots has: boot on demo[[:space:]]*$" "$vm/console-demo-clone" || die "the clone lacks what its original wrote"
    echo "vm-demo: ok, the clone of the running VM booted and read what its original had written"
}

make_kernel
make_image
echo "vm-demo: copying the guest's disk to $volume/vm-demo.img from $first"
"$csvctl" lab exec "${lab[@]}" "$first" -- dd if="$vm/disk.img" of="$volume/vm-demo.img" bs=1M conv=fsync status=none
boot "$first" "$vm/console-1"
boot "$second" "$vm/console-2"
grep -aq "boots has: boot on $first" "$vm/console-2" || die "$second does not see what the guest wrote on $first"
grep -aq "boots has: boot on $second" "$vm/console-2" || die "the guest does not see its own write on $second"
echo "vm-demo: ok, the guest on $second read what it had written on $first"
if ctl api GET /v1/snapshots | tr -d ' \n' | grep -q '"capable_volumes":\[[^]]*"Volume1"'; then
    snapshot_and_clone
else
    echo "vm-demo: SKIPPED the snapshot and the clone, which need a lab with --fs xfs"
fi
