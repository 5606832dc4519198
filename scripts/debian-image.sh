#!/bin/bash
# Builds a sparse, raw 2 GiB disk with Debian 12, which boots with BIOS and GRUB and has its console on the first serial port.
# Like Debian's cloud images, it has no SSH host keys, no machine ID and no root password. Needs root, but no loop device.
#
#   scripts/debian-image.sh IMAGE [PACKAGE...]
#   scripts/debian-image.sh cloud.img cloud-init openssh-server ifupdown isc-dhcp-client sudo
#
# cloud-init reads only a NoCloud disk, so it never probes a metadata address.
set -euo pipefail

[[ ${1:--} != -* ]] || { echo "usage: $0 IMAGE [PACKAGE...]" >&2; exit 2; }
image=$(realpath "$1")
[[ ! -e $image ]] || { echo "debian-image: $image exists; remove it or choose another name" >&2; exit 1; }
packages=(systemd-sysv udev kmod iproute2 e2fsprogs linux-image-amd64 initramfs-tools zstd grub-pc "${@:2}")
SIZE_MIB=2048
uuid=$(</proc/sys/kernel/random/uuid)
cmdline="console=ttyS0,115200 no_timer_check"

work=$(mktemp -d "$image.XXXXXX")
trap 'rm -rf --one-file-system "$work"' EXIT
root=$work/root

# An initramfs with all drivers takes minutes to rebuild on an emulated CPU.
mkdir -p "$work"/early/etc/initramfs-tools/conf.d "$work"/early/usr/share/initramfs-tools/modules.d
printf '%s\n' MODULES=list FSTYPE=ext4 RESUME=none >"$work/early/etc/initramfs-tools/conf.d/guest"
printf '%s\n' virtio_pci virtio_blk virtio_scsi ahci sd_mod ext4 >"$work/early/usr/share/initramfs-tools/modules.d/guest"

echo "debian-image: downloading and installing Debian 12" >&2
# shellcheck source=scripts/apt.sh
. "$(dirname "$0")/apt.sh"
mirror=$(debian_mirror)
if ! mmdebstrap --mode=root --variant=minbase --dpkgopt=force-unsafe-io --include="${packages[*]}" \
    --dpkgopt='path-exclude=/usr/share/locale/*' --dpkgopt='path-exclude=/usr/share/doc/*' \
    --setup-hook="cp -r ${work@Q}/early/. \"\$1\"" bookworm "$root" ${mirror:+"$mirror"} >"$work/log" 2>&1; then
    tail -n 30 "$work/log" >&2
    echo "debian-image: mmdebstrap failed; see its output above" >&2
    exit 1
fi

echo "UUID=$uuid / ext4 defaults 0 1" >"$root/etc/fstab"
echo LANG=C.UTF-8 >"$root/etc/default/locale"
echo debian >"$root/etc/hostname"
echo '127.0.0.1 localhost' >"$root/etc/hosts"
: >"$root/etc/resolv.conf"
: >"$root/etc/machine-id"
rm -f "$root"/etc/ssh/ssh_host_* "$root/var/lib/dbus/machine-id"
if [[ -d $root/etc/cloud/cloud.cfg.d ]]; then
    echo 'datasource_list: [NoCloud, None]' >"$root/etc/cloud/cloud.cfg.d/99_datasources.cfg"
fi
# No test needs these, and each takes seconds on an emulated CPU.
for unit in timers.target e2scrub_reap.service ldconfig.service systemd-hwdb-update.service; do
    ln -s /dev/null "$root/etc/systemd/system/$unit"
done

# grub-install and update-grub need a mounted disk, so these steps replace them.
mkdir -p "$root/etc/default/grub.d"
printf '%s\n' GRUB_TIMEOUT=0 GRUB_TERMINAL=serial "GRUB_CMDLINE_LINUX='$cmdline'" >"$root/etc/default/grub.d/serial.cfg"
cp -r "$root/usr/lib/grub/i386-pc" "$root/boot/grub"
kernel=$(basename "$root"/boot/vmlinuz-*)
cat >"$root/boot/grub/grub.cfg" <<GRUB
set timeout=0
menuentry Debian {
    linux /boot/$kernel root=UUID=$uuid ro quiet $cmdline
    initrd /boot/initrd.img-${kernel#vmlinuz-}
}
GRUB
chroot "$root" grub-mkimage --format=i386-pc --prefix='(,msdos1)/boot/grub' biosdisk part_msdos ext2 >"$work/core.img"

truncate -s "${SIZE_MIB}M" "$work/disk"
echo 'start=1MiB, type=linux, bootable' | sfdisk --quiet --no-tell-kernel "$work/disk"
dd if="$root/boot/grub/i386-pc/boot.img" of="$work/disk" bs=440 count=1 conv=notrunc status=none
dd if="$work/core.img" of="$work/disk" bs=512 seek=1 conv=notrunc status=none
mkfs.ext4 -q -F -U "$uuid" -E offset=$((1 << 20)),nodiscard -d "$root" "$work/disk" "$((SIZE_MIB - 1))M"
mv "$work/disk" "$image"
