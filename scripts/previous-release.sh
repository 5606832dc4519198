#!/bin/bash
# Builds an earlier commit for the upgrade tests, once: its programs in target/upgrade/COMMIT/src/target/release and, with
# `deb`, its package as target/upgrade/COMMIT/csvfs.deb.
#
#   scripts/previous-release.sh COMMIT [deb]
#
# To save time, the build is only lightly optimized, and the package has an empty web console.
set -euo pipefail
cd "$(dirname "$0")/.."
root=$PWD
dir=$root/target/upgrade/$1
release=$dir/src/target/release

if [[ ! -d $release ]]; then
    mkdir -p "$dir/src"
    git archive "$1" | tar -x -C "$dir/src"
    mkdir -p "$release"
    # Most libraries are the same as in the current build. Our own crates are left out: cargo would consider them up to date.
    if [[ -d target/release/deps ]]; then
        tar -c -C target/release --format=posix --exclude='csv*' --exclude='libcsv*' .fingerprint build deps | tar -x -C "$release"
    fi
fi

cd "$dir/src"
if [[ ! -e $dir/built ]]; then
    CARGO_TARGET_DIR=$dir/src/target CARGO_PROFILE_RELEASE_OPT_LEVEL=1 CARGO_PROFILE_RELEASE_DEBUG=false \
        "${CARGO:-cargo}" build --release --workspace --exclude csv-fuzz --bins
    touch "$dir/built"
fi

if [[ ${2:-} == deb && ! -e $dir/csvfs.deb ]]; then
    "$root/scripts/deps.sh" deb
    mkdir -p target/console
    touch target/console/index.html
    # Everything is built, so the package's `make build` must do nothing.
    sed -i 's/^build: .*/build:/' Makefile
    CARGO=true MAKEFLAGS='' DPKG_DEB_COMPRESSOR_TYPE=gzip dpkg-buildpackage --build=binary --no-sign --no-pre-clean
    mv "$dir"/csvfs_*.deb "$dir/csvfs.deb"
fi
