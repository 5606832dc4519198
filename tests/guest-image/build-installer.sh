#!/bin/bash
# Builds the Debian system that `make test-guest-image` installs: DIR/installer.img, DIR/vmlinuz and DIR/initrd.img.
# Does nothing if this version of the script has built them. Needs root.
#
#   tests/guest-image/build-installer.sh DIR
set -euo pipefail

mkdir -p "$1"
dir=$(realpath "$1")
exec 9>"$dir/lock"
flock 9
version=$(sha256sum <"$0")
grep -qsxF "$version" "$dir/version" && exit 0

work=$(mktemp -d "$dir/work.XXXXXX")
trap 'rm -rf --one-file-system "$work"' EXIT

cat >"$work/setup" <<'SETUP'
#!/bin/bash
set -e
mkdir -p "$1"/etc/initramfs-tools/conf.d "$1"/usr/share/initramfs-tools/modules.d
printf '%s\n' MODULES=list FSTYPE=ext4 RESUME=none >"$1/etc/initramfs-tools/conf.d/guest"
printf '%s\n' virtio_pci virtio_blk ext4 >"$1/usr/share/initramfs-tools/modules.d/guest"
SETUP
cat >"$work/customize" <<'CUSTOMIZE'
#!/bin/bash
set -e
chroot "$1" pg_dropcluster 17 main
chroot "$1" pg_createcluster --port 5432 17 main -- --data-checksums --no-sync
# The test does not need these, and each takes seconds on an emulated CPU.
chroot "$1" systemctl mask timers.target getty.target serial-getty@.service e2scrub_reap.service ldconfig.service \
    systemd-hwdb-update.service systemd-journal-catalog-update.service fio.service
CUSTOMIZE
chmod +x "$work/setup" "$work/customize"

echo "build-installer: downloading and installing Debian 13" >&2
# shellcheck source=scripts/apt.sh
. "$(dirname "$0")/../../scripts/apt.sh"
mirror=$(debian_mirror)
if ! mmdebstrap --mode=root --variant=minbase --dpkgopt=force-unsafe-io \
    --include=systemd-sysv,udev,kmod,linux-image-cloud-amd64,initramfs-tools,zstd,e2fsprogs,fio,postgresql-17 \
    --dpkgopt='path-exclude=/usr/share/locale/*' --dpkgopt='path-exclude=/usr/share/doc/*' \
    --setup-hook="$work/setup" --customize-hook="$work/customize" \
    trixie "$work/root" ${mirror:+"$mirror"} >"$work/log" 2>&1; then
    tail -n 30 "$work/log" >&2
    echo "build-installer: mmdebstrap failed; see its output above" >&2
    exit 1
fi
mkfs.ext4 -q -O ^has_journal -d "$work/root" "$work/installer.img" 2G >/dev/null
install -m 644 "$work"/root/boot/vmlinuz-* "$dir/vmlinuz"
install -m 644 "$work"/root/boot/initrd.img-* "$dir/initrd.img"
mv "$work/installer.img" "$dir"
echo "$version" >"$dir/version"
