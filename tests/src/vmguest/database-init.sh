#!/bin/busybox sh
# shellcheck shell=sh
# A guest that commits numbered SQLite transactions and reports each one. With csv.check it only checks the database.
/bin/busybox --install -s /bin
mount -t proc proc /proc
mount -t sysfs sys /sys
mount -t devtmpfs dev /dev
while read -r module; do
    case $module in
        virtio.ko | virtio_ring.ko | virtio_pci*.ko | virtio_blk.ko | virtio_console.ko | *crc*.ko | mbcache.ko | jbd2.ko | ext4.ko)
            insmod "/modules/$module"
            ;;
    esac
done </modules/order.small
mkdir -p /disk /run
mount -t ext4 /dev/vda /disk || echo "database: failed to mount the disk"

# Each transaction logs its number and moves that amount between two of the accounts, whose sum stays 0.
transactions() {
    echo "PRAGMA journal_mode = WAL; PRAGMA synchronous = FULL; PRAGMA wal_autocheckpoint = 100;
        CREATE TABLE log (number INTEGER PRIMARY KEY, padding BLOB);
        CREATE TABLE account (id INTEGER PRIMARY KEY, balance INTEGER, padding BLOB);
        INSERT INTO account SELECT value, 0, randomblob(1000) FROM generate_series(0, 1999);"
    awk 'BEGIN { for (n = 1; ; n++) printf "BEGIN; INSERT INTO log VALUES (%d, randomblob(100)); \
        UPDATE account SET balance = balance - %d WHERE id = abs((SELECT random()) %% 2000); \
        UPDATE account SET balance = balance + %d WHERE id = abs((SELECT random()) %% 2000); \
        COMMIT; SELECT \047committed %d.\047;\n", n, n, n, n }'
}

if grep -q csv.check /proc/cmdline; then
    /usr/bin/sqlite3 /disk/db "SELECT 'checked ' || (SELECT * FROM pragma_integrity_check) || ' ' ||
        (SELECT sum(balance) FROM account) || ' ' || count(*) || ' ' || max(number) || '.' FROM log" || echo "checked nothing."
else
    /usr/bin/qemu-ga --path "$(ls /dev/vport*p1)" --statedir /run &
    transactions | /usr/bin/sqlite3 -bail /disk/db
    echo "database: failed"
fi
sleep 86400
