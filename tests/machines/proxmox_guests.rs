//! What csvfs does for Proxmox VE, against an imitation of its configuration. `proxmox/cluster.t` uses Proxmox's own programs.

use anyhow::ensure;
use csv_tests::lab::{Lab, MOUNT};
use csv_tests::wait;
use std::time::Duration;

const DEADLINE: Duration = Duration::from_secs(120);
const DISK: &str = "images/100/vm-100-disk-0.raw";

/// Gives one node a Proxmox VE that has VM 100 on n1.
const IMITATE: &str = r#"
    mkdir -p /run/csv/pve; cd /run/csv/pve
    mkdir -p csv etc/pve/nodes/n1/qemu-server perl5/PVE
    printf 'csvfs: vol1\n\tvolume Volume1\n\tcontent images\n' >etc/pve/storage.cfg
    echo 'scsi0: vol1:100/vm-100-disk-0.raw,size=1M' >etc/pve/nodes/n1/qemu-server/100.conf
    echo "{\"nodename\": \"$(hostname)\"}" >etc/pve/.members
    echo '{"ids": {"100": {"node": "n1", "type": "qemu"}}}' >etc/pve/.vmlist
    touch perl5/PVE/Storage.pm
    mkdir new; mount -t overlay -o "lowerdir=$PWD/etc:/etc" none new
    mount --bind /etc/csv new/csv; mount --rbind new /etc
    mount -t overlay -o "lowerdir=$PWD/perl5:/usr/share/perl5" none /usr/share/perl5"#;

/// What pvestatd calls in each round.
const POLL: &str = r#"
    Layer::load();
    *PVE::ProcFSTools::parse_proc_mounts = sub { open(my $mounts, "<", "/proc/mounts"); [map { [split] } <$mounts>] };
    $PVE::Storage::Custom::CsvfsPlugin::KEPT = "/run/csv/kept";
    my @storage = ("vol1", { volume => "Volume1", path => "/ClusterStorage/Volume1", content => { images => 1 } }, {});
    my $plugin = "PVE::Storage::Custom::CsvfsPlugin";
    print eval { $plugin->activate_storage(@storage); ($plugin->status(@storage))[3] } ? "active" : "inactive""#;

#[test]
fn guests_are_protected_named_and_replicated() -> anyhow::Result<()> {
    let lab = Lab::up_with("pveguest", &["--size", "1G", "--nodes", "2"])?;
    for node in ["n1", "n2"] {
        lab.sh(node, IMITATE)?;
    }
    lab.sh("n1", &format!("cd {MOUNT}; mkdir -p images/100; echo data | tee {DISK} images/100/other"))?;
    let delete = |path| lab.ctl("n2", &["api", "DELETE", &format!("/v1/volumes/Volume1/files?path={path}")]);
    delete("images/100/other")?;
    let refusal = format!("{:#}", delete(DISK).expect_err("the disk of a guest was deleted"));
    ensure!(refusal.contains("Proxmox VM 100"), "{refusal}");

    let plan = |node| lab.ctl("n2", &["node", "drain", node, "--dry-run"]);
    ensure!(plan("n1")?.contains("migrate it in Proxmox VE") && !plan("n2")?.contains("Proxmox"));

    lab.sh("n2", "csvctl snapshot schedule set dr --proxmox-guests 100 --every 1h --keep 2")?;
    let read = format!("cd {MOUNT}/.snapshots/dr-* && cat {DISK} guests/qemu-server/100.conf");
    let copy = wait::until("a snapshot of the guest", DEADLINE, || Ok(lab.sh("n1", &read).ok()))?;
    ensure!(copy.starts_with("data\nscsi0: vol1:100/"), "{copy}");

    let refusal =
        |args: &[&str]| lab.ctl("n2", args).err().map(|error| format!("{error:#}")).unwrap_or_default();
    lab.ctl("n2", &["vm", "add", "twin", "--disk", &format!("{MOUNT}/{DISK}"), "--memory", "32"])?;
    let start = refusal(&["vm", "start", "twin"]);
    ensure!(start.contains("used by Proxmox VM 100"), "{start}");
    lab.ctl("n2", &["vm", "remove", "twin"])?;

    lab.ctl("n2", &["volume", "rename", "Volume1", "Data"])?;
    let drop = refusal(&["volume", "drop-old-paths", "Data"]);
    ensure!(drop.contains("a storage of Proxmox VE needs one"), "{drop}");
    // The overlay may keep an earlier file of that name, so this one is rewritten in place.
    lab.sh("n2", r"printf 'csvfs: vol1\n\tvolume Data\n' >/run/csv/pve/etc/pve/storage.cfg")?;
    let images = "/ClusterStorage/Data/images";
    lab.sh("n2", &format!("cd {images}; mv 100 moved; ln -s {MOUNT}/images/moved 100"))?;
    let drop = refusal(&["volume", "drop-old-paths", "Data"]);
    ensure!(drop.contains("Proxmox VM 100 needs one"), "{drop}");
    lab.sh("n2", &format!("cd {images}; rm 100; mv moved 100"))?;
    let offline = refusal(&["volume", "offline", "Data"]);
    ensure!(offline.contains("lose their storage: Proxmox VM 100"), "{offline}");
    lab.ctl("n2", &["volume", "offline", "Data", "--force"])?;
    let drop = refusal(&["volume", "drop-old-paths", "Data"]);
    ensure!(drop.contains("Data") && drop.contains("ffline"), "{drop}");
    lab.ctl("n2", &["volume", "online", "Data"])?;
    lab.ctl("n2", &["volume", "wait", "Data"])?;
    lab.ctl("n2", &["volume", "drop-old-paths", "Data"])?;
    lab.ctl("n2", &["volume", "wait", "Data", "--timeout-s", "0"])?;
    lab.finish()
}

#[test]
fn the_status_of_a_node_without_a_coordinator_becomes_inactive() -> anyhow::Result<()> {
    let lab = Lab::up_with("pvestat", &["--size", "512M", "--all-paths"])?;
    let modules = concat!(env!("CARGO_MANIFEST_DIR"), "/proxmox");
    let poll = format!("env -u PVE_STORAGE_SOURCE perl -I'{modules}' -MLayer -e '{POLL}'");
    // A poll that waited for the coordinator would not return before the partition is healed.
    let becomes = |state: &str| {
        wait::until(&format!("the storage to be {state}"), DEADLINE, || {
            std::thread::sleep(Duration::from_secs(1));
            Ok((lab.sh("n1", &poll)?.trim() == state).then_some(()))
        })
    };
    becomes("active")?;
    lab.lab("partition", &["n1"])?;
    becomes("inactive")?;
    lab.lab("heal", &[])?;
    becomes("active")?;
    lab.finish()
}
