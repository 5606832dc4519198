//! What nodes and their kernels keep of names and attributes (decision 051): it is never out of date, and it saves the
//! requests and calls that it is meant to save. These are counted, not timed.

use anyhow::{Context as _, bail, ensure};
use csv_tests::lab::{Lab, MOUNT};
use std::io::{BufRead as _, BufReader, Write as _};
use std::process::{Child, ChildStdout, Stdio};

/// A shell that stays on a node: to enter the node for each command would take longer than the kernel keeps a name.
struct Shell {
    child: Child,
    output: BufReader<ChildStdout>,
}

impl Shell {
    fn start(lab: &Lab, node: &str) -> anyhow::Result<Shell> {
        let mut child = lab.command(node).arg("bash").stdin(Stdio::piped()).stdout(Stdio::piped()).spawn()?;
        let output = BufReader::new(child.stdout.take().context("the shell has no output")?);
        Ok(Shell { child, output })
    }

    /// Does the command succeed in that directory of the volume?
    fn holds(&mut self, dir: &str, command: &str) -> anyhow::Result<bool> {
        let input = self.child.stdin.as_mut().context("the shell has no input")?;
        writeln!(input, "cd {MOUNT}/{dir} && {{ {command}; }} >/dev/null; echo $?; cd /")?;
        let mut status = String::new();
        if self.output.read_line(&mut status)? == 0 {
            bail!("the shell has ended at {command:?}");
        }
        Ok(status.trim() == "0")
    }

    fn run(&mut self, dir: &str, command: &str) -> anyhow::Result<()> {
        ensure!(self.holds(dir, command)?, "in {dir} this fails: {command}");
        Ok(())
    }
}

impl Drop for Shell {
    fn drop(&mut self) {
        // This closes its input first, at which it ends.
        self.child.wait().ok();
    }
}

/// In a directory with the empty files `f` and `d/f`, something is so for one node until another one changes it.
struct Case {
    /// The first node does this at the beginning.
    first: &'static str,
    holds: &'static str,
    change: &'static str,
}

const CASES: [Case; 29] = [
    Case {
        first: "setfattr -n user.a -v 1 f",
        holds: "getfattr -n user.a f | grep 1",
        change: "setfattr -n user.a -v 2 f",
    },
    Case {
        first: "setfattr -n user.a -v 1 d",
        holds: "getfattr -n user.a d 2>&1",
        change: "setfattr -x user.a d",
    },
    Case { first: "ln -s f l", holds: "[ l -ef f ]", change: "rm l && ln -s d/f l" },
    Case { first: "ln f g && mv g h", holds: "[ $(stat -c %h f) = 2 ]", change: "mv h i && rm i" },
    Case { first: "ln f g", holds: "[ $(stat -c %h f) = 2 ]", change: "mv g h && mv d/f i && mv i h" },
    Case { first: ":", holds: r#"[ "$(echo *)" = "d f" ]"#, change: ": >g" },
    Case { first: ":", holds: r#"[ "$(echo *)" = "d f" ]"#, change: "mv f d/g" },
    Case { first: "ls -l && echo *", holds: "[ ! -x f ]", change: "chmod +x f" },
    Case { first: "ls -l && echo *", holds: "[ -e f ]", change: "mv f g" },
    Case { first: ":", holds: "[ -e f ]", change: "mv f g" },
    Case { first: "ln f g", holds: "[ -e f ]", change: "rm f" },
    Case { first: ":", holds: "[ -e d/f ]", change: "mv d e" },
    Case { first: "ln f g", holds: "[ f -ef g ]", change: "mv d/f f" },
    Case { first: "[ -e f ] && mv f d/g", holds: "[ -e d/g ]", change: "mv d/g d/h" },
    Case { first: ":", holds: "[ ! -e g ]", change: ": >g" },
    Case { first: "touch 1 2 3 4 5 6", holds: "[ ! -e g ]", change: "mv d/f g" },
    Case { first: ":", holds: "[ ! -x f ]", change: "chmod +x f" },
    Case { first: ":", holds: "[ -O d ]", change: "chown 1 d" },
    Case { first: ":", holds: "[ ! -s f ]", change: "echo >>f" },
    Case {
        first: ":",
        holds: "[ ! -s f ]",
        change: "dd if=/dev/zero of=f bs=1M count=1 conv=notrunc status=none",
    },
    Case { first: "echo a >f", holds: "[ ! -x f ]", change: "chmod +x f" },
    Case { first: "echo a >f", holds: "[ $(stat -c %s f) = 2 ]", change: "echo b >>f" },
    // A read that finds the end asks for no attributes before.
    Case { first: "exec 7<f", holds: "! read -u 7", change: "echo >>f" },
    Case { first: "echo a >f && exec 7<f && read -u 7", holds: "! read -u 7", change: "echo >>f" },
    Case {
        first: "exec 7<f",
        holds: "! read -u 7",
        change: "seq 99999 | dd of=f bs=1M iflag=fullblock 2>&1",
    },
    Case { first: "exec 7<f", holds: "[ ! -s /dev/fd/7 ]", change: "truncate -s 1 f" },
    Case { first: ":", holds: "! getfattr -n user.a f 2>&1", change: "setfattr -n user.a -v 1 f" },
    Case { first: ":", holds: "! getfacl -n f | grep user:1:", change: "setfacl -m u:1:r f" },
    Case { first: "setfacl -m u:1:r f", holds: "getfacl -n f | grep user:1:r", change: "setfacl -m u:1:- f" },
];

fn changes_are_seen_at_once(lab: &Lab, (looker, changer): (&str, &str)) -> anyhow::Result<()> {
    let (mut looks, mut changes) = (Shell::start(lab, looker)?, Shell::start(lab, changer)?);
    for (number, Case { first, holds, change }) in CASES.iter().enumerate() {
        // Each has a new directory, since the kernel is lent no names of one that another node has changed lately.
        let dir = format!("{looker}-{changer}-{number}");
        looks.run(".", &format!("mkdir -p {dir}/d && : >{dir}/f && : >{dir}/d/f"))?;
        changes.run(&dir, "[ -e f -a -e d/f ]")?;
        looks.run(&dir, &format!("{first} && {holds} && {holds}"))?;
        changes.run(&dir, change)?;
        ensure!(
            !looks.holds(&dir, holds)?,
            "after {change:?} on {changer}, {holds:?} is so still on {looker}"
        );
    }
    Ok(())
}

/// A name that the kernel is made to drop takes the mounts on it along.
fn mounts_stay(lab: &Lab) -> anyhow::Result<()> {
    lab.sh("n1", &format!("mkdir -p {MOUNT}/mounts/on && mount -t tmpfs tmpfs {MOUNT}/mounts/on"))?;
    lab.sh("n3", &format!("cd {MOUNT}/mounts && touch a && mv a b && rm b"))?;
    lab.sh("n1", &format!("umount {MOUNT}/mounts/on")).map(drop)
}

/// How many calls to the coordinator a script costs on n1.
fn calls(lab: &Lab, script: &str) -> anyhow::Result<u64> {
    let before = lab.state("n1")?.io.control_calls;
    lab.sh("n1", &format!("mkdir -p {MOUNT}/counted && cd {MOUNT}/counted && {script}"))?;
    Ok(lab.state("n1")?.io.control_calls - before)
}

fn calls_are_saved(lab: &Lab) -> anyhow::Result<()> {
    /// For entering the directory, for asking the count, and for the commits of each second on a slow machine.
    const BESIDES: u64 = 40;
    // As an image whose guest comes from another node.
    lab.sh("n2", &format!("dd if=/dev/zero of={MOUNT}/moved bs=1M count=16"))?;
    lab.sh("n2", &format!("mkdir {MOUNT}/many && cd {MOUNT}/many && touch $(seq 2000)"))?;
    lab.sh("n2", &format!("cd {MOUNT} && cp -r many found && mkdir walked && cd walked && for d in $(seq 20); do mkdir $d && (cd $d && touch $(seq 20)); done"))?;
    for (script, needed) in [
        ("[ $(ls -l ../many | wc -l) = 2001 ]", 30),
        // These read a whole directory before they look at its files.
        ("du -s ../walked", 20 * 7),
        ("[ $(find ../found -size 0 | wc -l) = 2000 ]", 30),
        ("for i in $(seq 20); do [ $(ls -l ../many | wc -l) = 2001 ] || exit; done", 0),
        ("for i in $(seq 200); do : >$i; done", 2 * 200),
        // Each directory is made and listed, and each file is made and closed.
        ("for i in $(seq 40); do mkdir d$i && : >d$i/a >d$i/b >d$i/c >d$i/d; done", 40 * (2 + 4 * 2)),
        // Each file is made, written and closed; then it is opened, read and closed. Its size is never asked for.
        ("for i in $(seq 100); do echo a >w$i && [ -s w$i ] || exit; done", 3 * 100),
        ("cat w*", 3 * 100),
        ("ls -l && ls -l", 0),
        ("setfattr -n user.a -v 1 w1 && getfattr -n user.a $(yes w1 | head -n 200)", 0),
        ("ln -s w1 link && for i in $(seq 200); do [ -s link ] || exit; done", 0),
        ("dd if=/dev/zero of=small bs=4k count=75", 0),
        ("dd if=/dev/zero of=image bs=1M count=1 conv=fsync", 0),
        ("fio --name=image --filename=image --rw=write --size=1m --fdatasync=1", 0),
        ("fio --name=moved --filename=../moved --rw=randread --number_ios=500", 20),
    ] {
        let calls = calls(lab, script)?;
        println!("metadata: {calls} calls for {script}");
        ensure!(calls <= needed + BESIDES, "{calls} calls for {script}");
    }
    // Both drop what csvfs knows of the directory, while the kernel keeps its inodes.
    for (script, mode) in [("touch new", "-rw-"), ("chmod +x * && mv new old", "-rwx")] {
        lab.sh("n2", &format!("cd {MOUNT}/many && {script}"))?;
        let calls = calls(lab, &format!("[ $(ls -l ../many | grep -c ^{mode}) = 2001 ]"))?;
        println!("metadata: {calls} calls for a listing after {script}");
        ensure!(calls <= 30 + BESIDES, "{calls} calls for a listing after {script}");
    }
    Ok(())
}

/// A program sleeps for each request to csvfs, and the kernel counts that.
fn the_kernel_answers_by_itself(lab: &Lab) -> anyhow::Result<()> {
    const LOOKS: u64 = 10_000;
    let script = format!(
        "mkdir -p {MOUNT}/kept/d && cd {MOUNT}/kept && : >d/f && for i in $(seq {LOOKS}); do [ -e d/f ]; done
         awk '/^(non)?voluntary_ctxt_switches/ {{ sum += $2 }} END {{ print sum }}' /proc/$$/status; true"
    );
    let sleeps: u64 = lab.sh("n1", &script)?.trim().parse()?;
    println!("metadata: {sleeps} switches for {LOOKS} looks at a file");
    ensure!(sleeps < LOOKS / 4, "{sleeps} switches for {LOOKS} looks at a file");
    Ok(())
}

pub(crate) fn what_is_kept_is_right_and_saves_asking(lab: &Lab) -> anyhow::Result<()> {
    lab.wait_mode("n1", "direct")?;
    calls_are_saved(lab)?;
    the_kernel_answers_by_itself(lab)?;
    for nodes in [("n1", "n2"), ("n2", "n1"), ("n1", "n3"), ("n1", "n1")] {
        changes_are_seen_at_once(lab, nodes)?;
    }
    // The coordinator's own csvfs writes for this node now, past the inodes that its kernel has.
    lab.redirect("n3", true)?;
    changes_are_seen_at_once(lab, ("n2", "n3"))?;
    mounts_stay(lab)?;
    lab.redirect("n3", false)
}
