//! The product on real hosts (`make test-hosts`): three virtual machines with Debian, systemd, open-iscsi, multipath and libvirt,
//! each with two ways to the LUN of a fourth. They are set up by the commands of docs/quick-start.md, word by word, so that
//! the page and the product cannot part. Times are printed, of emulated machines.
//!
//! What follows goes by parts; `CSV_TEST_PARTS=late,update` does those alone. `CSV_PACKAGE_BEFORE` names an earlier package, from which
//! hosts are updated to this one; without it they get the same again.
//!
//! `CSV_TEST_HOLD=1` takes lines `h1 COMMAND` from standard input, runs them on that host, also while parts run, and keeps the
//! machines up until the input ends. `part NAME` does a part again.
//!
//! Without QEMU, a kernel or a Debian image, the suite fails and names what is missing.

#[path = "hosts/disks.rs"]
mod disks;
#[path = "hosts/faults.rs"]
mod faults;
#[path = "hosts/libvirt.rs"]
mod libvirt;
#[path = "hosts/linux_guest.rs"]
mod linux_guest;
#[path = "hosts/power.rs"]
mod power;
#[path = "hosts/replace.rs"]
mod replace;
#[path = "hosts/validate.rs"]
mod validate;

use anyhow::Context as _;
use csv_tests::guest::channel::Running;
use csv_tests::guest::{Rig, Start, Vm};
use csv_tests::page::{self, On, Step};
use std::sync::RwLock;
use std::time::{Duration, Instant};

/// A command on an emulated host.
const COMMAND_LIMIT: Duration = Duration::from_secs(600);
/// The variable that names each package, and the package's file name in the manual.
const PACKAGES: [(&str, &str); 2] =
    [("CSV_PACKAGE", "csvfs_0.1.0-1_amd64.deb"), ("CSV_PLUGIN_PACKAGE", "csvfs-proxmox_0.1.0-1_all.deb")];
/// An emulated machine stands still now and then.
const SETTINGS: [&str; 3] = ["start_timeout_ms 120000", "lease_ms 60000", "heartbeat_misses 50"];
/// Most lines that a host may need, by the page.
const LINES_MAX: usize = 10;

#[test]
fn three_servers_become_a_cluster_by_the_book() -> anyhow::Result<()> {
    let began = Instant::now();
    let rig = match Rig::start_hosts()? {
        Start::Up(rig) => rig,
        Start::Skipped(why) => anyhow::bail!("hosts: SKIPPED, so nothing was tested: {why}"),
    };
    println!("hosts: four machines up in {:.0} s", began.elapsed().as_secs_f64());
    let result = std::thread::scope(|scope| {
        if std::env::var_os("CSV_TEST_HOLD").is_some() {
            scope.spawn(|| take_commands(&rig));
        }
        run(&rig).inspect_err(|error| {
            println!("hosts: FAILED: {error:#}");
            print_logs(&rig);
        })
    });
    result?;
    rig.finish(None)
}

fn print_logs(rig: &Rig) {
    rig.print_logs();
    for host in &rig.nodes {
        let log = host.sh("journalctl -u csvd -o short-monotonic --no-hostname -n 80");
        println!("--- {}: csvd and csvfs\n{}", host.name, log.unwrap_or_else(|error| format!("{error:#}")));
    }
}

/// Does what somebody types who looks into a failure, until the input ends. A command may take long; the next one does not wait.
fn take_commands(rig: &Rig) {
    let input = RwLock::new(());
    std::thread::scope(|scope| {
        let reading = input.write();
        for line in std::io::stdin().lines().map_while(Result::ok) {
            let input = &input;
            scope.spawn(move || {
                let (to, command) = line.split_once(' ').unwrap_or((&line, ""));
                let said = if to == "part" {
                    do_part(rig, command).map(|()| "done".to_owned())
                } else {
                    rig.node(to).and_then(|host| host.start(command, COMMAND_LIMIT)?.ok())
                };
                println!("> {line}\n{}", said.unwrap_or_else(|error| format!("{error:#}")));
                // A machine that a part has switched on ends with this thread.
                drop(input.read());
            });
        }
        drop(reading);
    });
}

fn run(rig: &Rig) -> anyhow::Result<()> {
    for host in &rig.nodes {
        PACKAGES.iter().try_for_each(|(variable, name)| give_package(host, variable, name))?;
    }
    set_up(rig)?;
    let wanted = std::env::var("CSV_TEST_PARTS").ok();
    let is_wanted =
        |name: &str| wanted.as_deref().is_none_or(|wanted| wanted.split(',').any(|part| part == name));
    PARTS.iter().filter(|(name, _)| is_wanted(name)).try_for_each(|(name, _)| do_part(rig, name))
}

/// Puts the package that a variable names where a host sees it.
fn give_package(host: &Vm, variable: &str, name: &str) -> anyhow::Result<()> {
    let package = std::env::var(variable)
        .with_context(|| format!("{variable} names a package of csvfs; see make test-hosts"))?;
    std::fs::copy(&package, host.own().join(name)).with_context(|| package.clone())?;
    Ok(())
}

/// Something that is done with hosts that are set up.
type Part = fn(&Rig) -> anyhow::Result<()>;

const PARTS: [(&str, Part); 14] = [
    ("look", look),
    ("power", power::cut),
    ("disks", disks::attach),
    ("validate", validate::name_faults),
    ("libvirt", libvirt::migrate),
    ("import", libvirt::join_cluster),
    ("grow", faults::grow),
    ("late", faults::late_fabric),
    ("fabrics", faults::pull_fabrics),
    ("update", faults::update),
    ("stop", faults::stop),
    ("reboot", faults::reboot),
    ("node", replace::node),
    ("array", replace::array),
];

fn do_part(rig: &Rig, name: &str) -> anyhow::Result<()> {
    let (_, part) =
        PARTS.iter().find(|(part, _)| *part == name).with_context(|| format!("no part {name}"))?;
    let began = Instant::now();
    part(rig).with_context(|| name.to_owned())?;
    println!("hosts: {:6.1} s  {name}", began.elapsed().as_secs_f64());
    Ok(())
}

/// Types what the page says, so that a reader who does the same gets the same cluster.
fn set_up(rig: &Rig) -> anyhow::Result<()> {
    let (cluster, machine) = quick_start();
    let lines = cluster.iter().chain(&machine).filter(|step| step.on != On::Others).count();
    anyhow::ensure!(lines <= LINES_MAX, "{lines} lines on the first host are too many");
    println!("hosts: {lines} lines are typed on the first host, fewer on the others");
    let began = Instant::now();
    type_page(rig, &cluster)?;
    println!("hosts: {:6.1} s  from bare hosts to a volume on all", began.elapsed().as_secs_f64());
    Ok(())
}

/// Types what pages say to somebody who wants to know how things are. All is well, and so each host has both ways to the LUN.
fn look(rig: &Rig) -> anyhow::Result<()> {
    for page in [include_str!("../docs/multipath.md"), include_str!("../docs/troubleshooting.md")] {
        let steps = page::steps(page);
        anyhow::ensure!(!steps.is_empty(), "a page has no command that is typed");
        type_page(rig, &steps)?;
    }
    for host in &rig.nodes {
        let ways = host.sh("multipath -ll | grep -c 'active ready running'")?;
        anyhow::ensure!(ways.trim() == "2", "{} has {} ways", host.name, ways.trim());
        looks_taken(host)?;
        has_proxmox_plugin(host)?;
        // The image had Samba before csvfs, so the package must leave it enabled.
        host.sh("systemctl is-enabled smbd.service")?;
    }
    let removal = rig.nodes[0].start("apt-get remove -y csvfs", COMMAND_LIMIT)?.wait()?;
    let said = removal.stdout + &removal.stderr;
    anyhow::ensure!(
        !removal.status.success() && said.contains("csvctl cluster leave"),
        "apt removes csvfs while a volume is mounted: {said}"
    );
    Ok(())
}

/// The plugin is installed, and belongs to its own package.
fn has_proxmox_plugin(host: &Vm) -> anyhow::Result<()> {
    let file = "/usr/share/perl5/PVE/Storage/Custom/CsvfsPlugin.pm";
    let owner = host.sh(&format!("test -f {file} && dpkg-query --search {file}"))?;
    anyhow::ensure!(owner.starts_with("csvfs-proxmox: "), "on {}, the plugin belongs to {owner}", host.name);
    Ok(())
}

/// Nothing on a host offers the LUN, or takes it.
fn looks_taken(host: &Vm) -> anyhow::Result<()> {
    let known = host.sh("udevadm settle; udevadm info /dev/mapper/mpatha")?;
    anyhow::ensure!(known.contains("UDISKS_IGNORE=1"), "udisks offers the LUN on {}:\n{known}", host.name);
    let said = host.start("mkfs.ext4 -n -F /dev/mapper/mpatha", COMMAND_LIMIT)?.wait()?.failed("mkfs")?;
    anyhow::ensure!(said.contains("in use"), "mkfs on {} says: {said}", host.name);
    Ok(())
}

/// What the page says up to the volume, and then of a virtual machine on it.
fn quick_start() -> (Vec<Step>, Vec<Step>) {
    let mut cluster = page::steps(include_str!("../docs/quick-start.md"));
    let at = cluster.iter().position(|step| step.command.contains(libvirt::WEB)).unwrap_or(cluster.len());
    let machine = cluster.split_off(at);
    (cluster, machine)
}

/// Types a line of a page on a host. The hosts reach no archive; what the package needs is on them.
fn start_typed(host: &Vm, command: &str) -> anyhow::Result<Running> {
    let typed = command.replace("apt install", "apt-get install -y");
    host.start(&format!("export DEBIAN_FRONTEND=noninteractive; cd /csv/own; {typed}"), COMMAND_LIMIT)
}

/// Types commands of a page on their hosts.
fn type_page(rig: &Rig, steps: &[Step]) -> anyhow::Result<()> {
    let mut token = String::new();
    for Step { on, command } in steps {
        let hosts = match on {
            On::Every | On::Each => &rig.nodes[..],
            On::First => &rig.nodes[..1],
            On::Others => &rig.nodes[1..],
            On::New => &rig.nodes[rig.nodes.len() - 1..],
        };
        let began = Instant::now();
        let command = command.replace("TOKEN", &token);
        let running: Vec<_> =
            hosts.iter().map(|host| start_typed(host, &command)).collect::<Result<_, _>>()?;
        for running in running {
            let said = running.ok()?;
            if command.starts_with("csvctl cluster token") {
                token =
                    said.split_whitespace().find(|word| word.starts_with("csvj")).unwrap_or_default().into();
            }
        }
        println!("hosts: {:6.1} s  {command}", began.elapsed().as_secs_f64());
        if command.starts_with("csvctl cluster create") {
            // csvfs reads some of them at its start only, so this comes before the first volume.
            SETTINGS.iter().try_for_each(|setting| {
                rig.nodes[0].sh(&format!("csvctl cluster settings {setting}")).map(drop)
            })?;
        }
    }
    Ok(())
}
