#!/bin/bash
# Starts Proxmox VE on a lab node, for cluster.t: `cluster-node.sh TREE DIRECTORY CSVCTL`. Every mount is private to the node,
# and what the node writes stays in DIRECTORY, so it survives a crash.
set -euo pipefail
tree=$1 shared=$2 csvctl=$3
here=$(dirname "$(realpath "$0")")
node=$(hostname)
own=$shared/$node
if ! grep -qz node-init /proc/1/cmdline; then
    echo "$0 runs only on a lab node" >&2
    exit 2
fi

# replace DIRECTORY MOUNT-ARGUMENTS...: mounts over a directory, but keeps csvfs's mount in it.
replace() {
    local directory=$1 new=$own/mount$1
    mkdir -p "$new"
    mount "${@:2}" "$new"
    if mountpoint -q "$directory/csv"; then
        mkdir -p "$new/csv"
        mount --move "$directory/csv" "$new/csv"
    fi
    mount --no-mtab --move "$new" "$directory"
}

# overlay DIRECTORY [LAYERS]
overlay() {
    mkdir -p "$own/upper$1" "$own/work$1"
    replace "$1" -t overlay -o "lowerdir=${2:+$2:}$1,upperdir=$own/upper$1,workdir=$own/work$1" overlay
}

daemon() { setsid --fork "$@" </dev/null >>"$own/daemons.log" 2>&1; }

mkdir -p "$own/upper/etc"
# The daemons of this node must not see their directories move.
pkill -STOP -x 'csvd|csvfs'
overlay /usr "$tree/usr"
overlay /etc "$tree/etc"
for directory in /root /var/lib /var/log /var/cache; do overlay "$directory"; done
replace /run -t tmpfs -o mode=755 run
pkill -CONT -x 'csvd|csvfs'
mount -t tmpfs shm /dev/shm

mkdir -p /etc/{pve,corosync} /run/{lock,sshd,qemu-server} /var/lib/{corosync,pve-cluster,pve-manager,vz,lxc} /var/log/pve/tasks
install -D -m 644 "$here/../../packaging/proxmox/CsvfsPlugin.pm" /usr/share/perl5/PVE/Storage/Custom/CsvfsPlugin.pm
ln -sf "$csvctl" /usr/bin/csvctl
cp "$shared"/{corosync.conf,authkey} /etc/corosync

# csvfs ignores addresses on the loopback interface, so `csvctl lab partition` separates only csvfs.
ip address replace "192.0.2.${node#n}/32" dev lo
ip route replace 192.0.2.0/24 dev eth0 src "192.0.2.${node#n}"
printf '127.0.0.1 localhost\n192.0.2.1 n1\n192.0.2.2 n2\n192.0.2.3 n3\n' >/etc/hosts

if [[ ! -e $own/has-booted ]]; then
    rm -rf /root/.ssh /etc/ssh/ssh_host_*
    ssh-keygen -q -t rsa -b 2048 -N '' -f /etc/ssh/ssh_host_rsa_key
    printf 'PermitRootLogin prohibit-password\nAcceptEnv LC_*\n' >/etc/ssh/sshd_config
    touch "$own/has-booted"
fi
daemon /usr/sbin/sshd -D -e
daemon corosync -f
daemon pmxcfs --foreground
daemon perl "$here/watchdog.pl" "$own/reset"
daemon qmeventd -f /run/qmeventd.sock
