# shellcheck shell=bash
# Functions for apt, to be sourced. They use the host's configured sources, with package lists of their own under target/. Only
# apt_install needs root or changes the host.

apt_scripts=$(dirname "$(realpath "${BASH_SOURCE[0]}")")
apt_dir=${apt_scripts%/*}/target/apt-$EUID
apt_options=(-o "Dir::State::lists=$apt_dir/lists" -o "Dir::Etc::sourcelist=$apt_dir/sources.list" -o Acquire::Languages=none
    -o "Dir::Cache::pkgcache=$apt_dir/pkgcache.bin" -o Dir::Cache::srcpkgcache=)

has_apt() { command -v apt-get >/dev/null && [[ -e /etc/debian_version ]]; }
apt_get() { LC_ALL=C apt-get -q "${apt_options[@]}" "$@"; }
apt_cache() { LC_ALL=C apt-cache "${apt_options[@]}" "$@"; }
apt_offers() { [[ $(apt_cache policy "$1") =~ Candidate:\ [0-9] ]]; }
os_release() { sed -nE "s/^$1=\"?([^\"]*)\"?$/\1/p" /etc/os-release; }

# One unreachable source must not stop the others. Whatever needs it fails later.
apt_update() {
    apt_get update >"$apt_dir/update.log" 2>&1 || echo "apt: some package lists could not be fetched; see $apt_dir/update.log" >&2
    apt_is_updated=yes
}

# Fetches the lists once per script.
apt_prepare() {
    [[ -z ${apt_is_updated:-} ]] || return 0
    mkdir -p "$apt_dir/lists/partial"
    cat /etc/apt/sources.list >"$apt_dir/sources.list" 2>/dev/null || true
    apt_update
}

# apt_source FILTER...: the address of the first source whose release has these fields.
apt_source() {
    # shellcheck disable=SC2016  # apt expands it.
    apt_get indextargets --format '$(REPO_URI)' "$@" | sed -n 1p
}

# The host's Debian mirror. Prints nothing on other systems.
debian_mirror() {
    has_apt || return 0
    apt_prepare
    apt_source 'Label: Debian'
}

# Makes Debian's backports available on request, as PACKAGE/$backports.
apt_add_backports() {
    backports=$(os_release VERSION_CODENAME)-backports
    apt_prepare
    [[ -z $(apt_source "Codename: $backports") ]] || return 0
    echo "deb $(debian_mirror) $backports main" >>"$apt_dir/sources.list"
    apt_update
}

# apt_unpack PACKAGE DIR: extracts a package without installing it.
apt_unpack() {
    local status=0
    apt_prepare
    mkdir -p "$2/download"
    (cd "$2/download" && apt_get download "$1" >log 2>&1 && dpkg-deb --extract ./*.deb ..) || {
        status=$?
        cat "$2/download/log" >&2
    }
    rm -r "$2/download"
    return "$status"
}

# apt_install PACKAGE...: fails rather than remove or downgrade a package. Needs the function as_root.
apt_install() {
    local packages=("$@") install=(install --yes --no-remove --no-install-recommends) log=$apt_dir/install.log index name
    # A qemu-utils from backports conflicts with the stable emulator.
    if [[ $* == *qemu-* && $(dpkg-query --show qemu-utils 2>/dev/null) == *~bpo* ]]; then
        apt_add_backports
        for index in "${!packages[@]}"; do
            [[ ${packages[index]} != qemu-* ]] || packages[index]+=/$backports
        done
        packages+=({qemu-system-common,qemu-system-data,seabios}"/$backports")
        echo "deps: QEMU comes from $backports, to match the installed qemu-utils" >&2
    fi
    # That QEMU's block drivers upgrade GlusterFS's libraries, with which the stable server installs but does not start.
    if [[ $* == *glusterfs-* && $(dpkg-query --show qemu-utils 2>/dev/null) == *~bpo* ]]; then
        apt_add_backports
        for index in "${!packages[@]}"; do
            [[ ${packages[index]} != glusterfs-* ]] || packages[index]+=/$backports
        done
        echo "deps: GlusterFS comes from $backports, because QEMU uses its libraries" >&2
    fi
    apt_get --simulate "${install[@]}" "${packages[@]}" >"$log" 2>&1 || { tail -n 30 "$log" >&2; return 1; }
    awk '$1 == "Inst" { if ($3 ~ /^\[/) upgraded = upgraded " " $2; else added++ }
        END { print "deps: with dependencies, that adds " added + 0 " packages and upgrades" (upgraded ? upgraded : " none") }' "$log" >&2

    mkdir -p "$apt_dir/helpers"
    for name in deb-systemd-helper deb-systemd-invoke invoke-rc.d update-rc.d pam-auth-update; do
        ln -sf "$apt_scripts/inert-helper.sh" "$apt_dir/helpers/$name"
    done
    # Some packages call systemctl themselves. Where it does not exist, nothing must find a stand-in.
    ! command -v systemctl >/dev/null || ln -sf "$apt_scripts/inert-helper.sh" "$apt_dir/helpers/systemctl"
    as_root env DEBIAN_FRONTEND=noninteractive NEEDRESTART_SUSPEND=1 SYSTEMD_OFFLINE=1 apt-get -q "${apt_options[@]}" \
        -o "DPkg::Path=$apt_dir/helpers:/usr/sbin:/usr/bin:/sbin:/bin" -o DPkg::Options::=--force-confold -o DPkg::Lock::Timeout=300 \
        "${install[@]}" "${packages[@]}" </dev/null >"$log" 2>&1 || { tail -n 30 "$log" >&2; return 1; }
}
