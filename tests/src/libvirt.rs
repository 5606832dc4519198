//! A libvirt on each node of a lab.

use crate::lab::Lab;

/// libvirt with files of its own, open to the other nodes without a key: the lab's network is its own. Nodes of a lab
/// are one machine, which libvirt is not to notice.
const LIBVIRTD: &str = r#"
for dir in /run/libvirt /var/lib/libvirt /var/log/libvirt /var/cache/libvirt /var/log/swtpm /var/lib/swtpm-localca /etc/libvirt; do
    mkdir -p $dir && mount -t tmpfs libvirt $dir
done
# Debian makes the user with libvirt's services, which a lab does without.
for file in passwd group; do
    { grep -v ^libvirt-qemu: /etc/$file; echo "libvirt-qemu:x:64055:$([ $file = group ] || echo 64055::/:/bin/false)"; } \
        >/run/libvirt/$file
    mount --bind /run/libvirt/$file /etc/$file
done
cat >/etc/libvirt/libvirtd.conf <<END
listen_tls = 0
listen_tcp = 1
auth_tcp = "none"
auth_unix_rw = "none"
host_uuid = "00000000-0000-4000-8000-00000000000$1"
END
cat >/etc/libvirt/qemu.conf <<END
user = "root"
group = "root"
swtpm_user = "root"
swtpm_group = "root"
security_driver = "none"
namespaces = [ ]
cgroup_controllers = [ ]
stdio_handler = "file"
# sudo limits core files to 0, and libvirt may lack the capability to raise that.
max_core = 0
END
if grep -qs shared_filesystems /usr/lib*/libvirt/*/*driver_qemu.so /usr/lib/*/libvirt/*/*driver_qemu.so; then
    echo 'shared_filesystems = [ "/ClusterStorage" ]' >>/etc/libvirt/qemu.conf
fi
"#;
/// Starts libvirtd again on a node that [`start_libvirt`] has set up.
pub const START: &str = "libvirtd --daemon --listen --pid-file /run/libvirt/libvirtd.pid
until virsh version >/dev/null 2>&1; do sleep 0.2; done";

/// Sets up and starts libvirtd, with empty directories.
///
/// # Errors
/// It does not start.
pub fn start_libvirt(lab: &Lab, node: &str) -> anyhow::Result<()> {
    let number = node.trim_start_matches('n');
    lab.sh(node, &format!("set -e; set -- {number}; {LIBVIRTD} {START}")).map(drop)
}
