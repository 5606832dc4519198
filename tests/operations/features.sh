# shellcheck shell=sh
# shellcheck disable=SC2010,SC2012,SC2015,SC2046,SC2059,SC2086  # The tests choose all names, and none has a space.
# Where operations, VM identity and the users of files meet, for tests/protection/operations.rs. It runs after scenarios.sh.

refused() { text=$1; shift; ! said=$(csvctl "$@" 2>&1) && echo "$said" | grep -qF -- "$text" || { echo "$* said: $said" >&2; false; }; }
status() { curl -s -o /dev/null -w '%{http_code}' --unix-socket /run/csv/api.http "$@"; }
macs() { csvctl api GET "/v1/vms/$1/nics" | jq -r '.[].mac'; }
new_vm() { name=$1; shift; csvctl vm add "$name" --memory 32 --set accelerator=tcg --set shutdown_timeout_s=0 "$@"; }

edits_are_atomic() {
    truncate -s 1M $V/e.img $V/e1.img $V/e2.img $V/e3.img
    new_vm e --disk $V/e.img
    for number in 1 2 3; do csvctl vm add-disk e $V/e$number.img & done
    wait
    csvctl group set e --priority 7 & csvctl group set e --failover-threshold 9 & csvctl vm set e --cpus 2 &
    wait
    equal "$(disks e | wc -l) $(show e .cpus) $(csvctl api GET /v1/groups/e | jq -c '[.priority, .failovers_allowed]')" "4 2 [7,9]"
    old=$(show e .revision)
    equal "$(status -X PUT -H "If-Match: \"$old\"" localhost/v1/vms/e -d '{"properties": {"cpus": 3}}')" 200
    equal "$(status -X PUT -H "If-Match: \"$old\"" localhost/v1/vms/e -d '{"properties": {"cpus": 4}}')" 412
    equal "$(status -X DELETE -H "If-Match: \"$old\"" localhost/v1/vms/e) $(show e .cpus)" "412 3"
    equal "$(csvctl --json vm remove e --disks | jq '.deleted | length') $(files -name 'e*.img')" "4 "
}

a_name_is_not_an_identity() {
    printf one >$V/a.img; printf two >$V/b.img; truncate -s 1M $V/a.img $V/b.img
    new_vm a --disk $V/a.img --set nic=user --priority 9 --node n2
    mac=$(macs a) id=$(show a .id)
    csvctl vm snapshot a s
    csvctl snapshot schedule set daily --vm a --every 1d --keep 1
    csvctl vm rename a old
    new_vm a --disk $V/b.img --set nic=user
    equal "$(macs old) $(show old .id) $(csvctl api GET /v1/snapshot-schedules | jq -r '.[0].spec.vm')" "$mac $id old"
    [ "$(macs a)" != "$mac" ]
    refused "now named old" vm restore a s
    csvctl vm restore old s
    equal "$(macs old)" "$mac"
    csvctl snapshot schedule remove daily
    csvctl vm remove old
    refused "an earlier VM" vm restore a s
    csvctl vm remove a --disks
    printf new | dd of=$V/a.img conv=notrunc status=none
    csvctl vm restore a s
    equal "$(marks a) $(disks a) $(show a .id)" "one $V/a.img $id"
    equal "$(csvctl api GET /v1/groups/a | jq -c '[.priority, .preferred]')" '[9,["n2"]]'
    csvctl vm remove a --disks
    echo unrelated >$V/a.img
    csvctl vm restore a s
    equal "$(marks a) $(cat $V/a.img)" "one unrelated"
}

a_backing_file_is_protected() {
    head -c 1M /dev/urandom >$V/base.img; chmod 644 $V/base.img
    qemu-img create -q -f qcow2 -b base.img -F raw $V/linked.qcow2
    new_vm template --disk $V/base.img
    new_vm linked --disk $V/linked.qcow2
    refused "VM linked as a backing file" vm start template
    refused "VM linked as a backing file" group online template
    refused "VM linked as a backing file" vm remove template --disks
    refused "VM linked as a backing file" vm resize-disk template disk 2M
    csvctl vm snapshot linked s
    csvctl vm move-disk linked disk --to Volume2
    csvctl vm remove template
    refused "snapshot linked@s" api DELETE "/v1/volumes/Volume1/files?path=base.img"
    csvctl vm restore linked s
    equal "$(disks linked)" $W/linked.qcow2
    qemu-img compare -F raw $W/linked.qcow2 $V/base.img
    csvctl volume rename Volume2 Second
    csvctl volume offline Second
    until csvctl volume list | grep -i 'Second.* offline'; do sleep 0.2; done
    refused "backing file" api DELETE "/v1/volumes/Volume1/files?path=base.img"
    touch $V/unrelated
    csvctl api DELETE "/v1/volumes/Volume1/files?path=unrelated"
    refused "VM linked" volume remove Second
    csvctl volume remove Second --force
    until csvctl volume add Volume2; do sleep 0.5; done
    csvctl volume wait
    test -e "$(disks linked)"
}

a_selection_is_handled_whole() {
    csvctl vm batch snapshot a linked --snapshot both
    csvctl vm batch start a linked
    csvctl vm batch move --all --to n3
    equal "$(show a .node) $(show linked .node)" "n3 n3"
    refused "already exists" vm batch snapshot --from n3 --snapshot both
    csvctl vm batch stop --from n3
    equal "$(show a .state) $(show linked .state)" "stopped stopped"
}
