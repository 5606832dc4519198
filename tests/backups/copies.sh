# shellcheck shell=bash
# shellcheck disable=SC2010,SC2012,SC2015,SC2016,SC2046,SC2086  # The tests choose all names, and none has a space.
# The scenarios of tests/protection/copies.rs. They use the functions of scenarios.sh.

fails() { ! "$@"; }
tree() { (cd "$1" && find . -printf '%p %m %y\n' | sort && find . -type f -exec md5sum {} + | sort); }
undo_of() { csvctl --json "$@" | jq -r .undo; }
hold() { touch /run/csv/hold-$1; csvctl "${@:2}" >$LAB/held-output 2>&1 & within 60 test -e /run/csv/held-$1; }
proceed() { rm /run/csv/hold-* /run/csv/held-*; wait $!; }
is_readable() { setpriv --reuid 65534 --regid 65534 --clear-groups head -c 1 "$1" >/dev/null 2>&1; }
set_xattr() { python3 -c 'import os, sys; os.setxattr(sys.argv[1], sys.argv[2], bytes.fromhex(sys.argv[3]))' "$@"; }
xattr() { python3 -c 'import os, sys; print(os.getxattr(*sys.argv[1:]).hex())' "$@"; }
snapshots() { csvctl --json snapshot list --no-usage | jq -r '.[].name' | sort -u; }
property() { csvctl api GET /v1/resources/$1 | jq -r ".properties.$2"; }
# user::rw- user:65534:--- group::r-- mask::r-- other::r--
DENYING_ACL=0200000001000600ffffffff02000000feff000004000400ffffffff10000400ffffffff20000400ffffffff

a_directory_is_restored_exactly() {
    mkdir -p $V/db/sub $W/log
    echo old | tee $V/db/a $V/db/sub/b >$W/log/l
    csvctl snapshot create monday $V/db $W/log
    earlier=$(tree $V/db; tree $W/log)
    rm -r $V/db/sub
    echo new | tee $V/db/a $V/db/a-wal $V/db/sub $V/other >$W/log/m
    chmod 700 $V/db
    later=$(tree $V/db; tree $W/log)
    refused 'a-wal" is open' snapshot restore monday 3<$V/db/a-wal
    hold restore-files.replace snapshot restore monday
    for change in "echo x >$V/db/a" "touch $W/log/x" "mv $V/db $V/moved" "rm $V/db/sub/b"; do
        sh -c "$change" 2>&1 | grep -q busy
    done
    echo more >>$V/other
    proceed
    equal "$(tree $V/db; tree $W/log)" "$earlier"
    eval "$(grep -o 'csvctl snapshot restore undo-[^`]*' $LAB/held-output)"
    equal "$(tree $V/db; tree $W/log)" "$later"
    rm $V/db/sub
    csvctl snapshot restore monday $V/db --merge
    equal "$(cat $V/db/a $V/db/a-wal $V/db/sub/b | xargs)" "old new old"
    truncate -s 1M $V/db/disk.img
    add newer $V/db/disk.img
    refused 'used by VM newer' snapshot restore monday
}

a_vm_restore_can_be_undone() {
    mkdir -p $B
    put $V/web.img 0 32
    add web $V/web.img
    csvctl vm snapshot web s
    back_up web
    cp $V/web.img $LAB/old
    put $V/web.img 3
    put $V/data.img 0 4
    csvctl vm set web --set disk1=$V/data.img --memory 64
    cp $V/web.img $LAB/new
    for from in s "--from $B" "--from $B"; do
        undo=$(undo_of vm restore web $from 2>$LAB/notes)
        cmp $V/web.img $LAB/old
        grep -q 'data.img is no longer a file of web' $LAB/notes
        $undo
        cmp $V/web.img $LAB/new
        equal "$(property web disk1) $(property web memory_mib)" "$V/data.img 64"
    done
    generation=$(property web generation_id)
    csvctl snapshot restore web@s
    [ "$(property web generation_id)" != "$generation" ]
    # A restored file is known as the VM's, so the next restore replaces it too.
    csvctl vm restore web --from $B
    csvctl vm remove web
    csvctl vm restore web --from $B
    equal "$(ls $V | grep -c '^web')" 1
}

a_backup_is_claimed_by_its_restore() {
    first=$(listed web '.[0].name')
    hold recover-vm.verify vm restore web $first --from $B --as rescued
    back_up web --full --keep 1
    equal "$(listed web length)" 2
    proceed
    cmp $LAB/old "$(disk rescued)"
    csvctl backup prune $B --keep 1
    equal "$(listed web length)" 1
}

owned() { listed web "[.[] | select((.owner.name // .owner.user) == \"$1\")] | length"; }
has_owned() { [ "$(owned $1)" = $2 ]; }
is_gone() { ! listed web '.[].name' | grep -qx $1; }

only_its_owner_prunes_a_backup() {
    mkdir -p $B
    put $V/web.img 0 32
    add web $V/web.img
    held=$(back_up web --standalone | jq -r .name)
    csvctl backup hold $B $held
    csvctl snapshot schedule set archive --all-vms --every 1d --keep-backups 30,yearly=3 --backup-to $B --full-every 1
    csvctl snapshot schedule set often --vm web --every 10s --keep 1 --backup-to $B --full-every 1
    within 60 has_owned often 1
    within 60 is_gone "$(listed web '.[] | select(.owner.name == "often").name' | head -n 1)"
    csvctl snapshot schedule remove often
    within 60 has_owned archive 1
    within 60 is_idle
    back_up web --full
    back_up web --full --keep 1
    equal "$(owned archive) $(owned often) $(owned root)" "1 1 2"
    csvctl backup release $B $held
    csvctl backup prune $B --keep 1 2>&1 | grep -- '--schedule often'
    is_gone $held
    csvctl snapshot schedule remove archive
    mkdir $V/backups
    refused "own disks" vm backup web --to $V/backups
}

copies_keep_their_protection() {
    mkdir -m 700 $V/private
    put $V/private/a.img 0 32
    put $V/b.img 0 32
    chmod 644 $V/private/a.img
    set_xattr $V/b.img system.posix_acl_access $DENYING_ACL
    add a $V/private/a.img --disk $V/b.img
    back_up a
    csvctl clone $V/private/a.img $V/outside.img
    csvctl vm restore a --from $B --as c --volume Volume2
    mkdir $W/open
    csvctl vm move-disk a disk --to $W/open
    csvctl vm move-disk a disk1 --to Volume2
    csvctl clone $W/b.img $V/cloned.img
    for file in $(csvctl --json vm disks c | jq -r '.[].path') $W/open/a.img $W/b.img $V/cloned.img $V/outside.img; do
        test -f $file
        fails is_readable $file
    done
    mkdir $V/share
    install -m 4755 /dev/null $V/share/program
    set_xattr $V/share security.NTACL 0102
    csvctl snapshot create share $V/share
    csvctl snapshot send share --output $LAB/share.stream
    refused 'add --trust' snapshot receive --volume Volume2 --input $LAB/share.stream
    csvctl snapshot replicate share --to Volume2
    equal "$(stat -c %a $W/.snapshots/share/share/program) $(xattr $W/.snapshots/share/share security.NTACL)" "4755 0102"
    csvctl snapshot verify share --to Volume2
}

a_program_keeps_its_capabilities() {
    net_raw=0100000200200000000000000000000000000000
    mkdir $V/bin
    put $V/bin/ping 0 8
    ln $V/bin/ping $V/bin/ping6
    set_xattr $V/bin/ping security.capability $net_raw
    csvctl snapshot create bin $V/bin
    csvctl clone $V/bin $V/bin-clone
    put $V/bin/ping 1
    fails xattr $V/bin/ping security.capability
    csvctl snapshot replicate bin --to Volume2
    csvctl snapshot restore bin --volume Volume1
    csvctl clone $W/.snapshots/bin/bin $W/bin
    for file in $V/bin/ping $V/bin-clone/ping $W/bin/ping6; do
        equal "$(xattr $file security.capability)" $net_raw
    done
}

a_stream_needs_its_real_base() {
    put $V/f 0 8
    csvctl snapshot create weekly $V/f
    csvctl snapshot replicate weekly --to Volume2
    put $V/f 1
    csvctl snapshot create daily $V/f
    csvctl snapshot send daily --from weekly --output $LAB/stream
    mkfifo $LAB/pipe
    csvctl snapshot receive --volume Volume2 --input $LAB/pipe &
    exec 3>$LAB/pipe
    put $V/f 0 8
    csvctl snapshot delete weekly
    csvctl snapshot delete weekly --volume Volume2
    csvctl snapshot create weekly $V/f
    csvctl snapshot replicate weekly --to Volume2
    cat $LAB/stream >&3 || true
    exec 3>&-
    fails wait $!
    test ! -e $W/.snapshots/daily
}

a_disk_with_data_elsewhere_is_refused() {
    qemu-img create -q -f qed $V/foreign.img 1M
    add foreign $V/foreign.img
    refused 'qed image' vm snapshot foreign s
    csvctl vm set foreign --set disk=$V/foreign.img,format=raw
    csvctl vm snapshot foreign s
}

# The writer keeps the first and the last block at most one step apart.
a_copy_is_of_one_instant() {
    put $V/busy 0 512
    python3 -c '
import itertools, os, sys
file = os.open(sys.argv[1], os.O_WRONLY)
for step in itertools.count():
    for offset in 0, (32 << 20) - 8:
        os.pwrite(file, step.to_bytes(8, "little"), offset)
    open(sys.argv[2], "w").close()' $V/busy $LAB/writing &
    within 20 test -e $LAB/writing
    csvctl clone $V/busy $W/busy
    fails curl -fsS --unix-socket /run/csv/api.http -o /dev/null 'http://localhost/v1/volumes/Volume1/files/content?path=busy'
    kill $!
    (($(head -c 8 $W/busy | od -An -tu8) - $(tail -c 8 $W/busy | od -An -tu8) >> 1 == 0))
    equal "$(find $V/ -name '.csv-task*')" ""
}

a_full_volume_can_be_left() {
    mkdir -p $B
    put $V/web.img 0 64
    add web $V/web.img
    csvctl vm snapshot web manual
    back_up web
    put $V/web.img 0 64
    csvctl vm restore web manual
    fallocate -l $(($(df -BM --output=avail $V/ | tail -n 1 | tr -dc 0-9) - 12))M $V/filler
    refused 'before it is 95 % full' vm restore web --from $B
    equal "$(back_up web | jq '.base != null')" true
    snapshots | grep undo-
    fails dd if=/dev/zero of=$V/rest bs=64k conv=fsync
    fails dd if=/dev/zero of=$V/last bs=4k conv=fsync
    csvctl volume evacuate Volume1 --to Volume2 2>&1 | grep 'snapshots of VMs (1): web@manual'
    equal "$(disk web)" $W/web.img
    csvctl volume offline Volume1
    refused web@manual volume remove Volume1
    csvctl vm restore web --from $B
    csvctl volume online Volume1
    csvctl volume wait
    rm -f $V/filler $V/rest $V/last
}

a_backing_file_is_remembered() {
    truncate -s 16M $W/template.img
    add template $W/template.img
    qemu-img create -q -f qcow2 -F raw -b $W/template.img $V/linked.qcow2
    add linked $V/linked.qcow2
    csvctl vm snapshot linked s
    truncate -s 1M $W/linked-data.img
    csvctl vm set linked --set disk1=$W/linked-data.img
    csvctl snapshot create without-overlay $W/template.img $W/linked-data.img
    refused 'VM linked as a backing file' snapshot restore without-overlay
    csvctl volume offline Volume1
    refused 'has been a backing file' vm start template
    csvctl vm start web
    csvctl vm stop web
    csvctl volume online Volume1
    csvctl volume wait
    csvctl vm remove linked --disks
    refused 'snapshot linked@s' vm start template
    csvctl snapshot delete linked@s
    csvctl vm start template
    csvctl vm stop template
}

a_lost_volume_is_replaced() {
    qemu-img create -q -f qcow2 $V/db.qcow2 16M
    put $W/db-log.img 0 4
    add db $V/db.qcow2 --disk $W/db-log.img
    back_up db
    put $W/db-log.img 1
    cp $W/db-log.img $LAB/newer-log
    csvctl vm start db
    csvctl vm stop db --kill
    csvctl volume offline Volume1
    refused --volume vm restore db --from $B --as other
    undo=$(undo_of vm restore db --from $B --volume Volume2)
    csvctl snapshot restore ${undo##* } $W/db-log.img
    cmp $W/db-log.img $LAB/newer-log
    csvctl volume remove Volume1 --force
    csvctl vm start db
    csvctl vm start template
    equal "$(disk db)" $W/db.qcow2
    csvctl vm stop db --kill
    $undo 2>&1 | grep 'db.qcow2, whose volume was removed'
}

a_stalled_volume_blocks_no_other() {
    mkdir -p $B
    truncate -s 16M $V/template.img $V/web.img
    qemu-img create -q -f qcow2 -F raw -b $V/template.img $W/linked.qcow2
    for name in template web; do add $name $V/$name.img; done
    add linked $W/linked.qcow2
    back_up web
    stalled=$(pgrep -f 'csvfs.*Volume2')
    kill -STOP $stalled
    trap 'kill -CONT $stalled' EXIT
    refused 'backing file' vm start template
    csvctl vm snapshot web s
    csvctl vm restore web s
    csvctl vm restore web --from $B
    csvctl vm clone web copy
    csvctl vm start web
    grep '^State:.T' /proc/$stalled/status
}

a_hanging_backup_does_not_keep_its_node() {
    program=$(command -v qemu-img) bin=/run/csv/bin
    mkdir -p $B $bin
    put $V/web.img 0 32
    add web $V/web.img
    mount -t tmpfs bin $bin
    cp $program $bin/real
    cat >$bin/hanging <<END
#!/bin/sh
case "\$*" in *convert*) exec 3<$V/web.img; echo \$\$ >$bin/pid; exec sleep 600 ;; esac
exec $bin/real "\$@"
END
    chmod +x $bin/hanging
    mount --bind $bin/hanging $program
    csvctl vm backup web --to $B >/dev/null 2>&1 &
    within 60 test -s $bin/pid
    csvctl node stop
    fails test -e /proc/$(cat $bin/pid)/fd/3
    umount $program
}

# The MiB that the VMs and snapshots of a volume take.
taken() { csvctl api GET /v1/volumes/$1/space | jq '(.own_bytes + .shared_bytes + .snapshot_bytes) / 1048576 | floor'; }
# Of the data, which the guests do not write.
sums() { for name in "$@"; do qemu-img convert -U "$(disk $name)" $LAB/plain; tail -c +65537 $LAB/plain | md5sum; done; }

# Two families with 32 MiB each: VMs from a raw template, and clones of a qcow2 image. Three guests run.
two_families_are_deployed() {
    cp $LAB/guest $V/base.img
    put $V/base.img 1 511
    put $LAB/guest 1 511
    qemu-img convert -O qcow2 $LAB/guest $V/q0.qcow2
    add base $V/base.img
    add q0 $V/q0.qcow2
    csvctl vm template base
    csvctl vm deploy base web --count 3
    for name in q1 q2; do csvctl vm clone q0 $name; done
    put "$(disk web1)" 32 16
    csvctl vm batch start web2 q1 q2
    sums $FAMILIES >$LAB/sums
}
FAMILIES='base web1 web2 web3 q0 q1 q2'

moves_and_restores_keep_blocks_shared() {
    fallocate -l $(($(df -BM --output=avail $W/ | tail -n 1 | tr -dc 0-9) - 90))M $W/filler
    refused 'before it is 95 % full' volume evacuate Volume1 --to Volume2
    equal "$(ls $W)" filler
    rm $W/filler
    csvctl volume evacuate Volume1 --to Volume2
    equal "$(ls $V) $(($(taken Volume2) < 72))" ' 1'
    for name in $FAMILIES; do csvctl vm move-disk $name disk --to Volume1; done
    equal "$(ls $W) $(($(taken Volume1) < 72))" ' 1'
    csvctl vm batch stop web2 q1 q2
    mkdir -p $B
    for name in $FAMILIES; do back_up $name --standalone; done
    csvctl vm remove web3 --disks
    for name in web1 web3 q1; do csvctl vm restore $name --from $B; done
    (($(taken Volume1) < 72))
    sums $FAMILIES | cmp - $LAB/sums
}

has_no_copies() { [ "$(csvctl --json vm removed | jq length)" = 0 ]; }

removed_vms_leave_nothing() {
    put $V/short.img 0 32
    add short $V/short.img
    csvctl snapshot schedule set often --vm short --every 10s --keep 1 --replicate-to Volume2 --backup-to $B
    csvctl snapshot schedule run often
    within 30 csvctl vm remove short --disks
    csvctl vm top --sort space | grep '^short (removed)'
    within 90 has_no_copies
    csvctl snapshot schedule remove often
    csvctl vm rename web1 old
    csvctl vm rename web2 web1
    for name in base old web1 web3 q0 q1 q2; do
        csvctl vm remove $name --disks
        csvctl vm purge $name
        [ $name != old ] || equal "$(listed web1 length)" 1
    done
    equal "$(find $V/ $W/ $B -mindepth 1 ! -name .snapshots ! -name .csv-receive -printf %f)" csvfs-backups.json
}
