//! What people run on a volume: the scripts in `programs/`, on the coordinator and on a data server. Each prints what it sees, and
//! that has to be what it prints on a local ext4. Then what only several nodes can show: times and a directory that another node
//! looks at, and a database whose node loses power.

use anyhow::{Context as _, ensure};
use csv_tests::driver::Node as _;
use csv_tests::lab::{Lab, MOUNT};
use csv_tests::node_agent::NodeAgent;
use csv_tests::ops::{How, Op, Reply};
use csv_tests::wait;
use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

const DEADLINE: Duration = Duration::from_secs(120);
/// Commits that are acknowledged before the power cut.
const COMMITS_MIN: usize = 50;
const SCRIPTS: [&str; 5] = ["attributes", "copies", "git", "images", "sqlite"];
/// What they need; `scripts/deps.sh` installs it.
const PROGRAMS: &str = "getfattr setfacl setcap setpriv xfs_io rsync tar git qemu-img mkfs.ext4 sqlite3";

/// What each script printed.
type Printed = BTreeMap<&'static str, String>;

fn script(name: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("programs").join(format!("{name}.sh"))
}

/// A shell's command for a script in a new directory of its own; both outputs go where the shell's go.
fn in_new_dir(name: &str, parent: &str) -> String {
    format!("mkdir -p {parent}/{name} && cd {parent}/{name} && exec bash {} 2>&1", script(name).display())
}

fn on_local_ext4() -> anyhow::Result<Printed> {
    let dir = tempfile::tempdir()?;
    let path = dir.path().display();
    SCRIPTS
        .into_iter()
        .map(|name| {
            let shell = format!(
                "rm -f {path}/image && truncate -s 512M {path}/image && mkfs.ext4 -q {path}/image && mkdir -p {path}/mnt && \
                 mount -o loop {path}/image {path}/mnt && ({}) && cd / && umount {path}/mnt",
                in_new_dir(name, &format!("{path}/mnt"))
            );
            // In a mount namespace of its own, so that nothing stays mounted whatever happens.
            let mut command = Command::new("unshare");
            command.args(["--mount", "--propagation", "private", "sh", "-c", &shell]);
            Ok((name, wait::run(&mut command, DEADLINE)?.ok(&format!("{name} on a local ext4"))?))
        })
        .collect()
}

fn on_node(lab: &Lab, node: &str) -> anyhow::Result<Printed> {
    SCRIPTS
        .into_iter()
        .map(|name| {
            let shell = in_new_dir(name, &format!("{MOUNT}/{node}"));
            Ok((name, lab.exec(node, &["sh", "-c", &shell], DEADLINE)?.ok(&format!("{name} on {node}"))?))
        })
        .collect()
}

/// Every script prints on a volume what it prints on a local ext4.
fn same_as_local(lab: &Lab) -> anyhow::Result<()> {
    lab.sh(
        "n1",
        &format!("for p in {PROGRAMS}; do command -v $p || {{ echo $p is missing >&2; exit 1; }}; done"),
    )?;
    let (local, nodes) = std::thread::scope(|scope| {
        let nodes = ["n1", "n2"].map(|node| (node, scope.spawn(move || on_node(lab, node))));
        (on_local_ext4(), nodes.map(|(node, thread)| (node, thread.join())))
    });
    let local = local?;
    for (node, printed) in nodes {
        let printed = printed.map_err(|_| anyhow::anyhow!("the thread of {node} panicked"))??;
        for (name, right) in &local {
            let seen = printed.get(name).context("a script did not run")?;
            let other = right.lines().zip(seen.lines()).find(|(right, seen)| right != seen);
            ensure!(right == seen, "{name} on {node}: (right, seen) = {other:?}\n{seen}");
        }
        println!("programs: {node} as a local ext4: {}", SCRIPTS.join(", "));
    }
    Ok(())
}

/// tar compares a file's change time before and after it reads. Neither that another node closes the file nor that it is read
/// moves it, only a write does.
fn times_move_at_writes(lab: &Lab) -> anyhow::Result<()> {
    let mut writer = NodeAgent::start(lab, "n1", MOUNT)?;
    let mut done = |op: Op| -> anyhow::Result<()> {
        let reply = writer.call(&op)?;
        ensure!(matches!(reply, Reply::Done | Reply::Count { .. }), "{op:?}: {}", reply.brief());
        Ok(())
    };
    let times = |when: &str| -> anyhow::Result<String> {
        let seen = lab.sh("n2", &format!("stat -c '%y %z' {MOUNT}/written"))?;
        println!("programs: {when}: {}", seen.trim());
        Ok(seen)
    };
    let create = How { create: true, ..How::default() };
    done(Op::Open { slot: 0, name: "written".into(), how: create })?;
    // Whole blocks and then some, so that the end of the file is lent and has to be cut to its size.
    let write = |offset| Op::Write { slot: 0, offset, len: (3 << 20) + 100, seed: 1 };
    done(write(0))?;
    let written = times("written")?;
    lab.sh("n2", &format!("cat {MOUNT}/written >/dev/null"))?;
    ensure!(times("read elsewhere")? == written, "reading moved the times");
    done(write(1 << 20))?;
    let again = times("written again")?;
    ensure!(again != written, "a write did not move the times");
    done(Op::Close { slot: 0 })?;
    ensure!(times("closed")? == again, "closing moved the times");
    lab.sh("n2", &format!("tar -cf /dev/null -C {MOUNT} written"))?;
    ensure!(times("packed")? == again, "reading a closed file moved the times");
    writer.stop()
}

/// A directory that another node removes while a shell is in it.
fn removed_elsewhere(lab: &Lab) -> anyhow::Result<()> {
    lab.sh("n1", &format!("mkdir {MOUNT}/gone"))?;
    // The shell says that it is there by a file, and goes on when that is gone.
    let look = format!(
        "cd {MOUNT}/gone && touch ../ready && while [ -e ../ready ]; do sleep 0.05; done; stat -c %h . && ls -A . && \
         test ! -e name && echo looked"
    );
    std::thread::scope(|scope| {
        let looks = scope.spawn(|| lab.sh("n1", &look));
        wait::until("a shell in the directory", DEADLINE, || {
            lab.sh("n2", &format!("test -e {MOUNT}/ready")).map(Some)
        })?;
        lab.sh("n2", &format!("rmdir {MOUNT}/gone && rm {MOUNT}/ready"))?;
        let seen = looks.join().map_err(|_| anyhow::anyhow!("the shell's thread panicked"))??;
        ensure!(seen == "0\nlooked\n", "a removed directory: {seen}");
        Ok(())
    })
}

/// A program changes the first bytes of a page through a shared mapping, while another node appends to the
/// same page. The kernel writes the page back whole, and as long as the file is by then.
fn mapping_beside_an_append(lab: &Lab) -> anyhow::Result<()> {
    lab.sh("n1", &format!("head -c 1000 /dev/zero | tr '\\0' A > {MOUNT}/mapped"))?;
    let program = format!(
        "cd {MOUNT} && (echo 'mmap -rw 0 1000'; echo 'mwrite -S 0x58 0 1'; touch is-mapped; \
         while [ -e is-mapped ]; do sleep 0.05; done; echo 'stat -r'; echo 'mwrite -S 0x59 1 1'; echo 'msync -s') | xfs_io mapped"
    );
    std::thread::scope(|scope| {
        let maps = scope.spawn(|| lab.sh("n1", &program));
        wait::until("a program with a mapping", DEADLINE, || {
            Ok((maps.is_finished() || lab.sh("n2", &format!("test -e {MOUNT}/is-mapped")).is_ok())
                .then_some(()))
        })?;
        lab.sh(
            "n2",
            &format!("head -c 3000 /dev/zero | tr '\\0' B >> {MOUNT}/mapped && rm {MOUNT}/is-mapped"),
        )?;
        maps.join().map_err(|_| anyhow::anyhow!("the program's thread panicked"))?
    })?;
    let seen = lab.sh("n2", &format!("fold -w 1 {MOUNT}/mapped | uniq -c | tr -s ' \\n' ' '"))?;
    ensure!(seen.trim() == "1 X 1 Y 998 A 3000 B", "a mapping and an append in one page: {seen}");
    println!("programs: a mapping and another node's append keep apart within a page");
    Ok(())
}

/// PostgreSQL on the coordinator, under load, when that loses power: another node goes on with all that was acknowledged.
fn database_survives(lab: &Lab) -> anyhow::Result<()> {
    // Nodes have a /tmp of their own. The database's user writes there.
    let outside = tempfile::tempdir_in("/var/tmp")?;
    std::fs::set_permissions(outside.path(), std::os::unix::fs::PermissionsExt::from_mode(0o755))?;
    let acknowledged = outside.path().join("acknowledged");
    let command = |name: &str| {
        format!(
            "mkdir -p {MOUNT}/db && cd {MOUNT}/db && exec bash {} {}",
            script(name).display(),
            acknowledged.display()
        )
    };
    let count = || std::fs::read_to_string(&acknowledged).map_or(0, |text| text.lines().count());
    std::thread::scope(|scope| {
        let load = scope.spawn(|| lab.exec("n2", &["sh", "-c", &command("postgres_load")], DEADLINE));
        wait::until("acknowledged commits", DEADLINE, || {
            Ok((count() >= COMMITS_MIN || load.is_finished()).then_some(()))
        })?;
        ensure!(!load.is_finished(), "the load has ended: {:?}", load.join());
        lab.lab("crash", &["n2"])
    })?;
    wait::until("n1 to coordinate", DEADLINE, || Ok((lab.owner("n1")? == "n1").then_some(())))?;
    let seen = lab.sh("n1", &command("postgres_check"))?;
    ensure!(seen == "missing: 0\nwhole: true\n", "of {} acknowledged commits: {seen}", count());
    println!("programs: {} acknowledged commits of PostgreSQL survived a power cut", count());
    lab.lab("restart", &["n2"]).map(drop)
}

#[test]
fn programs_find_a_file_system() -> anyhow::Result<()> {
    let lab = Lab::up("programs")?;
    same_as_local(&lab)?;
    times_move_at_writes(&lab)?;
    removed_elsewhere(&lab)?;
    mapping_beside_an_append(&lab)?;
    lab.finish()
}

#[test]
fn postgresql_survives_a_power_cut() -> anyhow::Result<()> {
    let mut versions = std::fs::read_dir("/usr/lib/postgresql").into_iter().flatten().flatten();
    if !versions.any(|version| version.path().join("bin/initdb").exists()) {
        csv_test_support::because("Debian's package postgresql is not installed");
    }
    let lab = Lab::up("postgres")?;
    database_survives(&lab)?;
    lab.finish()
}
