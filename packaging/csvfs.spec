# Built by `make rpm` from programs that are there already; source_dir is the source tree.
%global debug_package %{nil}
Name:           csvfs
Version:        0.1.0
Release:        1%{?dist}
Summary:        Cluster shared volumes with high availability for VMs and services
License:        (MIT OR Apache-2.0) AND GPL-3.0-or-later AND MIT AND MPL-2.0 AND OFL-1.1
Requires:       samba e2fsprogs xfsprogs fuse3 iproute util-linux systemd pam
Requires(post): systemd
Recommends:     ca-certificates tzdata qemu-kvm samba-client device-mapper-multipath chrony
Suggests:       swtpm-tools
Conflicts:      device-mapper-multipath < 0.9.0

%description
Every node of a cluster sees the same volumes under /ClusterStorage. One node mounts the volume's ext4 or XFS file system and
performs all metadata changes. Each node reads and writes data directly on the shared LUN, or redirects its I/O through that
node if it loses its storage path. The included cluster engine provides membership, quorum, persistent reservations, failover
and live migration.

%install
make -C %{source_dir} install-node DESTDIR=%{buildroot} PAM_STYLE=redhat
# needrestart belongs to Debian.
rm -r %{buildroot}/etc/needrestart

%files
%dir /etc/csv
%config(noreplace) /etc/csv/csv.toml
%config(noreplace) /etc/multipath/conf.d/csvfs.conf
%config(noreplace) /etc/pam.d/csvfs
/usr/bin/csvctl
/usr/libexec/csvfs
/usr/lib/systemd/system/csvd.service
/usr/lib/systemd/system/csv-volumes.service
/usr/lib/systemd/system/csv-groups.service
/usr/lib/systemd/system/csv-proxmox-ha.service
/usr/lib/systemd/system/ClusterStorage-.mount.d
/usr/lib/udev/rules.d/*-csvfs.rules
/usr/share/bash-completion/completions/csvctl
/usr/lib/sysusers.d/csvfs.conf
/usr/share/cockpit/csvfs
/usr/share/csvfs
%doc /usr/share/doc/csvfs
/usr/share/man/man1/csvctl*

%pre
if [ $1 -gt 1 ]; then
%include %{source_dir}/packaging/check-upgrade.sh
fi

%post
systemd-sysusers csvfs.conf || :
# By hand the unit was put where it hides the package's.
own=/etc/systemd/system/csvd.service
if grep -q '^ExecStart=/usr/bin/csvd' $own 2>/dev/null; then
    mv $own $own.old
fi
systemctl daemon-reload >/dev/null 2>&1 || :
if [ $1 -eq 1 ]; then
    systemctl enable --now csvd.service csv-volumes.service >/dev/null 2>&1 || :
else
    # A signal ends csvd alone, and systemd starts the new one; `systemctl restart` would move volumes and guests away first.
    old=$(systemctl show --property=MainPID --value csvd.service 2>/dev/null)
    if [ "${old:-0}" != 0 ] && systemctl kill --kill-who=main --signal=TERM csvd.service; then
        # Whoever types the next command finds the new one: `start` waits until it answers.
        timeout 60 tail --pid="$old" -f /dev/null || :
        systemctl start csvd.service || :
    fi
fi
# An update may bring this unit for the first time.
systemctl enable --now --no-block csv-groups.service >/dev/null 2>&1 || :

%preun
if [ $1 -eq 0 ] && grep -q -E ' fuse(blk)?\.csvfs ' /proc/self/mounts; then
    echo "csvfs: this node has cluster volumes mounted; remove it from the cluster first (csvctl cluster leave)" >&2
    exit 1
fi
if [ $1 -eq 0 ]; then
    systemctl disable --now csv-groups.service csv-volumes.service csvd.service >/dev/null 2>&1 || :
fi
