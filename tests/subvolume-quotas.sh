#!/bin/bash
# Tests the size limits of subvolumes in a lab of two nodes. It needs root and a kernel with XFS quotas, so `make test-services`
# runs it in a guest.
#
#   tests/subvolume-quotas.sh CSVCTL
set -euo pipefail
csvctl=$1
lab=quota$$

# Runs its standard input on a node. `full COMMAND...` expects ENOSPC, and `mib COLUMN PATH` prints a figure of df.
on() {
    # shellcheck disable=SC2016
    "$csvctl" lab exec --name "$lab" "$1" -- bash -euc '
        full() { if said=$("$@" 2>&1); then exit 1; fi; grep -E "No space left|is full" <<<"$said"; }
        mib() { df --output="$1" -m "$2" | tail -n 1; }
        put() { dd if=/dev/urandom of="$1" bs=1M count="$2" iflag=fullblock oflag=direct conv=notrunc,fsync status=none; }
        cd /ClusterStorage; set -x
        '"$(cat)"
}

# An emulated CPU misses heartbeats at the default interval.
"$csvctl" lab up --name "$lab" --dir /tmp/labs --nodes 2 --all-paths --fs xfs --size 512M --coordinator n1 \
    --set heartbeat_ms=1000 --timeout-s 300
trap '"$csvctl" lab down --name "$lab"' EXIT

on n2 <<'END'
csvctl subvolume create A --size 16M
csvctl subvolume create B --size '64 MiB'
(( $(mib size A) == 16 && $(mib size B) == 64 && $(mib size Volume1) > 400 ))
put A/image 12
csvctl snapshot create one A
full put A/appended 8
(( $(mib avail A) <= 1 && $(du -sk A/ | cut -f1) <= 16384 ))
rm A/appended
truncate --size 1G A/sparse
full put A/sparse 8
full fallocate --length 8M A/sparse
full csvctl clone A/image A/clone
put B/image 20
put Volume1/image 20
csvctl subvolume resize A 8M
put A/image 12
csvctl snapshot restore one
cmp A/image Volume1/.snapshots/one/A/image
csvctl --json volume state | jq -e '.[] | select(.node == "n2") | .mode == "direct" and .io.direct_writes > 0'
csvctl subvolume resize B 32M
END

# The limits survive a crash of the coordinator's csvfs and a move.
on n1 <<'END'
kill -KILL "$(cat /run/csv/Volume1.pid)"
full put B/more 16
rm B/more
owner=$(csvctl --json volume list | jq -r '.[0].owner')
csvctl volume move Volume1 "$([[ $owner == n1 ]] && echo n2 || echo n1)"
full put A/sparse 8
csvctl subvolume resize A 0
put A/sparse 8
csvctl subvolume list
csvctl --json subvolume list | jq -e '.[1] | .size_bytes == 33554432 and .used_bytes >= 20971520 and .warning == null'
csvctl volume offline Volume1
until csvctl --json volume list | jq -e '.[0].state == "Offline"'; do sleep 1; done
csvctl volume check Volume1
csvctl volume online Volume1
csvctl volume wait
full put B/more 16
END
echo "ok: the limits of subvolumes hold"
