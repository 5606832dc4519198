//! What happens around a volume: a csvfs that hangs, files below the mount point while csvd is down, a copy of the LUN that
//! a node takes for the LUN.

use anyhow::{bail, ensure};
use csv_tests::lab::{Lab, MOUNT, VOLUME};
use csv_tests::membership::{kill_csvd, start_csvd, wait_volume, wait_votes};
use csv_tests::page::section;
use csv_tests::{latency, wait};
use std::fs::File;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::{Duration, Instant};

const DEADLINE: Duration = Duration::from_secs(60);

/// Another disk of the lab's machine.
struct Disk {
    file: PathBuf,
    device: PathBuf,
}

impl Disk {
    /// A copy of the lab's LUN, as a snapshot of the storage would be.
    fn copy(lab: &Lab) -> anyhow::Result<Disk> {
        let file = lab.dir().join("copy.img");
        let mut cp = Command::new("cp");
        wait::run(cp.args(["--sparse=always"]).arg(lab.lun_image()).arg(&file), DEADLINE)?.ok("cp")?;
        Disk::on(file)
    }

    /// An empty one, which is larger than the lab's LUN.
    fn larger(lab: &Lab) -> anyhow::Result<Disk> {
        let file = lab.dir().join("larger.img");
        File::create(&file)?.set_len(std::fs::metadata(lab.lun_image())?.len() * 2)?;
        Disk::on(file)
    }

    fn on(file: PathBuf) -> anyhow::Result<Disk> {
        let mut losetup = Command::new("losetup");
        losetup.args(["--find", "--show", "--direct-io=on"]).arg(&file);
        let device = wait::run(&mut losetup, DEADLINE)?.ok("losetup")?;
        Ok(Disk { file, device: device.trim().into() })
    }
}

impl Drop for Disk {
    fn drop(&mut self) {
        let detached = Command::new("losetup").arg("--detach").arg(&self.device).status();
        if detached.is_ok() {
            std::fs::remove_file(&self.file).ok();
        }
    }
}

#[test]
fn around_a_volume() -> anyhow::Result<()> {
    let lab = Lab::up_with("around", &["--size", "512M"])?;
    nobody_waits_long_for_a_csvfs_that_hangs(&lab)?;
    the_space_is_known_without_a_coordinator(&lab)?;
    let copy = a_mount_point_takes_no_files(&lab)?;
    a_copy_is_not_the_lun(&lab, &copy)?;
    a_copy_becomes_a_volume(&lab, &copy)?;
    drop(copy);
    a_lun_that_comes_late_is_used_without_a_word(&lab)?;
    lab.finish()
}

/// n1 has a file open that it has written, and its csvfs stands still; another node asks for the size.
fn nobody_waits_long_for_a_csvfs_that_hangs(lab: &Lab) -> anyhow::Result<()> {
    let script = format!(
        "(dd if=/dev/zero bs=1M count=4 status=none; exec sleep 1000) >{MOUNT}/held 2>/dev/null </dev/null & \
         echo $!"
    );
    let holder = lab.sh("n1", &script)?;
    wait::until("the file to be written", DEADLINE, || {
        let size = lab.sh("n1", &format!("stat -c %s {MOUNT}/held || true"))?;
        Ok((size.trim() == "4194304").then_some(()))
    })?;
    let csvfs = lab.sh("n1", &format!("cat /run/csv/{VOLUME}.pid"))?;
    lab.sh("n1", &format!("kill -STOP {}", csvfs.trim()))?;
    let began = Instant::now();
    let listed = lab.sh("n3", &format!("ls -l {MOUNT}"));
    let took = began.elapsed();
    lab.sh("n1", &format!("kill -CONT {}", csvfs.trim()))?;
    ensure!(listed?.contains("held"), "the file is gone");
    println!("hung: ls -l on n3 took {} ms", took.as_millis());
    latency::record("listing-with-hung-node", took)?;
    lab.sh("n1", &format!("kill {}", holder.trim()))?;
    lab.wait_mode("n1", "direct").map(drop)
}

/// n3 reaches nobody, and df tells what it told before.
fn the_space_is_known_without_a_coordinator(lab: &Lab) -> anyhow::Result<()> {
    let df =
        || lab.exec("n3", &["timeout", "10", "df", "--output=size,used,avail", MOUNT], DEADLINE)?.ok("df");
    let before = df()?;
    lab.lab("partition", &["n3"])?;
    lab.wait_mode("n3", "paused")?;
    let within = df()?;
    ensure!(within == before, "df says {within}, and said {before}");
    lab.lab("heal", &[])?;
    lab.wait_mode("n3", "block-redirected").map(drop)
}

/// csvd of n1 is stopped, and somebody writes to the volume all the same. It stays stopped; gives a copy of the LUN.
fn a_mount_point_takes_no_files(lab: &Lab) -> anyhow::Result<Disk> {
    lab.sh("n2", &format!("echo before > {MOUNT}/state; sync {MOUNT}/state"))?;
    let copy = Disk::copy(lab)?;
    let editor = lab.sh("n1", &format!("sleep 1000 3<{MOUNT}/state >/dev/null 2>&1 & echo $!"))?;
    let stop = [lab.csvctl().as_os_str(), "node".as_ref(), "stop".as_ref(), "--wait-s=0".as_ref()];
    let refused = lab.exec("n1", &stop, DEADLINE)?.failed("stopping a node with an open file")?;
    ensure!(refused.contains(&format!("sleep (pid {}", editor.trim())), "{refused}");
    lab.sh("n1", &format!("kill {}", editor.trim()))?;
    lab.ctl("n1", &["node", "stop"])?;
    wait::until("the volume to be gone from n1", DEADLINE, || {
        Ok(lab.exec("n1", &["mountpoint", "-q", MOUNT], DEADLINE)?.status.code().filter(|code| *code != 0))
    })?;
    let written = lab.exec("n1", &["sh", "-c", &format!("echo x > {MOUNT}/oops")], DEADLINE)?;
    let text = written.failed("writing below the mount point")?;
    ensure!(text.contains("not permitted"), "{text}");
    // What an earlier release let somebody write there is not hidden in silence.
    lab.sh("n1", &format!("chattr -i {MOUNT}; echo x > {MOUNT}/old"))?;
    Ok(copy)
}

fn use_device(lab: &Lab, volume: &str, device: &Path) -> anyhow::Result<()> {
    let config = lab.dir().join("n1/etc/csv.toml");
    let text = std::fs::read_to_string(&config)?;
    let is_other = |line: &&str| !line.starts_with(&format!("{volume} = "));
    let mut lines: Vec<&str> = text.lines().filter(is_other).collect();
    let line = format!("{volume} = \"{}\"", device.display());
    let at = lines.iter().position(|line| *line == "[local.luns]").map_or(lines.len(), |at| at + 1);
    lines.insert(at, &line);
    std::fs::write(&config, lines.join("\n"))?;
    Ok(())
}

/// n1 is told to use the copy, which has the label of the LUN.
fn a_copy_is_not_the_lun(lab: &Lab, copy: &Disk) -> anyhow::Result<()> {
    use_device(lab, VOLUME, &copy.device)?;
    start_csvd(lab, "n1")?;
    let row = lab.wait_mode("n1", "block-redirected")?;
    ensure!(row.reason.contains("is a copy of the LUN"), "the reason is {:?}", row.reason);
    let events = lab.ctl("n1", &["events", "--local"])?;
    for kind in ["wrong-disk", "files-hidden"] {
        ensure!(events.contains(kind), "no event {kind}:\n{events}");
    }
    lab.sh("n2", &format!("echo after > {MOUNT}/state; sync {MOUNT}/state"))?;
    let seen = lab.sh("n1", &format!("cat {MOUNT}/state; echo n1 > {MOUNT}/of-n1; sync {MOUNT}/of-n1"))?;
    ensure!(seen.trim() == "after", "n1 reads {seen:?}");

    wait_votes(lab, "n2")?;
    // Nobody else has a path, and the copy is not gone on with.
    lab.lab("crash", &["n2"])?;
    let refused = lab.exec("n2", &["true"], DEADLINE)?.failed("a command on a crashed node")?;
    ensure!(refused.contains("is down; `csvctl lab restart"), "{refused}");
    let why = wait::until("the volume to be without an owner", DEADLINE, || {
        let list = lab.ctl("n1", &["volume", "list"])?;
        Ok(list.contains("n1 has another disk instead of the LUN").then_some(list))
    })?;
    println!("copy: without n2 {why}");
    lab.lab("restart", &["n2"])?;
    lab.wait_mode("n2", "direct")?;
    let seen = lab.sh("n1", &format!("cat {MOUNT}/state {MOUNT}/of-n1"))?;
    ensure!(seen == "after\nn1\n", "n1 reads {seen:?}");
    Ok(())
}

/// The administrator wants to see what was on the volume when the copy was made.
fn a_copy_becomes_a_volume(lab: &Lab, copy: &Disk) -> anyhow::Result<()> {
    let device = copy.device.display().to_string();
    lab.ctl_from_host("n1", &["volume", "wait", VOLUME])?;
    lab.ctl_from_host("n1", &["volume", "create", "--lun", &device, "--name", "Restored", "--keep-data"])?;
    lab.ctl("n1", &["node", "stop"])?;
    use_device(lab, VOLUME, &lab.lun_device("n1")?)?;
    use_device(lab, "Restored", &copy.device)?;
    start_csvd(lab, "n1")?;
    lab.wait_mode("n1", "direct")?;
    lab.ctl("n1", &["volume", "add", "Restored"])?;
    let seen = wait::until("the old data", DEADLINE, || {
        let cat = lab.exec("n1", &["cat", "/ClusterStorage/Restored/state"], DEADLINE)?;
        cat.status.success().then(|| cat.ok("cat")).transpose()
    })?;
    ensure!(seen.trim() == "before", "the copy has {seen:?}");
    let seen = lab.sh("n1", &format!("cat {MOUNT}/state"))?;
    ensure!(seen.trim() == "after", "the volume has {seen:?}");
    lab.ctl("n1", &["volume", "offline", "Restored"])?;
    wait::until("the copy to be closed", DEADLINE, || {
        Ok(lab.ctl("n1", &["volume", "remove", "Restored"]).is_ok().then_some(()))
    })?;
    wait::until("its mount point to be gone", DEADLINE, || {
        Ok((!lab.exec("n1", &["test", "-e", "/ClusterStorage/Restored"], DEADLINE)?.status.success())
            .then_some(()))
    })
}

/// n1 starts without its LUN, which comes while a program there writes.
fn a_lun_that_comes_late_is_used_without_a_word(lab: &Lab) -> anyhow::Result<()> {
    let late = Path::new("/run/csv/late");
    lab.ctl("n1", &["node", "stop"])?;
    let device = lab.lun_device("n1")?;
    use_device(lab, VOLUME, late)?;
    start_csvd(lab, "n1")?;
    lab.wait_mode("n1", "block-redirected")?;
    let script = format!(
        "(while sleep 0.01; do echo line || exit; done) >{MOUNT}/late 2>/run/csv/late.log </dev/null & echo $!"
    );
    let writer = lab.sh("n1", &script)?;
    lab.sh("n1", &format!("ln -s {} {}", device.display(), late.display()))?;
    lab.wait_mode("n1", "direct")?;
    let lines = || lab.sh("n1", &format!("wc -l < {MOUNT}/late"));
    let before = lines()?;
    wait::until("the writer to write on", DEADLINE, || Ok((lines()? != before).then_some(())))?;
    lab.sh("n1", &format!("kill {}", writer.trim()))?;
    let failed = lab.sh("n1", &format!("cat /run/csv/late.log; grep -vc '^line$' {MOUNT}/late || true"))?;
    ensure!(failed.trim() == "0", "the writer has seen {failed}");
    Ok(())
}

/// Commands of a section of the page about replacing things, block by block.
fn typed(heading: &str) -> Vec<Vec<&'static str>> {
    let blocks = section(include_str!("../../docs/replacing.md"), heading).split("```").skip(1).step_by(2);
    blocks.map(|block| block.lines().map(str::trim).filter(|line| !line.is_empty()).collect()).collect()
}

/// The volume goes to a larger LUN, and back to the old one, by the page's own commands.
#[test]
fn a_lun_is_replaced_as_the_page_says() -> anyhow::Result<()> {
    let lab = Lab::up_with("replace", &["--size", "512M", "--nodes", "1"])?;
    lab.sh("n1", &format!("echo before > {MOUNT}/state; sync {MOUNT}/state"))?;
    let (old, new) = (lab.lun_device("n1")?, Disk::larger(&lab)?);
    let run = |commands: &[&str]| -> anyhow::Result<()> {
        for command in commands {
            let command = command.replace("/dev/mapper/mpatha", &old.display().to_string());
            lab.sh("n1", &command.replace("/dev/mapper/mpathb", &new.device.display().to_string()))?;
        }
        Ok(())
    };
    // The lab's file names the LUN.
    let names = |device: &Path| -> anyhow::Result<()> {
        use_device(&lab, VOLUME, device)?;
        kill_csvd(&lab, "n1")?;
        start_csvd(&lab, "n1")
    };
    let reads = |wanted: &str| {
        wait::until(&format!("the volume to have {wanted:?}"), DEADLINE, || {
            let cat = lab.exec("n1", &["cat", &format!("{MOUNT}/state")], DEADLINE)?;
            Ok((cat.status.success() && cat.stdout.trim() == wanted).then_some(()))
        })
    };
    let blocks = typed("Copy a whole volume to a new LUN");
    let [offline, copy, rename, anew, back] = &blocks[..] else { bail!("the page has {blocks:?}") };
    let take_offline = || {
        run(offline)?;
        wait_volume(&lab, "Offline")
    };

    take_offline()?;
    run(copy)?;
    run(rename)?;
    run(&anew[..1])?;
    names(&new.device)?;
    run(&anew[1..])?;
    reads("before")?;
    lab.sh("n1", &format!("echo after > {MOUNT}/state; sync {MOUNT}/state"))?;

    take_offline()?;
    run(&anew[..1])?;
    names(&old)?;
    run(back)?;
    reads("before")?;
    lab.finish()
}
