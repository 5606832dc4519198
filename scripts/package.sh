#!/bin/bash
# Makes a package of what a node needs, after `make build`, in out/: `scripts/package.sh deb` or `rpm`. It installs the tools.
set -euo pipefail
cd "$(dirname "$0")/.."
PATH=$PATH:$HOME/.cargo/bin
mkdir -p out

case ${1:-} in
    deb)
        scripts/deps.sh deb
        rm -f out/csvfs_*.deb out/csvfs-proxmox_*.deb
        dpkg-buildpackage --build=binary --no-sign --no-pre-clean
        mv ../csvfs_*.deb ../csvfs-proxmox_*.deb out/
        rm -f ../csvfs_*.buildinfo ../csvfs_*.changes
        lintian --fail-on error,warning out/csvfs_*.deb out/csvfs-proxmox_*.deb
        ;;
    rpm)
        scripts/deps.sh rpm
        top=$PWD/target/rpm
        rm -rf "$top"
        rpmbuild -bb --quiet --define "_topdir $top" --define "source_dir $PWD" packaging/csvfs.spec
        mv "$top"/RPMS/*/*.rpm out/
        ;;
    *)
        echo "usage: $0 deb|rpm" >&2
        exit 2
        ;;
esac
ls -1 out/csvfs*."$1"
