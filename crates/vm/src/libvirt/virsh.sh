#!/bin/sh
# A stand-in for virsh. The libvirt of a node is a directory: state of the domain, its definition if libvirt has one, its live one (web1.xml), its log, the
# number of its QEMU. OWN and UUID are filled in.
own=OWN
uuid=UUID
at() { case $1 in qemu:///system) echo "$own" ;; *) echo "$1" ;; esac; }
dir=$(at "$2")
command=$3
shift 3
echo "$command $*" >>"$dir/calls"
fail() { echo "error: $*" >&2; exit 1; }
[ ! -e "$dir/away" ] || fail "failed to connect to the hypervisor"

runs() { grep -qs -e "$uuid" "/proc/$(cat "$1/pid" 2>/dev/null || echo none)/cmdline"; }
start() {
    image=$own/../ClusterStorage/V/web1.img
    [ -e "$image" ] || image=/dev/null
    env -i PATH="$PATH" setsid sh -c 'while sleep 0.1; do :; done' qemu -uuid "$uuid" 3<"$image" </dev/null >/dev/null 2>&1 &
    echo $! >"$1/pid"
    until runs "$1"; do sleep 0.01; done
    echo "$2" >"$1/state"
}
end() {
    echo "$2" >"$1/reason"
    kill -9 "$(cat "$1/pid")"
    while runs "$1"; do sleep 0.01; done
    look "$1"
}
# What libvirt does when a QEMU has ended.
look() {
    [ -e "$1/state" ] && ! grep -q 'shut off' "$1/state" && ! runs "$1" || return 0
    reason=$(cat "$1/reason" 2>/dev/null || echo crashed)
    rm -f "$1/reason" "$1/state"
    echo "2026-01-01 00:00:00.000+0000: shutting down, reason=$reason" >>"$1/web1.log"
    [ ! -e "$1/definition" ] || echo "shut off ($reason)" >"$1/state"
}

look "$dir"
case $command in
    domstate) cat "$dir/state" 2>/dev/null || fail "failed to get domain" ;;
    list)
        case "$*" in *--persistent*) file=definition ;; *) file=state ;; esac
        [ ! -e "$dir/$file" ] || echo "$uuid"
        ;;
    create)
        [ ! -e "$dir/refuses" ] || fail "$(cat "$dir/refuses")"
        cp "$1" "$dir/web1.xml"
        tpm=$dir/swtpm/$uuid/tpm2
        if grep -q '<tpm>' "$1" && [ ! -e "$tpm" ]; then
            mkdir -p "$tpm"
            printf new >"$tpm/tpm2-00.permall"
        fi
        start "$dir" "running (booted)"
        ;;
    destroy) runs "$dir" || fail "domain is not running"; end "$dir" destroyed ;;
    shutdown) end "$dir" shutdown ;;
    suspend) echo "paused (user)" >"$dir/state" ;;
    resume) echo "running (unpaused)" >"$dir/state" ;;
    dumpxml) case "$*" in *--inactive*) cat "$dir/definition" ;; *) cat "$dir/web1.xml" ;; esac ;;
    define) cp "$1" "$dir/definition" ;;
    undefine) rm "$dir/definition"; runs "$dir" || rm -f "$dir/state" ;;
    migrate)
        case "$*" in
            *--unsafe*) ;;
            *) [ ! -e "$dir/unsafe" ] || fail "Unsafe migration: Migration without shared storage is unsafe" ;;
        esac
        [ ! -e "$dir/broken" ] || fail "unable to connect to server"
        for to in "$@"; do :; done
        # With --p2p the source's libvirt opens the URI.
        case "$*" in *--p2p*qemu:///system) fail "Attempt to migrate guest to the same host" ;; esac
        cp "$dir/web1.xml" "$(at "$to")"
        start "$(at "$to")" "paused (user)"
        end "$dir" migrated
        ;;
    domjobabort) fail "no job is active on the domain" ;;
    *) fail "unknown command: '$command'" ;;
esac
