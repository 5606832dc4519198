//! Path operations that race with renames and commits, and permission bits. No fault is injected.

use anyhow::{Context as _, ensure};
use csv_tests::lab::{Lab, MOUNT};
use csv_tests::wait;
use std::process::Stdio;
use std::time::Duration;

/// Runs `check` while `node` repeats `step` in `dir`.
fn during(
    lab: &Lab,
    (node, dir, step): (&str, &str, &str),
    check: impl FnOnce() -> anyhow::Result<()>,
) -> anyhow::Result<()> {
    let program = format!("import os\nos.chdir('{dir}')\nwhile not os.path.exists('stop'):\n    {step}");
    let mut child = lab.command(node).args(["python3", "-c", &program]).stdin(Stdio::null()).spawn()?;
    let checked = check();
    lab.sh(node, &format!("touch {dir}/stop"))?;
    let status = wait::exit_within(&mut child, Duration::from_secs(60))?.context("the loop does not stop")?;
    ensure!(status.success(), "`{step}` failed on {node}");
    checked
}

pub(crate) fn a_moved_directory_is_found_by_its_new_path(lab: &Lab) -> anyhow::Result<()> {
    let dir = format!("{MOUNT}/moved-directories");
    lab.sh("n2", &format!("mkdir {dir}; cd {dir}; mkdir x y new done; touch x/f"))?;
    lab.sh("n2", &format!("cd {dir}; for i in $(seq 40); do mkdir new/$i; touch new/$i/file; done"))?;
    // These renames keep the kernel's rename lock busy.
    during(lab, ("n1", &dir, "os.rename('x/f', 'y/f'); os.rename('y/f', 'x/f')"), || {
        lab.sh("n1", &format!("stat {dir}/new/*/file"))?;
        lab.sh("n3", &format!("mv {dir}/new/* {dir}/done"))?;
        lab.sh("n1", &format!("for i in $(seq 40); do stat {dir}/done/$i/file || exit; done")).map(drop)
    })
}

pub(crate) fn a_file_that_is_being_replaced_can_always_be_read(lab: &Lab) -> anyhow::Result<()> {
    let dir = format!("{MOUNT}/replaced");
    lab.sh("n2", &format!("mkdir {dir}; printf whole > {dir}/file"))?;
    let reader = format!("for _ in range(300): assert open('{dir}/file').read() == 'whole'");
    during(lab, ("n2", &dir, "open('next', 'w').write('whole'); os.rename('next', 'file')"), || {
        ["n1", "n2"].iter().try_for_each(|node| lab.sh(node, &format!("python3 -c \"{reader}\"")).map(drop))
    })
}

pub(crate) fn stat_never_forgets_a_write(lab: &Lab) -> anyhow::Result<()> {
    let dir = format!("{MOUNT}/overtaken");
    lab.sh("n2", &format!("mkdir {dir}; head -c 1M /dev/zero > {dir}/file"))?;
    let writer = format!(
        "
import mmap, os
fd, block, last = os.open('{dir}/file', os.O_RDWR | os.O_DIRECT), mmap.mmap(-1, 131072), 0
for _ in range(400):
    os.pwrite(fd, block, 0)
    for _ in range(4):
        now = os.stat('{dir}/file').st_mtime_ns
        assert now >= last, f'the time went back by {{last - now}} ns'
        last = now"
    );
    for node in ["n1", "n2"] {
        // Each close commits the writer's time.
        during(lab, (node, &dir, "os.close(os.open('file', os.O_RDWR))"), || {
            lab.sh(node, &format!("python3 -c \"{writer}\"")).map(drop)
        })?;
        lab.sh(node, &format!("rm {dir}/stop"))?;
    }
    Ok(())
}

pub(crate) fn only_group_members_keep_set_group_id(lab: &Lab) -> anyhow::Result<()> {
    let changes =
        ["fallocate -l 128k f", "fallocate -p -l 4k f", "truncate -s 100 f", "echo x >> f", ": > f"];
    lab.sh("n1", &format!("mkdir -m 777 {MOUNT}/sgid"))?;
    for change in changes {
        for (groups, expected) in [("--clear-groups", "666"), ("--groups 31002", "2666")] {
            let script = format!(
                "cd {MOUNT}/sgid; rm -f f; head -c 65536 /dev/zero > f; chgrp 31002 f; chmod 6666 f; \
                 setpriv --reuid 31001 --regid 31001 {groups} sh -c '{change}' && stat -c %a f"
            );
            let mode = lab.sh("n1", &script)?;
            ensure!(mode.trim() == expected, "`{change}` with {groups} leaves mode {mode}, not {expected}");
        }
    }
    Ok(())
}
