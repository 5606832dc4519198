#!/bin/bash
# Installs what is missing for some groups of scripts/packages.txt, by default `build`, and first says what that is.
#
#   scripts/deps.sh [GROUP...]
#
# System packages come from apt or dnf. None is removed or downgraded, and no service is started or enabled. Everything else goes
# into target/tools.
set -euo pipefail
cd "$(dirname "$0")/.."
# shellcheck source=scripts/apt.sh
. scripts/apt.sh

RUST_MIN=1.88
RUST_INSTALLED=1.95.0
tools=$PWD/target/tools
# As in the Makefile.
PATH=$tools/rust/bin:$HOME/.cargo/bin:$tools/bin:$PATH:/usr/sbin:/sbin

groups=" ${*:-build} "
wants() { [[ $groups == *" $1 "* ]]; }
say() { echo "deps: $*" >&2; }
die() { say "$*"; exit 1; }
has() { command -v "$1" >/dev/null; }
as_root() { if ((EUID == 0)); then "$@"; else sudo "$@"; fi; }

is_present() {
    local probes probe
    IFS='|' read -ra probes <<<"$1"
    for probe in "${probes[@]}"; do
        case $probe in
            /*) compgen -G "$probe" ;;
            pc:*) pkg-config --exists "${probe#pc:}" ;;
            py:*) python3 -c "import ${probe#py:}" ;;
            *) has "$probe" ;;
        esac >/dev/null 2>&1 && return
    done
    return 1
}

has_rust() {
    local version
    read -r _ version _ < <(rustc --version 2>/dev/null) && printf '%s\n' "$RUST_MIN" "$version" | sort --version-sort --check=quiet &&
        has cargo && { ! wants checks || { cargo fmt --version && cargo clippy --version; } >/dev/null 2>&1; }
}

# Prints the first of the alternatives that apt offers, or else the last.
apt_choice() {
    local name
    for name in ${1//|/ }; do
        if [[ $1 == *"$name|"* ]] && apt_offers "$name"; then break; fi
    done
    echo "$name"
}

# RPM packages enable their services as the presets say.
dnf_install() {
    local preset=/run/systemd/system-preset/00-csvfs-deps.preset status=0
    as_root mkdir -p "${preset%/*}" && as_root tee "$preset" <<<'disable *' >/dev/null || return
    as_root dnf install --assumeyes --setopt=install_weak_deps=False --setopt=obsoletes=False --setopt=allow_downgrade=False "$@" ||
        status=$?
    as_root rm "$preset"
    return "$status"
}

install_packages() {
    local needed_by probe apt dnf package missing=() packages=()
    while read -r needed_by probe apt dnf <&3; do
        [[ $needed_by == [a-z]* && $groups =~ \ (${needed_by//,/|})\  ]] || continue
        is_present "$probe" && continue
        package=$dnf
        if has_apt; then
            apt_prepare
            package=$(apt_choice "$apt")
        fi
        if [[ $package == - ]]; then
            say "no package is known for $probe; whatever needs it cannot run"
        else
            missing+=("${probe%%|*}") packages+=("$package")
        fi
    done 3<scripts/packages.txt
    ((${#missing[@]})) || return 0
    has_apt || has dnf || die "this system has neither apt nor dnf; install these and try again: ${missing[*]}"
    mapfile -t packages < <(printf '%s\n' "${packages[@]}" | sort -u)
    as_root true || die "installing packages needs root or sudo; install these and try again: ${packages[*]}"
    say "installing ${packages[*]}"
    if has_apt; then apt_install "${packages[@]}"; else dnf_install "${packages[@]}"; fi ||
        die "cannot install the packages, for the reason above; install them yourself and try again"
}

install_rust() {
    local name work=$tools/rust-download
    name=rust-$RUST_INSTALLED-$(uname -m)-unknown-linux-gnu
    local url=${RUSTUP_DIST_SERVER:-https://static.rust-lang.org}/dist/$name.tar.xz
    say "no complete Rust $RUST_MIN or later was found; unpacking $url into target/tools/rust"
    mkdir -p "$work"
    (cd "$work" && curl --fail --silent --show-error --location --remote-name-all "$url" "$url.sha256" &&
        sha256sum --check --quiet "$name.tar.xz.sha256" && tar -xf "$name.tar.xz" &&
        "$name/install.sh" --prefix="$tools/rust" --without=rust-docs --disable-ldconfig >/dev/null) ||
        die "cannot install Rust; install $RUST_MIN or later, with rustfmt and clippy, and try again"
    rm -r "$work"
    hash -r
}

# unpack FILE PACKAGE: copies one file of a package that would conflict with another, start a service or edit the configuration.
unpack() {
    [[ ! -e $tools/$1 ]] && has_apt || return 0
    local package work=$tools/unpacked
    apt_prepare
    package=$(apt_choice "$2")
    say "unpacking target/tools/$1 from $package"
    apt_unpack "$package" "$work" || die "cannot download $package, for the reason above"
    install -D "$(find "$work" -type f -name "${1##*/}" ! -path "$work/usr/share/*" ! -path "$work/etc/*")" "$tools/$1"
    rm -r "$work"
}

# python_tools NAME REQUIREMENTS: installs a virtual environment, unless it is up to date.
python_tools() {
    cmp -s "$2" "$tools/$1/requirements.txt" && return
    say "installing $2 into target/tools"
    python3 -m venv --clear "$tools/$1" &&
        "$tools/$1/bin/pip" install --quiet --disable-pip-version-check --no-deps --no-compile --requirement "$2" &&
        cp "$2" "$tools/$1/requirements.txt"
}

# compile NAME VERSION: builds a program from crates.io, unoptimised.
compile() {
    [[ ! -x $tools/bin/$1 ]] || return 0
    say "compiling $1 $2 into target/tools"
    CARGO_PROFILE_DEV_DEBUG=false cargo install --quiet --debug --locked --root "$tools" --version "$2" "$1"
}

# cargo_tool NAME VERSION: prefers conda-forge's binary, because compiling takes minutes.
cargo_tool() {
    has "$1" && return
    if has micromamba && say "installing $1 $2 into target/tools" &&
        micromamba create --quiet --yes --prefix "$tools/$1" --override-channels --channel conda-forge "$1=$2" >&2; then
        ln -sf "../$1/bin/$1" "$tools/bin/$1"
    else
        compile "$@"
    fi
}

for group in $groups; do
    grep -qE "^([a-z]+,)*${group}[, ]" scripts/packages.txt || die "scripts/packages.txt has no group $group"
done
if wants long; then groups+="unit "; fi
if wants unit; then groups+="lab runner "; fi
if wants lab && ! has_apt; then groups+="busybox "; fi
if wants long && ! has_apt; then groups+="promtool "; fi
if { wants build || wants checks; } && ! has_rust; then groups+="rust "; fi

mkdir -p "$tools/bin"
install_packages
if wants rust; then install_rust; fi
if wants lab; then unpack bin/busybox busybox-static; fi
if wants snapshots; then unpack bin/qemu-ga qemu-guest-agent; fi
if wants services; then unpack lib/libnss_winbind.so.2 libnss-winbind; fi
if wants templates && has_apt && [[ ! -e $tools/cloud-init/usr ]]; then
    say "unpacking target/tools/cloud-init"
    apt_unpack cloud-init "$tools/cloud-init" || say "cannot download cloud-init; the comparison with it will be skipped"
fi
if wants checks; then
    python_tools linters scripts/lint-requirements.txt || say "cannot install ruff and mypy; their checks will be skipped"
    cargo_tool cargo-deny 0.19.0 || say "cannot install cargo-deny; its checks will be skipped"
fi
if wants runner; then cargo_tool cargo-nextest 0.9.100; fi
if wants long; then
    python_tools python tests/api/requirements.txt
    unpack bin/promtool 'promtool|prometheus'
    compile fsx 0.3.2
    compile pjdfstest 0.2.2
fi
