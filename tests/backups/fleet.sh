# shellcheck shell=bash
# shellcheck disable=SC2010,SC2046,SC2086  # The tests choose all names, and none has a space.
# The scenarios of tests/protection/fleet.rs. They use the functions of scenarios.sh.

# The guest of tests/src/slow_guest.s, with 4 MiB of data.
add_guest() {
    cp $LAB/guest $V/$1.img
    put $V/$1.img 1 64
    csvctl vm add $1 --disk $V/$1.img --memory 32 --set accelerator=tcg "${@:2}"
}
# Its writes, boots and shutdowns.
counts() { od -An -tu4 -j4096 -N12 "$(disk $1)" | xargs; }
has_booted() { [ "$(counts $1 | cut -d' ' -f2)" = $2 ]; }
property() { csvctl api GET /v1/resources/$1 | jq -r ".properties.$2"; }
is_not_permitted() { ! said=$("$@" 2>&1) && grep -q 'not permitted' <<<"$said"; }

is_protected_template() {
    local file
    file=$(disk $1)
    refused 'is a template' vm start $1
    is_not_permitted put $file 1
    is_not_permitted truncate -s 1M $file
    is_not_permitted fallocate --punch-hole --length 1M $file
}

a_vm_becomes_a_template() {
    add_guest base --set nic=user --start
    within 60 has_booted base 1
    equal "$(stat -c %a $V/base.img)" 600
    refused 'stop' vm template base
    csvctl vm snapshot base s
    csvctl vm template base --as early --snapshot s
    csvctl vm stop base
    csvctl vm template base
    cp $V/base.img $LAB/base
    is_protected_template early
    is_protected_template base
    refused 'is a template' vm restore base s
    csvctl snapshot delete base@s
}

deployed_vms_share_its_blocks() {
    space() { csvctl api GET /v1/volumes/$1/space | jq -r "$2"; }
    csvctl vm deploy base web --count 2 --address 10.0.0.11/24 --gateway 10.0.0.1
    csvctl vm deploy base far1 far2 --volume Volume2
    equal "$(disk web2) $(disk far2) $(property web2 cloud_address)" "$V/web2/web2.img $W/far2/far2.img 10.0.0.12/24"
    cmp $W/far2/far2.img $LAB/base
    put $V/web1/web1.img 16 16
    equal "$(space Volume1 '.vms | map(select(.vm | startswith("web")) | .own_bytes >= 1048576) | tojson')" '[true,false]'
    equal "$(space Volume2 '"\(.own_bytes) \(.shared_bytes / 1048576 | round)"')" '0 4'
    refused 'has the address 10.0.0.12 already' vm deploy base late --address 10.0.0.12/24
    csvctl vm deploy base web --count 3 --address 10.0.0.11/24 --gateway 10.0.0.1
    equal "$(property web3 cloud_address)" 10.0.0.13/24
    printf '#cloud-config\na:\tb\n' | gzip >$LAB/tab.gz
    refused 'line 2: a tab' vm deploy base late --user-data $LAB/tab.gz
    refused 'is it a network configuration' vm set far2 --set 'cloud_network_config=a: b'
    refused 'has the address 10.0.0.12 already' vm set web3 --set cloud_address=10.0.0.12/24
    csvctl vm rename web3 old
    csvctl vm deploy base web --first 3 --memory 48 --disk-size 16M --add-disk 1G
    csvctl vm clone old twin
    equal "$(property old cloud_hostname) $(property twin cloud_address) $(disk twin)" "web3 null $V/twin/twin.img"
    equal "$(property web3 memory_mib) $(stat -c '%a %s' $V/web3-2/* | xargs)" '48 600 1073741824 600 16777216'
    csvctl vm start web2
    within 60 has_booted web2 2
    csvctl vm move web2 --live
    csvctl vm stop web2
    csvctl vm remove far1 --disks
    test ! -e $W/far1
    cmp $V/base.img $LAB/base
}

settings_and_protection_follow_a_vm() {
    mkdir $B
    csvctl vm backup web2 --to $B
    csvctl vm backup base --to $B
    csvctl vm remove web2 --disks
    csvctl vm restore web2 --from $B
    equal "$(property web2 cloud_address)" 10.0.0.12/24
    csvctl vm move-disk early disk --to Volume2
    is_protected_template early
    csvctl vm remove base --disks
    csvctl vm restore base --from $B
    is_protected_template base
    csvctl vm template base --revert
    put $V/base.img 1
    csvctl vm start base
}

ten_vms_run() {
    # cli; hlt
    printf '\xfa\xf4' | dd of=$V/idle.img status=none
    truncate -s 510 $V/idle.img
    printf '\x55\xaa' >>$V/idle.img
    truncate -s 1M $V/idle.img
    add idle $V/idle.img
    csvctl vm template idle
    csvctl vm deploy idle vm --count 10 --start
}

# Prints the first whole minute of the load.
one_vm_is_loaded() {
    csvctl vm stop vm7 --kill >&2
    dd if=$LAB/guest of="$(disk vm7)" conv=notrunc,fsync status=none
    csvctl vm start vm7 >&2
    echo $((EPOCHSECONDS / 60 + 1))
}

things_happen_to_it() {
    sleep $((($1 + 1) * 60 + 10 - EPOCHSECONDS))
    equal "$(csvctl --json vm top --sort iops | jq -r '.vms[0].vm')" vm7
    csvctl vm control vm7 qmp '{"execute": "stop"}'
    sleep 12
    csvctl vm control vm7 qmp '{"execute": "cont"}'
    mkdir $B
    csvctl vm snapshot vm7 s
    csvctl vm backup vm7 --to $B
    csvctl vm move vm7 --live
}

has_marks() { [ "$(csvctl --json vm history vm7 | jq -r '[.timeline.marks[].kind] | unique | join(" ")')" = "$1" ]; }

the_history_names_it() {
    within 30 has_marks 'backup migration pause snapshot start'
    csvctl vm top --sort iops --last 1h
    csvctl vm history vm7
    csvctl --json vm top --sort iops --last 1h | jq -en --argjson minute $1 'input
        | .silent_nodes == [] and (.vms | length) == 10 and .vms[0].vm == "vm7" and .vms[1].rates.writes_per_s == 0
          and (.vms[0].peak_unix_ms / 60000 - $minute | fabs) <= 2'
    csvctl --json vm history vm7 | jq -en --argjson minute $1 'input.samples
        | (.[] | select(.at_unix_ms == $minute * 60000).rates.writes_per_s > 2)
          and (map(select(.at_unix_ms < ($minute - 1) * 60000).rates.writes_per_s == 0) | all)'
    csvctl --json volume history Volume1 | jq -en 'input.samples | any(.writes_per_s > 1 and .used_bytes > 0)'
}
