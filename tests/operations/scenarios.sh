# shellcheck shell=sh
# shellcheck disable=SC2010,SC2012,SC2015,SC2046,SC2059,SC2086  # The tests choose all names, and none has a space.
# One scenario for each kind of operation, for tests/protection/operations.rs. KIND_prepare makes it possible from any state that another
# scenario leaves, KIND_run requests it, and KIND_done and KIND_undone check its two outcomes. LAB is the lab's directory.

V=/ClusterStorage/Volume1 W=/ClusterStorage/Volume2
equal() { [ "$1" = "$2" ] || { echo "found '$1' instead of '$2'" >&2; false; }; }
names() { csvctl --json vm list | jq -r '.[].name'; }
has() { names | grep -qx "$1"; }
vm() { names | grep -x 'web\|www' || true; }
show() { csvctl api GET "/v1/vms/$1" | jq -r "$2"; }
disks() { csvctl --json vm disks "$1" | jq -r '.[].path'; }
mark() { for file in $(disks "$(vm)"); do printf "$1" | dd of="$file" conv=notrunc,fsync status=none; done; }
marks() { for file in $(disks "$1"); do head -c 3 "$file"; done; }
files() { find $V/ $W/ \( -name .csvfs -o -name .snapshots \) -prune -o \( "$@" \) -print | sort; }
keep() { echo "$1" >"$LAB/kept"; }
kept() { cat "$LAB/kept"; }
holds() { equal "$(marks "$(vm)") $(files -name 'web*.img' | xargs)" "$1 $(disks "$(vm)" | sort | xargs)"; }
leftovers() { files -name '.csv-*' ! -name .csv-receive -o -name '*.partial'; csvctl --json snapshot list | grep @clone- || true; find $LAB -name '*.unfinished'; }

snapshots() { find $V/.snapshots $W/.snapshots -mindepth 1 -maxdepth 1 -printf '%f\n' 2>/dev/null | sort -u; }
undo_count() { snapshots | grep -c undo- || true; }
kept_more() { equal "$(($(undo_count) - $(kept)))" "$1"; }
write_new_data() { for file in $(files -name '*.img'); do head -c 3 /dev/urandom | dd of="$file" conv=notrunc,fsync status=none; done; }
contents() { files -name '*.img' | xargs -r md5sum; snapshots; names; find $LAB/backups -type f 2>/dev/null | sort; }
is_idle() { [ "$(csvctl db dump | jq -c '[.operations.running[]]')" = '[]' ]; }
eventually() { until "$@"; do sleep 0.2; done; }

# The snapshot has one disk that is still in its place, and one that has moved since.
set_up() {
    truncate -s 16M $V/web.img $W/web1.img
    csvctl vm add web --disk $V/web.img --disk $W/web1.img --memory 32 --set accelerator=tcg --set shutdown_timeout_s=0 --node n3
    mark old
    csvctl vm snapshot web s
    csvctl vm move-disk web disk1 --to $W/moved
}

stopped() {
    [ "$(vm)" ] || csvctl vm restore web s
    if has copy; then csvctl vm remove copy --disks; fi
    csvctl vm stop "$(vm)"
    csvctl vm set "$(vm)" --memory 48
    mark new
}

backups() { csvctl --json backup list $LAB/backups 2>/dev/null | jq length; }
back_up_vm_prepare() { stopped; mkdir -p $LAB/backups; csvctl vm backup "$(vm)" --to $LAB/backups --keep 1 --full; }
back_up_vm_run() { csvctl vm backup "$(vm)" --to $LAB/backups; }
back_up_vm_done() { equal "$(backups) $(ls $V/.snapshots $W/.snapshots | grep @backup- | sort -u | wc -l)" "2 1"; csvctl backup verify $LAB/backups; }
back_up_vm_undone() { equal "$(backups) $(ls $V/.snapshots $W/.snapshots | grep @backup- | sort -u | wc -l)" "1 1"; }

recover_vm_prepare() { stopped; mark old; mkdir -p $LAB/backups; csvctl vm backup "$(vm)" --to $LAB/backups; mark new; keep "$(undo_count)"; }
recover_vm_run() { csvctl vm restore "$(vm)" --from $LAB/backups; }
recover_vm_done() { holds oldold && kept_more 1; }
recover_vm_undone() { holds newnew && kept_more 0; }

clone_vm_prepare() { stopped; }
clone_vm_run() { csvctl vm clone "$(vm)" copy; }
clone_vm_done() { equal "$(marks copy)" newnew; }
clone_vm_undone() { ! has copy && equal "$(files -name 'copy*')" ""; }

evacuate_prepare() { stopped; csvctl vm move-disk "$(vm)" disk1 --to Volume2; }
evacuate_run() { csvctl volume evacuate Volume2 --to Volume1; }
evacuate_done() { holds newnew && ! disks "$(vm)" | grep $W; }

guest_runs() { equal "$(virsh domstate guest) $(cat /run/libvirt/qemu/guest.pid)" "running $(kept)"; }
start_guest() {
    if [ "$(virsh domstate guest 2>&1)" != running ]; then
        truncate -s 16M $V/guest.img
        echo "<domain type='qemu'><name>guest</name><memory unit='MiB'>32</memory><features><acpi/></features><os><type>hvm</type></os><devices>
            <disk type='file'><driver name='qemu' type='raw' cache='none'/><source file='$V/guest.img'/><target dev='vda'/></disk>
            </devices></domain>" | virsh define /dev/stdin
        virsh start guest
    fi
    keep "$(cat /run/libvirt/qemu/guest.pid)"
}
import_vm_prepare() { start_guest; if has guest; then csvctl vm export guest; fi; }
import_vm_run() { csvctl vm import guest; }
import_vm_done() { guest_runs && equal "$(csvctl api GET /v1/resources/guest | jq -c '[.state, .possible]')" '["online",[]]'; }
export_vm_prepare() { start_guest; has guest || csvctl vm import guest; }
export_vm_run() { csvctl vm export guest; }
export_vm_done() { guest_runs && ! has guest; }

spare() { csvctl api GET /v1/luns | jq -r '.[] | select(.about | test("Spare")).device'; }
format_prepare() {
    if csvctl volume offline Spare; then
        until csvctl volume remove Spare; do sleep 0.2; done
    fi
    dd if=/dev/zero of="$(spare)" bs=1M count=128 oflag=direct status=none
}
format_run() { csvctl task follow "$(csvctl api PUT /v1/volumes/Spare "{\"lun\": \"$(spare)\"}" | jq -r .task.id)"; }
format_done() { csvctl volume wait Spare && touch /ClusterStorage/Spare/file && equal "$(find /run/csv -name 'format-*')" ""; }

size() { csvctl volume wait Volume1 >&2; df -B1 --output=size $V/ | tail -n 1 | xargs; }
grow_prepare() { keep "$(size)"; truncate -s +64M "$LAB/lun.img"; }
grow_run() { csvctl volume grow Volume1; }
grow_done() { until [ "$(size)" -gt "$(kept)" ]; do sleep 0.2; done; ! csvctl db dump | grep -F Volume1.grow; }

first() { disks "$(vm)" | head -n 1; }
move_disk_prepare() { stopped; keep "$(first)"; }
move_disk_run() { csvctl vm move-disk "$(vm)" disk --to "$([ "$(kept)" = $V/web.img ] && echo $W || echo $V)"; }
move_disk_done() { holds newnew && [ "$(first)" != "$(kept)" ]; }
move_disk_undone() { holds newnew && equal "$(first)" "$(kept)"; }

new_file_prepare() { stopped; rm -f $W/new.img; }
new_file_run() { csvctl clone "$(first)" $W/new.img; }
new_file_done() { cmp "$(first)" $W/new.img; }
new_file_undone() { [ ! -e $W/new.img ]; }

reboot_prepare() { stopped; csvctl vm start "$(vm)"; keep "$(show "$(vm)" .guest.pid)"; csvctl vm set "$(vm)" --memory 64; }
reboot_run() { csvctl vm reboot "$(vm)"; }
reboot_done() { equal "$(show "$(vm)" '"\(.state) \(.running_memory_mib)"')" "running 64"; }

remove_vm_prepare() { stopped; }
remove_vm_run() { csvctl vm remove "$(vm)" --disks; }
remove_vm_done() { equal "$(vm)$(files -name 'web*')" ""; }
remove_vm_undone() { holds newnew; }

is_protected() { ! (: >>"$(disks "$(vm)" | head -n 1)") 2>/dev/null; }
make_template_prepare() { stopped; }
make_template_run() { csvctl vm template "$(vm)"; }
make_template_done() { equal "$(show "$(vm)" .template)" true && is_protected && csvctl vm template "$(vm)" --revert && make_template_undone; }
make_template_undone() { equal "$(show "$(vm)" .template)" false && ! is_protected; }

rename_vm_prepare() { stopped; keep "$(vm) $(show "$(vm)" .id)"; }
rename_vm_run() { csvctl vm rename "$(vm)" "$([ "$(vm)" = web ] && echo www || echo web)"; }
rename_vm_done() { [ "$(vm) $(show "$(vm)" .id)" != "$(kept)" ] && kept | grep -q "$(show "$(vm)" .id)"; }
rename_vm_undone() { equal "$(vm) $(show "$(vm)" .id)" "$(kept)"; }

restore_files_prepare() { stopped; csvctl snapshot delete f || true; mark old; csvctl snapshot create f $(disks "$(vm)"); mark new; keep "$(undo_count)"; }
restore_files_run() { csvctl snapshot restore f; }
restore_files_done() { holds oldold && kept_more 1; }
restore_files_undone() { holds newnew && kept_more 0; }

restore_vm_prepare() { stopped; keep "$(undo_count)"; }
restore_vm_run() { csvctl vm restore "$(vm)" s; }
restore_vm_done() { holds oldold && kept_more 1 && equal "$(show "$(vm)" .memory_mib)" 32; }
restore_vm_undone() { holds newnew && kept_more 0 && equal "$(show "$(vm)" .memory_mib)" 48; }

rolling_update_prepare() { keep "/v1/rolling-updates/$(cat /proc/sys/kernel/random/uuid)"; }
rolling_update_run() { id=$(csvctl api PUT "$(kept)" | jq -r .task.id); csvctl api DELETE "$(kept)"; csvctl task follow "$id"; }
rolling_update_done() { equal "$(csvctl db dump | jq -c '[.operations.running[] | select(.is_routine | not)]')" "[]"; }

schedule() { csvctl --json snapshot schedule list | jq -e ".[] | select(.name == \"$(kept)\").$1" >/dev/null; }
new_schedule() { echo data >$V/notes; keep "s$(date +%s%N)"; }
end_schedule() { eventually schedule "$1"; eventually is_idle; csvctl snapshot schedule remove "$(kept)"; }
take_snapshot_prepare() { new_schedule; }
take_snapshot_run() { csvctl snapshot schedule set "$(kept)" $V/notes --every 1d --keep 1; eventually schedule last_unix_ms; }
take_snapshot_done() { end_schedule last_unix_ms && equal "$(snapshots | grep -c "^$(kept)")" 1; }
replicate_prepare() { new_schedule; }
replicate_run() {
    csvctl snapshot schedule set "$(kept)" $V/notes --every 1d --keep 1 --replicate-to Volume2 --verify-every 1d
    eventually schedule replicated_unix_ms
    eventually is_idle
}
replicate_done() { end_schedule replicated_unix_ms && equal "$(cat "$W/.snapshots/$(kept)"*/notes) $(ls $W/.csv-receive)" "data "; }

has_spares() { [ "$(snapshots | grep -c "^$(kept)")" = $(($1 + 1)) ]; }
prune_snapshots_prepare() {
    new_schedule
    head -c 4M /dev/urandom >$W/notes
    csvctl snapshot schedule set "$(kept)" $W/notes --every 1d --keep 2
    eventually schedule last_unix_ms
    sleep 1
    head -c 4M /dev/urandom >$W/notes
    csvctl snapshot schedule run "$(kept)"
    has_spares 1
}
prune_snapshots_run() { fallocate -l $(($(df -BM --output=avail $W/ | tail -n 1 | tr -dc 0-9) - 12))M $W/filler; eventually has_spares 0; }
prune_snapshots_done() { eventually has_spares 0; rm $W/filler; sleep 3; end_schedule last_unix_ms && has_spares 0; }
