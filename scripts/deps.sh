#!/bin/bash
# Installs what building, running and testing csvfs need on Debian: system packages and, where there is none or one
# too old, the Rust toolchain. Does nothing, quickly, when all is there. The package lists are fetched once, and only
# when something is missing.
#
#   scripts/deps.sh [checks] [tests] [guests] [snapshots] [services] [hosts] [deb] [rpm] [peers]
#                                 also installs what `make check`, `make test`, `make test-vm`, `make test-hosts`,
#                                 `make deb`, `make rpm` or `make bench-peers` needs
set -euo pipefail

PACKAGES=(
    # build
    build-essential pkg-config libsmbclient-dev libpam0g-dev ca-certificates curl git
    # run
    samba smbclient e2fsprogs xfsprogs fuse3 iproute2 mount util-linux
    # programs that the tests run on volumes; PostgreSQL too, where it is installed
    libcap2-bin rsync sqlite3 tar
    # tests of resource types; libvirt without its services
    bind9 bind9-dnsutils resource-agents libvirt-daemon libvirt-daemon-driver-qemu libvirt-clients swtpm swtpm-tools
    # lab, tests, benchmarks, virtual machine demo
    acl attr busybox-static cpio fio kmod ovmf procps psmisc qemu-system-x86 qemu-utils xz-utils zstd
)
RUST_MIN=1.88

for more in "$@"; do
    case $more in
        checks) PACKAGES+=(shellcheck) ;;
        tests) PACKAGES+=(b3sum chromium haproxy jq openssl) ;;
        services) PACKAGES+=(faketime krb5-user ldb-tools libnss-winbind samba-ad-dc samba-ad-provision samba-dsdb-modules winbind wrk) ;;
        # QEMU's iSCSI initiator.
        guests) PACKAGES+=(qemu-block-extra dmsetup multipath-tools) ;;
        snapshots) PACKAGES+=(qemu-guest-agent) ;;
        hosts) PACKAGES+=(mmdebstrap openssh-client) ;;
        deb) PACKAGES+=(debhelper dpkg-dev fakeroot lintian bash-completion) ;;
        peers) PACKAGES+=(glusterfs-server glusterfs-client ocfs2-tools) ;;
        rpm) PACKAGES+=(rpm) ;;
    esac
done

# These often come from elsewhere than Debian's packages.
command -v npm >/dev/null || PACKAGES+=(nodejs npm)
if [[ " $* " =~ \ (checks|tests)\  ]] && ! python3 -c 'import ensurepip' 2>/dev/null; then
    PACKAGES+=(python3-venv)
fi

# Samba's module catia is in a package of its own up to Debian 12, and in samba itself from 13 on.
if (. /etc/os-release && [[ ${ID:-} == debian && ${VERSION_ID:-99} -lt 13 ]]); then
    PACKAGES+=(samba-vfs-modules)
fi

find_missing() {
    local package status
    missing=()
    for package in "${PACKAGES[@]}"; do
        status=$(dpkg-query -W -f '${db:Status-Status}' "$package" 2>/dev/null || true)
        [[ $status == installed ]] || missing+=("$package")
    done
}

find_missing
# Twice, since the first time can remove a package that came from elsewhere and does not fit, as a newer qemu-utils.
for _ in 1 2; do
    ((${#missing[@]})) || break
    echo "deps: installing ${missing[*]}" >&2
    as_root=()
    if ((EUID != 0)); then
        command -v sudo >/dev/null || { echo "deps: run this as root, packages are missing: ${missing[*]}" >&2; exit 1; }
        as_root=(sudo)
    fi
    export DEBIAN_FRONTEND=noninteractive
    log=$(mktemp)
    trap 'rm -f "$log"' EXIT
    # Samba's own services are not wanted: csvfs starts a private smbd, and only where it coordinates a volume.
    if ! {
        "${as_root[@]}" apt-get update -q &&
        "${as_root[@]}" env DEBIAN_FRONTEND=noninteractive RUNLEVEL=1 \
            apt-get install -y -q --no-install-recommends "${missing[@]}"
    } >"$log" 2>&1; then
        tail -n 30 "$log" >&2
        echo "deps: could not install ${missing[*]}; the lines above say why" >&2
        exit 1
    fi
    find_missing
done

PATH=$PATH:$HOME/.cargo/bin
have=$(rustc --version 2>/dev/null | awk '{print $2}' || true)
if [[ -z $have || $(printf '%s\n' "$RUST_MIN" "$have" | sort -V | head -n 1) != "$RUST_MIN" ]]; then
    echo "deps: installing Rust (found: ${have:-none}, needed: $RUST_MIN)" >&2
    curl --proto '=https' --tlsv1.2 -sSf https://sh.rustup.rs |
        sh -s -- -y -q --no-modify-path --profile minimal --component rustfmt --component clippy
fi
if ! command -v cargo-fmt >/dev/null || ! command -v cargo-clippy >/dev/null; then
    rustup component add rustfmt clippy
fi

# The remaining tools go into target/tools.
cd "$(dirname "$0")/.."
tools=$PWD/target/tools
PATH=$PATH:$tools/bin

# python_tools NAME REQUIREMENTS: installs a virtual environment, unless it is up to date.
python_tools() {
    cmp -s "$2" "$tools/$1/requirements.txt" && return
    echo "deps: installing $2" >&2
    python3 -m venv --clear "$tools/$1" &&
        "$tools/$1/bin/pip" install --quiet --disable-pip-version-check --no-deps --no-compile --requirement "$2" &&
        cp "$2" "$tools/$1/requirements.txt"
}

# cargo_tool NAME VERSION: installs conda-forge's binary if micromamba is available, and else compiles it, which takes minutes.
cargo_tool() {
    command -v "$1" >/dev/null && return
    echo "deps: installing $1 $2" >&2
    mkdir -p "$tools/bin"
    if command -v micromamba >/dev/null &&
        micromamba create --quiet --yes --prefix "$tools/$1" --override-channels --channel conda-forge "$1=$2" >&2; then
        ln -sf "../$1/bin/$1" "$tools/bin/$1"
    else
        cargo install --quiet --debug --locked --root "$tools" --version "$2" "$1"
    fi
}

if [[ " $* " == *" checks "* ]]; then
    python_tools linters scripts/lint-requirements.txt || echo "deps: could not install ruff and mypy; their checks will be skipped" >&2
    cargo_tool cargo-deny 0.19.0 || echo "deps: could not install cargo-deny; its checks will be skipped" >&2
fi

[[ " $* " == *" tests "* ]] || exit 0

cargo_tool cargo-nextest 0.9.100 || echo "deps: could not install cargo-nextest; the tests will run one at a time" >&2
# The clients of the suite `api`.
python_tools python tests/api/requirements.txt
# Up to Debian 12 promtool is in the package of the server, which would be started if it were installed.
if [[ ! -x target/tools/bin/promtool ]]; then
    echo "deps: unpacking promtool" >&2
    download() { apt-get download -qq promtool 2>/dev/null || apt-get download -qq prometheus; }
    unpacked=$(mktemp -d)
    (
        cd "$unpacked"
        download || { $( ((EUID == 0)) || echo sudo) apt-get update -qq && download; }
        dpkg-deb --fsys-tarfile ./*.deb | tar -x ./usr/bin/promtool
    )
    install -D "$unpacked/usr/bin/promtool" target/tools/bin/promtool
    rm -r "$unpacked"
fi
