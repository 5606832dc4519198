//! `csvctl disk compact`: n1 coordinates, n2 writes directly, n3 has no path to the LUN.

use anyhow::{Result, ensure};
use csv_tests::lab::{Lab, MOUNT};
use serde_json::Value;
use std::sync::atomic::{AtomicBool, Ordering};

const IMAGE_BYTES: u64 = 32 << 20;

fn sh(lab: &Lab, node: &str, script: &str) -> Result<String> {
    lab.sh(node, &format!("set -e; cd {MOUNT}; {script}"))
}

fn json(lab: &Lab, command: &str) -> Result<Value> {
    Ok(serde_json::from_str(&sh(lab, "n2", &format!("csvctl --json {command}"))?)?)
}

/// Compacts `a` while each node writes its own blocks, in every window, to both `a` and `expected`.
fn compact_under_load(lab: &Lab) -> Result<Value> {
    let is_done = &AtomicBool::new(false);
    let write = |number: u64| -> Result<()> {
        for block in (number..2048).step_by(3).take_while(|_| !is_done.load(Ordering::Relaxed)) {
            let script = format!(
                "for at in $(seq {block} 2048 8191); do for file in a expected; do
                 dd if=seed of=$file bs=4k count=1 seek=$at oflag=direct conv=notrunc status=none; done; done"
            );
            sh(lab, &format!("n{number}"), &script)?;
        }
        Ok(())
    };
    std::thread::scope(|scope| {
        let writers = [1, 2, 3].map(|number| scope.spawn(move || write(number)));
        let result = json(lab, "disk compact a --yes");
        is_done.store(true, Ordering::Relaxed);
        writers.into_iter().try_for_each(|writer| writer.join().expect("a writer panicked")).and(result)
    })
}

/// Starts a compaction of `b` whose first step waits, runs `disturb` with the task's ID, and returns the task's final state.
fn disturbed(lab: &Lab, disturb: impl FnOnce(&str) -> Result<String>) -> Result<Value> {
    lab.ctl("n2", &["volume", "maintenance", "on"])?;
    let body = format!(r#"{{"path":"{MOUNT}/b","unshare":true}}"#);
    let change: Value =
        serde_json::from_str(&lab.ctl("n2", &["api", "POST", "/v1/disk-compactions", &body])?)?;
    let id = change["task"]["id"].as_str().unwrap_or_default();
    disturb(id)?;
    lab.ctl("n2", &["volume", "maintenance", "off"])?;
    Ok(json(lab, &format!("task follow {id}"))?["state"].take())
}

#[test]
fn an_image_is_compacted_in_use_and_through_a_failover() -> Result<()> {
    let lab = Lab::up_with("compact", &["--size", "512M", "--coordinator", "n1"])?;
    let fragment = r#"head -c 32M /dev/urandom >seed; truncate -s 32M a
        seq 0 127 | awk '{ print "copy_range -s", (127 - $1) * 256 "k -d", $1 * 256 "k -l 256k seed" }' | xfs_io a
        dd if=a of=expected bs=4M status=none; csvctl clone a b; csvctl snapshot create s b"#;
    sh(&lab, "n2", fragment)?;
    let extents = lab.map("n2", "a")?.len();
    let estimate = json(&lab, "disk compact a --dry-run")?;
    ensure!(estimate["extents_before"] == extents && estimate["unshared_bytes"] == IMAGE_BYTES, "{estimate}");
    let refusal = sh(&lab, "n3", "! csvctl disk compact a </dev/null 2>&1")?;
    ensure!(refusal.contains("--yes"), "{refusal}");
    let kept = json(&lab, "disk compact a --keep-shared")?;
    ensure!(kept["extents_after"] == extents && kept["copied_bytes"] == 0, "{kept}");

    let done = compact_under_load(&lab)?;
    ensure!(done["copied_bytes"] == IMAGE_BYTES && lab.map("n2", "a")?.len() <= 4, "{done}");
    sh(&lab, "n2", "cmp a expected")?;

    let state = disturbed(&lab, |id| lab.ctl("n2", &["api", "POST", &format!("/v1/tasks/{id}/cancel")]))?;
    ensure!(state == "cancelled" && lab.map("n2", "b")?.len() > 64, "{state}");
    let state = disturbed(&lab, |_| {
        lab.lab("crash", &["n1"])?;
        // Only the next coordinator can answer for a name that is not cached.
        sh(&lab, "n2", "test ! -e missing")
    })?;
    lab.lab("restart", &["n1"])?;
    ensure!(state == "done" && lab.map("n2", "b")?.len() <= 4, "{state}");
    sh(&lab, "n2", "cmp b .snapshots/s/b")?;
    lab.finish()
}
