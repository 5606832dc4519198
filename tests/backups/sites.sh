# shellcheck shell=bash
# shellcheck disable=SC2010,SC2046,SC2086  # The tests choose all names, and none has a space.
# The scenarios of tests/protection/sites.rs. They use the functions of scenarios.sh and fleet.sh.

R=/ClusterStorage/Replica
# `set -e` ignores a command that follows `!`.
fails() { ! "$@"; }
says() { local said; said=$(csvctl "${@:2}" 2>&1) && grep -qF -- "$1" <<<"$said"; }
files() { find /ClusterStorage/*/ -name '.*' -prune -o "$@" -print | sort; }
snapshots() { csvctl --json snapshot list --no-usage | jq -r "map(select(${1:-true}).name) | unique | .[]"; }
places() { csvctl --json site status | jq -r '.vms | map("\(.vm):\(.place)") | sort | join(" ")'; }
has_places() { [ "$(places)" = "$1" ]; }
# Runs a move, which must neither fail nor warn for any VM.
moves_cleanly() {
    local outcomes
    outcomes=$(csvctl --json site "$@")
    jq -en 'input | length > 0 and all(.error == null and .warning == null)' <<<"$outcomes"
}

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
    csvctl snapshot schedule set dr --vms app,db,retired,template --every 10s --keep 2 --keep-replicas 12 --replicate-to site2:Replica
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
    before=$(files)
    refused 'is not isolated' site failover --test --network standby
    csvctl site failover vm1 files --test --network sandbox
    equal "$(ip -br link show master sandbox | wc -l) $(ip -br link show master standby | wc -l)" '1 0'
    csvctl site remove-test
    equal "$(states) $(files)" " $before"
    refused 'the other site is up' site failover db --snapshot "$(snapshots | grep ^db@ | tail -n 1)"
}

twenty_vms_fail_over() {
    csvctl site plan
    equal "$(csvctl --json site failover | jq 'map(select(.warning // "" | test("after .* are lost"))) | length')" 20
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
    fails alerted vm-failed-over
    # The guests that ran had written after their last replicas.
    equal "$(snapshots .held | sed 's/@undo-.*//' | sort | xargs)" "$(printf '%s\n' $RUNNING | sort | xargs)"
    for name in $(snapshots .held); do csvctl snapshot release $name; done
}

has_no_move_left() { csvctl --json snapshot list --no-usage | jq -en 'input | all((.name | test("@fail(over|back)-") | not) and (.held | not))'; }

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

# The guest of record_guest.s. Its records have 8 MiB, and $2 MiB of data follow.
add_recorder() {
    cp $LAB/recorder $V/$1.img
    put $V/$1.img 128 $((16 * $2))
    csvctl vm add $1 --disk $V/$1.img --memory 32 --set accelerator=tcg "${@:3}"
}
# has_records VM BOOTS SHUTDOWNS: a shutdown is counted by the guest's last write, so a move that loses any has a lower count or a gap.
has_records() {
    within 90 has_booted $1 $2
    python3 - "$(disk $1)" $2 $3 <<'END'
import struct, sys
disk = open(sys.argv[1], "rb", buffering=0)
disk.seek(4096)
writes, *lives = struct.unpack("<III", disk.read(12))
assert lives == [int(count) for count in sys.argv[2:]], f"boots and shutdowns: {lives}"
disk.seek(129 * 512)
records = list(struct.iter_unpack("<II504x", disk.read(512 * writes)))
assert [number for number, _ in records] == list(range(1, writes + 1)), "a record is missing"
assert {boot for _, boot in records} == set(range(1, lives[0] + 1)), "the records of a boot are missing"
END
}
used_mib() { df -BM --output=used $1/ | tail -n 1 | tr -dc 0-9; }
# A failover would ask the other site for $1 VMs.
is_lossless() { csvctl --json site plan | jq -en --argjson vms $1 'input | map(select(.lossless and (.action | test("start|create|refused")))) | length == $vms'; }
schedule() { csvctl snapshot schedule set dr --all-vms --every 1d --keep 1 --replicate-to site2:Replica; csvctl snapshot schedule run dr; }

WRITERS=$(echo writer{1..20})
twenty_writers_are_replicated() {
    add_recorder golden 32
    csvctl vm template golden
    csvctl vm deploy golden writer --count 20
    csvctl group set writer3 --start-after writer2
    csvctl group set writer2 --start-after writer1
    for name in $WRITERS; do put "$(disk $name)" $((128 + RANDOM % 512)); done
    csvctl vm batch start $WRITERS
    schedule
    all=$(snapshots)
    for name in golden $WRITERS; do csvctl snapshot verify "$(grep ^$name@ <<<"$all" | tail -n 1)"; done
}
writers_data() { for name in golden $WRITERS; do tail -c +$((8 << 20 | 1)) "$(disk $name)" | md5sum; done; }

# $1 is the number of their moves.
twenty_writers_are_here() {
    equal "$(states)" 'off=1 running=20'
    for name in $WRITERS; do has_records $name $(($1 + 1)) $1; done
    (($(group writer1 .since_unix_ms) <= $(group writer2 .since_unix_ms)))
    (($(group writer2 .since_unix_ms) <= $(group writer3 .since_unix_ms)))
    is_protected_template golden
    fails alerted vm-failed-over
}

# A run replicates at once, whatever the interval is.
the_schedule_runs_again() {
    local now=${EPOCHREALTIME/./}
    csvctl snapshot schedule run dr
    is_replicated_since $((now / 1000))
}

nothing_is_left_of_the_moves() {
    within 60 has_no_move_left
    within 60 is_idle
    equal "$(find /ClusterStorage/*/ -name '.csv-task*' -o -path '*/.csv-receive/*')" ''
    equal "$(csvctl --json alert list | jq -r '.[].kind | select(test("site|vm-|snapshot|replica"))')" ''
    equal "$(csvctl db dump | jq -r '.properties | keys[] | select(test("^site-(request|order)"))')" ''
}

is_waiting_after_an_outage() {
    # With --start-unanswered, they would start after a minute.
    sleep 75
    within 60 alerted site-unanswered
    equal "$(csvctl --json alert list | jq -r '.[] | select(.kind == "site-unanswered").severity')" error
    has_booted db 1
    has_booted web 1
    # It has no replica.
    has_booted local 2
    equal "$(places)" 'db:waiting web:waiting'
}

clones_are_replicated_by_hand() {
    add_recorder db 64 --start
    has_records db 1 0
    csvctl vm snapshot db s
    csvctl vm clone db twin --snapshot s
    put "$(disk twin)" 200
    csvctl vm snapshot twin s
    for name in db twin; do
        csvctl snapshot replicate $name@s --to site2:Replica
        csvctl snapshot verify $name@s --to site2:Replica
    done
    add_recorder web 1 --start
    has_records web 1 0
    csvctl snapshot schedule set dr --vm web --every 1d --keep 1 --replicate-to site2:Replica
    csvctl snapshot schedule run dr
    refused 'schedule dr replicates' site forget site2
    csvctl snapshot schedule remove dr
    equal "$(places)" 'db:here twin:here web:here'
}

all_are_replicated_by_hand() {
    for name in db web; do has_records $name 3 2; done
    for name in db web twin; do
        csvctl vm snapshot $name t
        csvctl snapshot replicate $name@t --to site2:Replica
    done
}

a_known_loss_needs_consent() {
    refused --accept-loss site failover
    # It had not run since its replica.
    equal "$(places)" twin:guest
    equal "$(csvctl --json site plan | jq -r 'map(select(.action == "refused").vm) | sort | join(" ")')" 'db web'
    says 'are lost' site failover web --accept-loss
    equal "$(states)" 'off=1 running=1'
}

network_of() { echo "$(property $1 nic | grep -o 'bridge=[^,]*\|vlan=[0-9]*' | sort | xargs)" $(property $1 cloud_address) $(property $1 cloud_gateway); }
settings_of() {
    echo $(property $1 memory_mib) $(property $1 cloud_ssh_keys | cut -d' ' -f3) \
        $(group $1 '[.priority, .policy.start_after, .failovers_allowed, (.policy.anti_affinity | tostring | contains("pair"))]')
}
pending_of() { csvctl --json vm show $1 | jq -r '[.pending_changes[].property] | sort | join(" ")'; }
# edit VM MEMORY KEY
edit() {
    ssh-keygen -q -t ed25519 -N '' -C $3 -f $LAB/$3
    csvctl vm set $1 --memory $2 --set "cloud_ssh_keys=$(<$LAB/$3.pub)"
}
add_bridge() { ip link add $1 up type bridge; }

vms_are_edited_after_their_replicas() {
    add_bridge prod
    add_recorder db 1
    add_recorder app 1 --set nic=tap,bridge=prod --set cloud_init=true --set cloud_address=10.0.0.5/24 --set cloud_gateway=10.0.0.1
    add_recorder loner 1
    edit app 32 withdrawn
    put $V/base.img 0 256
    qemu-img create -q -f qcow2 -F raw -b base.img $V/linked.qcow2
    # It stays stopped, because not every kernel's bridges have VLANs.
    add linked $V/linked.qcow2 --set nic=tap,bridge=prod,vlan=7
    csvctl group set app --start-after db
    csvctl vm batch start db app loner
    for name in db app loner; do has_records $name 1 0; done
    schedule
    edit app 48 first
    equal "$(pending_of app)" 'cloud_ssh_keys memory_mib'
    csvctl group set app --priority high --failover-threshold 5 --anti-affinity pair
    csvctl vm rename linked thin
}

a_test_removes_only_its_own() {
    csvctl site failover db loner --test
    put $R/archive.img 0
    csvctl vm batch stop db-test loner-test
    csvctl vm set db-test --set disk1=$R/archive.img
    csvctl vm rename loner-test kept
    equal "$(places)" db-test:test
    says 'archive.img was kept' site remove-test
    equal "$(files -type f | xargs)" "$R/archive.img $(disk kept)"
    csvctl vm remove kept --disks
    rm $R/archive.img
}

a_chain_without_its_bridge_is_refused() {
    csvctl site map --bridge prod=standby --vlan 7=107 --subnet 10.0.0.0/24=10.1.0.0/24
    equal "$(csvctl --json site plan | jq -r 'map(select(.action == "refused").vm) | sort | join(" ")')" 'app db'
    refused 'has no bridge standby' site failover
    equal "$(places)" 'loner:guest thin:guest'
    has_records loner 2 1
    equal "$(network_of thin)" 'bridge=standby vlan=107 null null'
}

# Neither guest has been stopped.
the_chain_has_stayed() {
    equal "$(group db .state) $(group app .state)" '"online" "online"'
    for name in db app; do has_records $name $(($1 + 1)) $1; done
}

the_chain_arrives_with_its_edits() {
    add_bridge standby
    moves_cleanly failover
    for name in db app; do has_records $name 2 1; done
    starts_in_order
    equal "$(settings_of app) $(pending_of app)" '48 first [3000,["db"],5,true] '
    equal "$(network_of app)" 'bridge=standby 10.1.0.5/24 10.1.0.1'
}

the_second_site_changes_things() {
    edit app 64 second
    equal "$(pending_of app)" 'cloud_ssh_keys memory_mib'
    csvctl group set app --priority low --failover-threshold 7
    csvctl vm rename thin slim
    qemu-io -c 'write -P 7 0 64k' "$(disk slim)"
    mkdir $B
    for name in app slim; do csvctl vm backup $name --to $B; done
    V=$R add_recorder born 1 --set nic=tap,bridge=standby --set cloud_init=true --set cloud_address=10.1.0.9/24 \
        --set cloud_gateway=10.1.0.1 --start
    has_records born 1 0
}

all_are_back_with_their_edits() {
    within 60 has_places 'app:here born:here db:here loner:here slim:here'
    for name in db app loner; do has_records $name 3 2; done
    has_records born 2 1
    starts_in_order
    equal "$(settings_of app) $(pending_of app)" '64 second [1000,["db"],7,true] '
    equal "$(network_of app)" 'bridge=prod 10.0.0.5/24 10.0.0.1'
    equal "$(network_of born)" 'bridge=prod 10.0.0.9/24 10.0.0.1'
    equal "$(network_of slim)" 'bridge=prod vlan=7 null null'
    qemu-io -r -c 'read -P 7 0 64k' "$(disk slim)"
    equal "$(qemu-img info --output=json "$(disk slim)" | jq -r '."full-backing-filename"')" $V/base.img
    equal "$(files -type f -name '*base*')" $V/base.img
    equal "$(snapshots .held)" ''
}

# $1 is the directory of the second site's backups.
its_backup_is_mapped_back() {
    csvctl vm stop app
    csvctl vm set app --memory 32
    says 'the backup is from another site, so nic was mapped' vm restore app --from $1
    equal "$(property app memory_mib) $(network_of app)" '64 bridge=prod 10.0.0.5/24 10.0.0.1'
    says 'nic was mapped' vm restore slim --from $1
    equal "$(network_of slim)" 'bridge=prod vlan=7 null null'
}

# Runs csvctl while the test goes on.
in_background() { setsid -f csvctl "$@" >$LAB/background 2>&1 </dev/null; }
is_held() { within 120 test -e /run/csv/held-$1; }
release_steps() { rm -f /run/csv/hold-* /run/csv/held-*; }
has_ended_its_tasks() { csvctl --json task list | jq -en 'input | all(.state != "running")'; }
runs_no_guest() { [ -z "$(csvctl --json vm list | jq -r '.[] | select(.state != "off").name')" ]; }
# The writes that are left of the next shutdown.
shutdown_writes() { od -An -tu4 -j4108 -N4 "$(disk $1)" | xargs; }
is_shutting_down() { (($(shutdown_writes $1) < 40)); }

a_slow_recorder_is_replicated() {
    add_recorder db 1
    printf '\x28' | dd of=$V/db.img bs=1 seek=4108 conv=notrunc,fsync status=none
    csvctl vm start db
    has_records db 1 0
    schedule
}
