//! Programs that use the kernel's size follow a log to which another node appends.

use anyhow::Result;
use csv_tests::lab::{Lab, MOUNT};
use std::time::Duration;

const DEADLINE: Duration = Duration::from_secs(300);

fn run(lab: &Lab, node: &str, name: &str) -> Result<String> {
    let program = concat!(env!("CARGO_MANIFEST_DIR"), "/followers.py");
    lab.exec(node, &["sh", "-c", &format!("cd {MOUNT} && exec python3 -B {program} {name}")], DEADLINE)?
        .ok(name)
}

#[test]
fn a_growing_log_shows_no_zeros_and_raises_no_sigbus() -> Result<()> {
    let lab = Lab::up_with("followers", &["--size", "512M"])?;
    lab.sh("n3", &format!("printf x > {MOUNT}/log"))?;
    std::thread::scope(|scope| {
        let (lab, names) = (&lab, ["change_attributes", "map_what_fstat_reports", "send", "send"]);
        let followers = names.map(|name| scope.spawn(move || run(lab, "n2", name)));
        run(lab, "n3", "append")?;
        followers.into_iter().try_for_each(|follower| follower.join().expect("no panic").map(drop))
    })?;
    lab.finish()
}

/// The kernel accepts the new mode only in a reply that no new size has overtaken.
#[test]
fn a_new_mode_applies_to_a_growing_log_at_once() -> Result<()> {
    let lab = Lab::up_with("follower-mode", &["--size", "512M"])?;
    lab.sh("n3", &format!("printf x > {MOUNT}/log; chmod 644 {MOUNT}/log"))?;
    let may_read = format!("setpriv --reuid 65534 --regid 65534 --clear-groups test -r {MOUNT}/log");
    std::thread::scope(|scope| {
        let follower = scope.spawn(|| run(&lab, "n2", "send"));
        let outcomes = ["600", "644", "600"].map(|mode| {
            lab.sh("n2", &format!("cat {MOUNT}/log"))?;
            lab.sh("n3", &format!("printf x >> {MOUNT}/log; chmod {mode} {MOUNT}/log"))?;
            anyhow::Ok(lab.sh("n2", &may_read).is_ok())
        });
        lab.sh("n3", &format!("touch {MOUNT}/complete"))?;
        assert_eq!(outcomes.into_iter().collect::<Result<Vec<_>>>()?, [false, true, false]);
        follower.join().expect("no panic")
    })?;
    lab.finish()
}
