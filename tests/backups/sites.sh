# shellcheck shell=bash
# shellcheck disable=SC2010,SC2046,SC2086  # The tests choose all names, and none has a space.
# The scenarios of tests/sites.rs. They use the functions of scenarios.sh and fleet.sh.

# What a guest knows itself by.
hardware() { csvctl vm control web qmp '{"execute": "query-uuid"}' | grep -o '[0-9a-f-]\{36\}'; csvctl api GET /v1/vms/web/nics | jq -r '.[].mac'; }
has_replica() { csvctl --json backup status | jq -en 'input[0].replica_unix_ms' >/dev/null; }

a_fleet_is_replicated() {
    for name in app db retired template late; do put "$V/$name.img" 1 512; done
    head -c 1M /dev/zero >$V/tools.iso
    add app $V/app.img --disk $V/tools.iso,bus=sata,readonly=on
    for name in db retired template late; do add "$name" "$V/$name.img"; done
    csvctl group set template --priority 4000
    csvctl group set app --priority high --start-after db
    csvctl group set retired --priority low
    csvctl group set late --priority 1
    for name in db app retired; do csvctl vm start "$name"; done
    csvctl snapshot schedule set dr --vms app,db,retired,template --every 10s --keep 2 --replicate-to site2:Replica
}

is_planned() { [ "$(csvctl --json site plan | jq -r 'map("\(.vm):\(.action)") | join(" ")')" = "$1" ]; }
group() { csvctl api GET "/v1/groups/$1" | jq -c "$2"; }

the_fleet_fails_over() {
    head -c 1M /dev/zero >/ClusterStorage/Replica/tools.iso
    csvctl site failover --volume Replica
    equal "$(csvctl api GET /v1/groups | jq -r 'map("\(.name):\(.state)") | join(" ")')" "app:online db:online template:offline"
    equal "$(group app '[.priority, .policy.start_after]')" '[3000,["db"]]'
    (($(group db .since_unix_ms) <= $(group app .since_unix_ms)))
    equal "$(csvctl --json vm disks app | jq -r '.[1].path')" /ClusterStorage/Replica/tools.iso
    refused 'belongs to this cluster' site failover template --volume Replica
    csvctl site failover retired --volume Replica
    equal "$(group retired .state)" '"online"'
}

FLEET="app db files stopped golden $(echo vm{1..15})"
RUNNING="app db files $(echo vm{1..15})"
all_disks() { for name in $FLEET; do csvctl --json vm disks $name | jq -r '.[].path' | grep -v 'iso\|qcow2'; done; }
# Without the sector that the guest writes.
checksums() { for file in $(all_disks); do tail -c +65537 $file | md5sum; done; }
all_counts() { for name in $RUNNING; do counts $name; done; }
write_records() { for file in $(all_disks | grep -v golden); do put $file $1; done; }
states() { csvctl --json vm list | jq -r 'group_by(.state) | map("\(.[0].state)=\(length)") | join(" ")'; }
has_states() { [ "$(states)" = "$1" ]; }
is_replicated_since() {
    csvctl --json backup status | jq -en --argjson at "$1" 'input | all(.replica_unix_ms > $at)' >/dev/null
}
starts_in_order() { (($(group db .since_unix_ms) <= $(group app .since_unix_ms))); }

twenty_vms_are_replicated() {
    ip link add prod up type bridge
    mkdir $V/iso
    head -c 1M /dev/zero >$V/iso/tools.iso
    put $W/files.data 0 64
    add_guest golden --set nic=tap,bridge=prod
    csvctl vm template golden
    csvctl vm deploy golden vm --count 15 --address 10.0.0.11/24
    add_guest app --disk $V/iso/tools.iso,bus=sata,readonly=on
    add_guest db
    add_guest files --disk $W/files.data
    put $V/base.img 0 32
    qemu-img create -q -f qcow2 -F raw -b base.img $V/stopped.qcow2
    add stopped $V/stopped.qcow2
    csvctl group set app --priority high --start-after db
    csvctl vm batch start db $(echo $RUNNING | tr ' ' '\n' | grep -vx db)
    csvctl snapshot schedule set dr --all-vms --every 30s --keep 2 --replicate-to site2:Replica --map-volume Volume2=Volume2
}

the_second_site_is_prepared() {
    ip link add standby up type bridge
    ip link add sandbox up type bridge
    mkdir /ClusterStorage/Replica/media
    head -c 1M /dev/zero >/ClusterStorage/Replica/media/tools.iso
    csvctl site map --path /unused/=/a
    equal "$(csvctl --json site map --unset /unused/ | jq '.paths | length')" 0
    csvctl site map --bridge prod=standby --path $V/iso=/ClusterStorage/Replica/media
}

a_test_is_isolated_and_leaves_nothing() {
    local before
    files() { find /ClusterStorage/*/ -name '.*' -prune -o -print | sort; }
    before=$(files)
    refused 'is not isolated' site failover --test --network standby
    csvctl site failover vm1 files --test --network sandbox
    equal "$(ip -br link show master sandbox | wc -l) $(ip -br link show master standby | wc -l)" '1 0'
    csvctl site remove-test
    equal "$(states) $(files)" " $before"
    refused 'the other site is up' site failover
}

twenty_vms_fail_over() {
    csvctl site plan
    csvctl site failover
    equal "$(states)" 'off=2 running=18'
    starts_in_order
    equal "$(ip -br link show master standby | wc -l)" 15
    equal "$(csvctl --json vm disks app | jq -r '.[1].path')" /ClusterStorage/Replica/media/tools.iso
    equal "$(csvctl --json vm disks files | jq -r '.[1].path')" $W/files.data
    equal "$(property vm15 cloud_address)" 10.0.0.25/24
    is_protected_template golden
}

the_first_site_stands_down() {
    within 100 alerted vm-failed-over
    within 30 has_states off=20
    mkdir -p $B
    refused 'has failed over' vm start db
    refused 'has failed over' vm backup db --to $B
}

twenty_vms_are_back() {
    equal "$(states)" 'off=2 running=18'
    starts_in_order
    equal "$(ip -br link show master prod | wc -l)" 15
    equal "$(csvctl --json vm disks app | jq -r '.[1].path')" $V/iso/tools.iso
    equal "$(csvctl --json vm disks files | jq -r '.[1].path')" $W/files.data
    is_protected_template golden
    qemu-img compare -F raw "$(disk stopped)" $V/base.img
    # Only the changes were sent.
    equal "$(csvctl --json snapshot list | jq 'map(select(.name | contains("failback")).own_bytes) | add < 8388608')" true
    if alerted vm-failed-over; then return 1; fi
}

has_no_failback_left() { csvctl --json snapshot list --no-usage | jq -en 'input | all((.name | contains("failback") | not) and (.held | not))'; }

namesakes_are_replicated() {
    for file in {$V,$W}/{disk,both}.img; do put $file 1 16; done
    add one $V/disk.img --start
    add two $W/disk.img --start
    add both $V/both.img --disk $W/both.img --start
    csvctl snapshot schedule set dr --all-vms --every 10s --keep 2 --replicate-to site2:Replica
    within 60 is_replicated_since 0
}

a_missing_bridge_stops_nothing() {
    ip link add only-here up type bridge
    csvctl vm stop one
    csvctl vm set one --set nic=tap,bridge=only-here
    csvctl vm start one
    refused 'has no bridge only-here' site failback --to site1 one
    has_states running=3
    csvctl vm stop one
    csvctl vm set one --set nic=user
    csvctl vm start one
}

two_vms_are_replicated() {
    mkdir -p $V/web/a
    put $V/web/a/disk.img 1 16
    put $V/idle.img 1 16
    add web $V/web/a/disk.img --start
    add idle $V/idle.img
    csvctl snapshot schedule set dr --all-vms --every 10s --keep 2 --replicate-to site2:Replica
    within 60 is_replicated_since 0
    # The second site must have had a report with both VMs.
    sleep 3
}

the_held_undo_snapshot_is_restored() {
    local held
    held=$(csvctl --json snapshot list --no-usage | jq -r '.[] | select(.held).name')
    [[ $held == web@undo-* ]]
    csvctl vm stop web --kill >&2
    csvctl vm restore web "$held" >&2
    md5sum <$V/web/a/disk.img
}
