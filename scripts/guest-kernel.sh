#!/bin/bash
# Makes a kernel and an initramfs for guests (`make test-vm`, tests of virtual machines) from Debian's kernel package, which
# is unpacked, not installed: DIR/vmlinux (a plain ELF file, which QEMU starts without a boot loader, in half the time of
# vmlinuz), DIR/initrd.gz. Does nothing when both are there and as new as this script.
# Guests that only need disks boot sooner with DIR/small.cpio and the kernel command line in DIR/cmdline.
#
#   scripts/guest-kernel.sh DIR [VERSION]
#
# Where the distribution's own kernel is older than VERSION (6.6, as csvfs needs it), the one of its backports is taken. The machine's
# package sources stay as they are. With CSV_GUEST_KERNEL=oldest, the oldest such kernel is taken instead of the current one.
#
# Other distributions use the running kernel and its installed modules.
#
# Exit status 3: no kernel is available.
set -euo pipefail

self=$(realpath "$0")
mkdir -p "$1"
dir=$(realpath "$1")

say() { echo "guest-kernel: $*" >&2; }
unavailable() { say "$*"; exit 3; }
fail() { say "$*"; exit 1; }

exec 9>"$dir/lock"
flock 9
[[ $dir/initrd.gz -nt $self && -s $dir/vmlinux ]] && exit 0

# In the order in which they must be loaded; modprobe adds what they depend on.
COMMON=(virtio_pci virtio_net virtio_blk virtio_console virtio_rng 9pnet_virtio 9p overlay crc32c_generic ext4 button evdev)
NODE=(virtio_scsi sd_mod sg dm_mod dm_multipath dm_round_robin loop veth bridge fuse xfs ocfs2 ocfs2_dlmfs ocfs2_stack_o2cb)
STORAGE=(configfs target_core_mod target_core_iblock iscsi_target_mod)

. "${self%/*}/apt.sh"
PATH=${self%/*/*}/target/tools/bin:$PATH:/usr/sbin:/sbin
[[ $(uname -m) == x86_64 ]] || unavailable "the guests need an x86-64 host"
command -v busybox >/dev/null && ! ldd "$(command -v busybox)" >/dev/null 2>&1 ||
    unavailable "a statically linked busybox is missing; run scripts/deps.sh lab"

work=$(mktemp -d "$dir/work.XXXXXX")
trap 'rm -rf "$work"' EXIT

KERNEL_MIN=${2:-6.6}
find_package() { apt_cache depends "$1" 2>/dev/null | awk '/Depends: linux-image-/ && !found++ {print $2}'; }
too_old() { ! printf '%s\n' "$KERNEL_MIN" "${1#linux-image-}" | sort --version-sort --check=quiet; }

use_debian_kernel() {
    local package packages
    apt_prepare
    packages=$(find_package linux-image-amd64) || fail "apt knows no linux-image-amd64; check the package sources"
    if too_old "$packages"; then
        apt_add_backports
        packages=$(find_package "linux-image-amd64/$backports") || true
    fi
    if [[ ${CSV_GUEST_KERNEL:-} == oldest ]]; then
        # A name with only two numbers, such as linux-image-6.12-amd64, is a metapackage without a kernel.
        packages=$(apt_cache pkgnames linux-image- | grep -E '^linux-image-[0-9]+(\.[0-9]+){2}([-+][a-z]*[0-9.]*)?-amd64$' |
            grep -v -e -cloud- -e -rt- | sort -V)
    fi
    tree=$work/tree
    for package in $packages; do
        ! too_old "$package" && say "unpacking $package" && apt_unpack "$package" "$tree" || continue
        # From Debian 13 on, the modules are below /usr.
        [[ -e $tree/lib ]] || ln -s usr/lib "$tree/lib"
        version=$(ls "$tree/lib/modules")
        depmod -b "$tree" "$version"
        return
    done
    fail "cannot download Linux $KERNEL_MIN or later; check the package sources"
}

if has_apt && [[ $(os_release ID) == debian ]]; then use_debian_kernel; else tree= version=$(uname -r); fi
image=$tree/boot/vmlinuz-$version
[[ -r $image ]] || image=$tree/lib/modules/$version/vmlinuz
[[ -r $image ]] || unavailable "cannot read $tree/boot/vmlinuz-$version, which guests boot on this distribution"

# The compressed kernel lies in vmlinuz behind a small loader: the first place that unpacks to an ELF file is it.
unpack_kernel() {
    local image=$1 magic tool offset
    while read -r magic tool; do
        for offset in $(LC_ALL=C grep -abo -P "$magic" "$image" | cut -d: -f1); do
            tail -c +$((offset + 1)) "$image" | $tool 2>/dev/null >"$work/vmlinux" || true
            [[ $(head -c 4 "$work/vmlinux" | tail -c 3) == ELF ]] && return
        done
    done <<'TOOLS'
\xfd7zXZ\x00 xz -dc --single-stream
\x28\xb5\x2f\xfd zstd -dc
\x1f\x8b\x08 gzip -dc
TOOLS
    say "no ELF file in $image"
    return 1
}
unpack_kernel "$image"

root=$work/initrd
mkdir -p "$root"/{bin,dev,proc,sys,host,rw,root,modules}
cp "$(command -v busybox)" "$root/bin/busybox"

# insmod lines of a role, each module once.
modules() {
    local module
    for module in "$@"; do
        # Not every kernel has all of them, and most guests need only a few.
        modprobe -d "$tree/" -S "$version" --quiet --show-depends "$module" || say "Linux $version has no module $module"
    done | awk '$1 == "insmod" && !seen[$2]++ {print $2}'
}
PLAIN=() SMALL=(virtio_scsi sd_mod)
for role in NODE STORAGE PLAIN SMALL; do
    declare -n own=$role
    modules "${COMMON[@]}" "${own[@]}" | while read -r path; do
        name=$(basename "$path")
        name=${name%%.ko*}.ko
        # busybox's insmod takes them only unpacked.
        case $path in
            *.xz) xz -dc "$path" ;;
            *.zst) zstd -dcq "$path" ;;
            *) cat "$path" ;;
        esac >"$root/modules/$name"
        echo "$name"
    done >"$root/modules/order.${role,,}"
done

# The machine's own root, read-only, with a layer in memory above it; then the guest's own /csv/own/init.
cat >"$root/init" <<'INIT'
#!/bin/busybox sh
b=/bin/busybox
fail() { echo "guest: $*"; $b poweroff -f; }
$b mount -t proc proc /proc
$b mount -t sysfs sys /sys
$b mount -t devtmpfs dev /dev
for word in $($b cat /proc/cmdline); do
    case $word in csv.role=*) role=${word#csv.role=} ;; esac
done
while read -r module; do $b insmod "/modules/$module" || echo "guest: cannot load $module"; done <"/modules/order.$role"
share() { $b mount -t 9p -o "trans=virtio,version=9p2000.L,msize=262144,$3" "$1" "$2" || fail "cannot mount share $1"; }
share host /host ro,cache=loose
$b mount -t tmpfs -o mode=0755 rw /rw
$b mkdir /rw/upper /rw/work
$b mount -t overlay -o lowerdir=/host,upperdir=/rw/upper,workdir=/rw/work overlay /root || fail "cannot mount the root"
$b mkdir -p /root/csv/bin /root/csv/own
share bin /root/csv/bin ro,cache=none
share own /root/csv/own rw,cache=none
for dir in proc sys dev; do $b mount --move /$dir /root/$dir; done
exec $b switch_root /root /csv/own/init
fail "cannot start /csv/own/init"
INIT
chmod +x "$root/init"
(cd "$root" && find . | cpio -o -H newc --quiet | gzip -1) >"$work/initrd.gz"
(cd "$root" && { find . ! -name '*.ko' && sed 's,^,modules/,' modules/order.small; } | cpio -o -H newc --quiet) >"$dir/small.cpio"
# Self-tests, hardening and tracing take a third of an emulated boot.
echo console=ttyS0 quiet panic=-1 cryptomgr.notests mitigations=off init_on_alloc=0 rodata=off no_timer_check \
    initcall_blacklist=tracer_init_tracefs,trace_eval_init,init_kprobe_trace,ftrace_check_for_weak_functions >"$dir/cmdline"
mv "$work/vmlinux" "$dir/vmlinux"
mv "$work/initrd.gz" "$dir/initrd.gz"
