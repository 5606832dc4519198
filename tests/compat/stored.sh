#!/bin/bash
# Records what a release has stored when its whole cluster loses power, or checks that a build continues from there.
#
#   stored.sh record|check LEVEL SAMPLE.tar.xz CSVCTL
#
# LEVEL is the feature level of the release, which decides what it could store.
# The sample holds the LUN, the disk witness and the directories of two nodes, with keys that were made only for it.
# shellcheck disable=SC2016  # The nodes' shells expand their scripts.
set -euo pipefail

mode=$1 level=$2 sample=$(realpath "$3") csvctl=$4
# The name decides the nodes' addresses, which the sample has recorded.
name=stored
dir=/var/tmp/csv-lab/$name
STORED=(lun.img witness.img n{1,2}/state n{1,2}/etc/secrets)
# Compressible contents that tell their position.
PRELUDE='
    data() { seq -f "$1 %32765.0f" $(($2 * 32)); }
    api() { curl --silent --show-error --fail-with-body --unix-socket /run/csv/api.http "http://localhost/v1/$1" "${@:2}"; }
    eventually() { for _ in $(seq 240); do eval "$1" && return; sleep 0.5; done; false; }
    kept=/var/lib/csv/kept'

lab() { "$csvctl" lab "$1" --name "$name" "${@:2}"; }
on() { lab exec "$1" -- bash -euxo pipefail -c "$PRELUDE; $2"; }
on_volume() { on "$1" "eventually 'csvctl volume wait'; cd /ClusterStorage/Volume1; $2"; }
cut_power() { lab crash n2 && lab crash n1; }

record() {
    local steps='
        eventually "mountpoint -q /ClusterStorage/Volume1"; cd /ClusterStorage/Volume1
        mkdir d $kept; data a 4 >d/image; truncate -s 1G d/image; ln -s image d/link; setfattr -n user.note -v kept d/image
        data v 32 >vm.img; data s 1 >saved.img; sync vm.img saved.img d/image d; csvctl cluster settings group_settle_ms 0
        tcg="--memory 32 --set accelerator=tcg --set offline_action=kill --node n1 --start"
        csvctl vm add vm --disk $PWD/vm.img $tcg; csvctl vm add saved --disk $PWD/saved.img $tcg; csvctl vm stop saved --save'
    ((level < 4)) || steps+='
        csvctl token create monitor --role read >/dev/null; cp /run/csv/Volume1.book $kept/book'
    ((level < 7)) || steps+='
        csvctl snapshot create one d; csvctl snapshot hold one; csvctl clone d/image clone
        data b 1 | dd of=d/image bs=1M conv=notrunc,fsync status=none
        csvctl snapshot create two d; csvctl snapshot send two >$kept/full; csvctl snapshot create three d clone
        csvctl snapshot send three --from two >$kept/incremental; csvctl snapshot delete two; csvctl snapshot delete three
        head -c 3M $kept/full | csvctl snapshot receive --volume Volume1 && exit 1
        csvctl snapshot schedule set daily $PWD/d --every 1d --keep 3
        csvctl subvolume create Sales; data c 1 >/ClusterStorage/Sales/file; sync /ClusterStorage/Sales/file
        id=$(api volumes/Volume1/uploads -d "{\"path\": \"uploaded\", \"size_bytes\": 2097152}" | jq -r .id)
        data u 1 | api "volumes/Volume1/uploads/$id?offset_bytes=0" -T -
        csvctl vm snapshot vm first'
    ((level < 10)) || steps+='
        mkdir $kept/vms; csvctl vm backup vm --to $kept/vms'
    # A template with its VM, two VMs that have failed over to this site and a test copy. The other site then takes one back.
    ((level < 11)) || steps+='
        off="--memory 32 --set accelerator=tcg --set offline_action=kill --set nic=user"
        data g 1 >golden.img; csvctl vm add golden --disk $PWD/golden.img $off; csvctl vm template golden
        csvctl vm deploy golden web --address 192.0.2.11/24 --user ops
        csvctl site map --bridge br0=br-dr
        for vm in here away; do
            data $vm 1 >$vm.img; csvctl vm add $vm --disk $PWD/$vm.img $off; csvctl vm snapshot $vm replica
            csvctl snapshot send $vm@replica >/tmp/$vm; csvctl snapshot delete $vm@replica; csvctl vm remove $vm --disks
            csvctl snapshot receive --volume Volume1 --trust </tmp/$vm
        done
        csvctl site failover here --test; csvctl site failover here away --force
        away=$(csvctl db dump | jq -r .resources.away.id)
        api site-rosters -d "{\"cluster\": \"$(cat /proc/sys/kernel/random/uuid)\", \"name\": \"first\", \"vms\":
            [{\"id\": \"$away\", \"name\": \"away\", \"online\": true, \"priority\": 2000, \"site_failovers\": 9}]}"
        csvctl vm stop here; csvctl vm stop here-test; csvctl vm start away && exit 1
        history="/var/lib/csv/history/1/*/$(csvctl db dump | jq -r .resources.vm.id)"
        eventually "find $history -size +52c | grep -q ."; cat $history >$kept/history'
    steps+='
        csvctl cluster backup $kept/backup'
    ((level < 7)) || steps+='
        csvctl vm move-disk vm disk --to $PWD/moved --limit 1 --no-wait
        eventually "find moved -type f -size +0 | grep -q ."; sleep 2'
    # These are durable only in the intent log, which level 2 lacks.
    steps+='
        mkdir new; for number in $(seq 50); do : >new/$number; done'
    ((level >= 4)) || steps+='; sync new new/*'
    on n1 "$steps"
    cut_power
    ((level < 4)) || cp "$dir/n1/state/kept/book" "${sample%.tar.xz}.book"
    ((level < 11)) || cp "$dir/n1/state/kept/history" "${sample%.tar.xz}.history"
    tar --create --sparse --exclude=smb --exclude=log --exclude='*.jsonl' --exclude='*.mounted' -C "$dir" "${STORED[@]}" | xz -9 >"$sample"
}

check() {
    cut_power
    (cd "$dir" && rm -r "${STORED[@]}" ./*.pr && tar --extract --file "$sample")
    # One node has quorum only if it can read the witness.
    lab restart n2 --wait-s 0
    on_volume n2 'test "$(ls new | wc -l)" = 50'
    lab restart n1
    on_volume n1 '
        test "$(stat -c %s d/link -L) $(getfattr --only-values -n user.note d/image)" = "1073741824 kept"
        eventually "csvctl cluster update-level"'
    ((level >= 7)) || on_volume n1 'data a 4 | cmp -n 4M - d/image; csvctl vm start vm; data v 32 | cmp - vm.img'
    # A saved state that is not resumed is refused, or discarded with a warning. The sample of level 7 has none.
    ((level == 7)) || on_volume n1 '
        test -s saved.img.vmstate; csvctl vm start saved; test ! -e saved.img.vmstate; data s 1 | cmp - saved.img
        test "$(csvctl events | grep -Ec "(WARN|ERROR).* saved: ")" = 0'
    ((level < 4)) || on n1 'csvctl token revoke monitor'
    ((level < 7)) || on_volume n1 '
        data a 4 | cmp -n 4M - .snapshots/one/d/link; data a 4 | cmp -n 4M - clone; data b 1 | cmp -n 1M - d/image
        cmp -i 1M -n 8M d/image clone
        csvctl snapshot delete one && exit 1
        data x 4 | dd of=clone bs=1M conv=notrunc,fsync status=none
        eventually "csvctl snapshot restore one"; data a 4 | cmp -n 4M - d/image
        test -s .csv-receive/*/progress
        csvctl snapshot receive --volume Volume1 <$kept/full; csvctl snapshot receive --volume Volume1 <$kept/incremental
        data b 1 | cmp -n 1M - .snapshots/three/d/image; data a 4 | cmp -n 4M - .snapshots/three/clone
        csvctl --json snapshot schedule list | jq -e ".[0] | .name == \"daily\" and .spec.keep == 3"
        eventually "data c 1 | cmp - /ClusterStorage/Sales/file"
        id=$(api volumes/Volume1/uploads | jq -r ".[0].id")
        data u 2 | tail -c 1M | api "volumes/Volume1/uploads/$id?offset_bytes=1048576" -T -; data u 2 | cmp - uploaded
        eventually "! find moved -type f | grep ."; csvctl vm start vm; data v 32 | cmp - vm.img
        csvctl vm stop vm --kill; eventually "csvctl vm restore vm first"; data v 32 | cmp - vm.img'
    ((level < 10)) || on_volume n1 '
        data x 1 | dd of=vm.img conv=notrunc,fsync status=none; csvctl vm restore vm --from $kept/vms; data v 32 | cmp - vm.img'
    ((level < 11)) || on_volume n1 '
        csvctl vm start golden && exit 1
        csvctl vm deploy golden next --address 192.0.2.11/24 && exit 1
        csvctl vm deploy golden next --address 192.0.2.12/24; csvctl vm start web
        for vm in web next; do data g 1 | cmp - "$(csvctl --json vm disks $vm | jq -r ".[0].path")"; done
        api site-map | jq -e ".bridges.br0 == \"br-dr\""
        api site | jq -e "[.vms[] | {(.vm): .place}] | add | .away == \"reclaimed\" and .here == \"guest\""
        csvctl vm start away && exit 1
        csvctl site remove-test; csvctl vm show here-test && exit 1
        csvctl vm start here; data here 1 | cmp - "$(csvctl --json vm disks here | jq -r ".[0].path")"'
    on n1 'csvctl --json alert list | jq -e "all(.kind != \"record-damaged\")"'
    cut_power
    rm -r "$dir/n1/state/cluster"
    lab restart n1 --wait-s 0
    on n1 'eventually "test -S /run/csv/csvd.sock"; csvctl cluster restore $kept/backup --others-are-down'
    on_volume n1 'csvctl vm list | grep "^vm "; data v 32 | cmp - vm.img'
    ((level < 4)) || on n1 'csvctl --json token list | jq -e ".[0].name == \"monitor\""'
}

lab up --nodes 2 --witness --all-paths --fs xfs --size 512M
trap 'lab down' EXIT
case $mode in
    record) record ;;
    check) check ;;
    *) exit 2 ;;
esac
