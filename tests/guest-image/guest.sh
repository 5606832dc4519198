#!/bin/bash
# Runs inside the guest of scripts/test-guest-image.py, and reports on the console in lines that start with "guest:".
#
# As the installer's init, it installs the system on /dev/vda. On the first boot of that system, it runs the workload until the
# control disk /dev/vdb starts with "stop". On that and every later boot, it then checks the data and powers off.
set -eEuo pipefail
shopt -s inherit_errexit nullglob
export PATH=/usr/lib/postgresql/17/bin:/usr/sbin:/usr/bin PGUSER=postgres

report() { echo "guest: $*."; }
trap 'report "failed in line $LINENO"' ERR
sql() { psql --no-align --tuples-only --command "$1"; }
transactions() { sql 'SELECT count(*) FROM pgbench_history'; }

install_system() {
    # A zeroed journal of 1 GiB would hide differences in the allocation of everything else.
    mkfs.ext4 -q -E lazy_journal_init=1 /dev/vda
    mount -o noinit_itable /dev/vda /mnt
    mount --bind / /media
    cp -a /media/. /mnt
    echo '/dev/vda / ext4 errors=remount-ro 0 0' >/mnt/etc/fstab
    echo 'local all all trust' >/mnt/etc/postgresql/17/main/pg_hba.conf
    cat >/mnt/etc/systemd/system/workload.service <<UNIT
[Unit]
After=postgresql@17-main.service
[Service]
ExecStart=$0
StandardOutput=append:/dev/ttyS0
UNIT
    ln -s ../workload.service /mnt/etc/systemd/system/multi-user.target.wants
    umount /mnt
    report installed
    poweroff --force --force
}

FIO=(fio --minimal --thread --direct=1 --ioengine=libaio --iodepth=16 --bs=4k --verify_fatal=1 --verify_state_save=0)

# Each block holds its cycle and offset, so stale and misplaced blocks are both detected.
verified() { printf -v pattern '0xc5%06x%%o' "$1" && jobs+=("${@:2}" --stonewall --verify=pattern "--verify_pattern=$pattern"); }
reads() { jobs+=("--name=$1" "--filename=$2" --stonewall --rw=randread --norandommap --number_ios=2000); }
reread() { verified "$1" --name=reread "--filename=/cycle$1/kept" --rw=read --bs=64k; }

# ext4 spreads top-level directories over the whole disk. The holes in `comb` add up to 1,024 extents to the image at the fstrim.
cycle() {
    local number=$1 jobs=() pattern rates
    mkdir "/cycle$number"
    reads read /data
    reads control /dev/vdb
    verified "$number" --name=write --filename=/data --rw=randwrite --number_ios=1024
    verified "$number" --name=kept "--filename=/cycle$number/kept" --rw=randwrite --bs=64k --size=4M --end_fsync=1
    ((number == 1)) || reread $((RANDOM % (number - 1) + 1))
    dd if=/dev/vdb "of=/cycle$number/comb" bs=1M count=8 oflag=direct status=none
    jobs+=(--name=comb "--filename=/cycle$number/comb" --stonewall --ioengine=falloc --iodepth=1 --rw=trim:4k --io_size=4M)
    rates=$("${FIO[@]}" "--randseed=$number" "${jobs[@]}" |
        awk -F';' '{ read[$3] = $8; write[$3] = $49 } END { print read["read"], write["write"], read["control"] }')
    touch "/cycle$number/complete"
    sync "/cycle$number"
    fstrim /
    report "cycle $number $(transactions) $rates"
}

is_stopped() { [[ $(dd if=/dev/vdb bs=512 count=1 iflag=direct status=none) == stop* ]]; }

workload() {
    local number=0 database
    dd if=/dev/zero of=/data bs=4M count=256 oflag=direct status=none
    pgbench --initialize --init-steps=dtGp --quiet
    sync
    fstrim /
    until is_stopped; do pgbench --no-vacuum --client=2 --rate=5 --transactions=25 >/dev/null; done &
    database=$!
    report started
    until is_stopped; do cycle $((++number)); done
    wait $database
}

check() {
    local complete=(/cycle*/complete) jobs=() pattern number
    for ((number = 1; number <= ${#complete[@]}; number++)); do
        reread $number
        if ((number % 16 == 0 || number == ${#complete[@]})); then
            "${FIO[@]}" "${jobs[@]}" >/dev/null
            jobs=()
        fi
    done
    pg_amcheck --install-missing --heapallindexed --schema=public
    # Every transaction adds the same amount to all four tables.
    [[ $(sql 'SELECT coalesce(sum(delta), 0) = ALL (SELECT sum(abalance) FROM pgbench_accounts
        UNION SELECT sum(tbalance) FROM pgbench_tellers UNION SELECT sum(bbalance) FROM pgbench_branches) FROM pgbench_history') == t ]]
    [[ $(</sys/fs/ext4/vda/errors_count) == 0 ]]
    report "checked ${#complete[@]} $(transactions)"
}

(($$ != 1)) || install_system
report booted
until pg_isready --quiet; do sleep 1; done
[[ -e /data ]] || workload
check
systemctl start --no-block poweroff.target
