#!/bin/bash
# Makes the disk of a real host for `make test-hosts`: Debian 13 with systemd, open-iscsi, multipath-tools and libvirt, in
# DIR/base.img, with its kernel beside it (DIR/vmlinuz, DIR/initrd.img). Does nothing if this version of the script built it.
#
#   scripts/host-image.sh DIR
#
# Exit status 3: it cannot be made here (no network, no mmdebstrap).
set -euo pipefail

self=$(realpath "$0")
mkdir -p "$1"
dir=$(realpath "$1")
exec 9>"$dir/lock"
flock 9
version=$(sha256sum <"$self")
[[ -s $dir/base.img ]] && grep -qsxF "$version" "$dir/version" && exit 0

SUITE=trixie
PACKAGES=(
    systemd-sysv systemd-resolved udev dbus kmod iproute2 procps psmisc less
    linux-image-amd64 initramfs-tools
    # what an administrator's hosts have before csvfs comes
    open-iscsi multipath-tools lsscsi sg3-utils libvirt-daemon-system libvirt-clients libvirt-daemon-driver-qemu
    qemu-system-x86 qemu-utils udisks2 openssh-server openssh-client swtpm swtpm-tools
    # what the package of csvfs depends on, since the hosts reach no archive
    samba libsmbclient0 e2fsprogs xfsprogs fuse3 util-linux fio rsync
    # for the other package of csvfs
    rpm
)

say() { echo "host-image: $*" >&2; }
unavailable() { say "$*"; exit 3; }

command -v mmdebstrap >/dev/null || unavailable "mmdebstrap is missing"
work=$(mktemp -d "$dir/work.XXXXXX")
trap 'rm -rf --one-file-system "$work"' EXIT

# Runs in the new root, as its last step.
cat >"$work/setup" <<'SETUP'
#!/bin/bash
set -e
root=$1
sed -i 's/^MODULES=.*/MODULES=list/' "$root/etc/initramfs-tools/initramfs.conf"
printf '%s\n' virtio_pci virtio_blk ext4 >>"$root/etc/initramfs-tools/modules"
chroot "$root" update-initramfs -u
echo '/dev/vda / ext4 defaults 0 1' >"$root/etc/fstab"
: >"$root/etc/machine-id"

# Name and addresses stand in a share of the host's own, as a machine's do in its installer; then this answers the test.
mkdir -p "$root/csv/own"
cat >"$root/etc/systemd/system/bed-own.service" <<'UNIT'
[Unit]
Description=Name and networks of this host
DefaultDependencies=no
After=systemd-remount-fs.service systemd-udevd.service
Before=network-pre.target sysinit.target
Wants=network-pre.target
[Service]
Type=oneshot
RemainAfterExit=yes
ExecStart=/bin/sh -c 'modprobe 9pnet_virtio; mount -t 9p -o trans=virtio,version=9p2000.L,cache=none own /csv/own && /csv/own/init'
[Install]
WantedBy=sysinit.target
UNIT
cat >"$root/etc/systemd/system/bed-agent.service" <<'UNIT'
[Unit]
Description=Runs what the test asks for
After=bed-own.service network.target
[Service]
# It runs from a copy: QEMU cannot save a VM until the share is unmounted.
ExecStartPre=/usr/bin/install /csv/own/agent /csv/agent
ExecStart=/csv/agent guest /dev/virtio-ports/csv
Restart=always
KillMode=process
[Install]
WantedBy=multi-user.target
UNIT
chroot "$root" systemctl enable bed-own.service bed-agent.service

# The array boots this image too, with this script in place of systemd.
cat >"$root/csv/array-init" <<'INIT'
#!/bin/sh
export PATH=/usr/sbin:/usr/bin
modprobe 9pnet_virtio
mount -t 9p -o trans=virtio,version=9p2000.L,cache=none own /csv/own
install /csv/own/init /csv/init
exec /csv/init
INIT
chmod +x "$root/csv/array-init"

# No test needs these, and each takes seconds of an emulated CPU.
chroot "$root" systemctl set-default multi-user.target
chroot "$root" systemctl mask timers.target getty.target serial-getty@.service e2scrub_reap.service ldconfig.service \
    systemd-hwdb-update.service systemd-journal-catalog-update.service systemd-pstore.service systemd-binfmt.service \
    sys-kernel-debug.mount sys-kernel-tracing.mount modprobe@drm.service modprobe@efi_pstore.service
printf 'blacklist %s\n' floppy pcspkr psmouse ata_piix ata_generic i2c_piix4 joydev >"$root/etc/modprobe.d/unused.conf"
# Samba's services stay enabled, because a test checks that the package leaves them so, but they do not start.
for unit in smbd nmbd; do
    mkdir -p "$root/etc/systemd/system/$unit.service.d"
    printf '[Unit]\nConditionVirtualization=no\n' >"$root/etc/systemd/system/$unit.service.d/unused.conf"
done

# All hosts have one key, by which root gets from each to each.
mkdir -p -m 700 "$root/root/.ssh"
ssh-keygen -q -t ed25519 -N '' -f "$root/root/.ssh/id_ed25519"
cp "$root/root/.ssh/id_ed25519.pub" "$root/root/.ssh/authorized_keys"
echo 'StrictHostKeyChecking accept-new' >"$root/root/.ssh/config"
# Each login would start a service manager for root first, which takes a quarter of a minute on an emulated machine.
sed -i '/pam_systemd.so/d' "$root/etc/pam.d/common-session"
SETUP
chmod +x "$work/setup"

say "fetching Debian $SUITE and making a disk of it"
. "${self%/*}/apt.sh"
mirror=$(debian_mirror)
list=$(IFS=,; echo "${PACKAGES[*]}")
mmdebstrap --quiet --mode=root --variant=minbase --include="$list" \
    --aptopt='APT::Install-Recommends "false"' --dpkgopt='path-exclude=/usr/share/locale/*' \
    --customize-hook="$work/setup \"\$1\"" "$SUITE" "$work/root" ${mirror:+"$mirror"} >"$work/log" 2>&1 || {
    tail -n 20 "$work/log" >&2
    unavailable "Debian $SUITE cannot be fetched or installed"
}
rm -rf "$work"/root/var/cache/apt/archives/*.deb "$work"/root/var/lib/apt/lists/*
truncate -s 4G "$work/base.img"
mkfs.ext4 -q -F -E lazy_itable_init=1 -d "$work/root" "$work/base.img"
cp "$work"/root/boot/vmlinuz-* "$dir/vmlinuz"
cp "$work"/root/boot/initrd.img-* "$dir/initrd.img"
mv "$work/base.img" "$dir/base.img"
# The time distinguishes two builds, whose overlays are not interchangeable.
printf '%s\n' "$version" "$(date +%s)" >"$dir/version"
