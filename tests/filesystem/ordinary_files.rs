//! What plain programs rely on: cached reads, shared mappings, sendfile, appends, and files and times that survive a power cut.

use anyhow::{Result, ensure};
use csv_tests::lab::{Lab, MOUNT};
use csv_tests::wait;
use std::fs::File;
use std::os::unix::fs::FileExt;
use std::time::Duration;

const DEADLINE: Duration = Duration::from_secs(120);
const NODES: [&str; 3] = ["n1", "n2", "n3"];

fn lab(name: &str) -> Result<Lab> {
    Lab::up_with(name, &["--size", "512M", "--all-paths", "--coordinator", "n2"])
}

fn sh(lab: &Lab, node: &str, script: &str) -> Result<String> {
    Ok(lab.sh(node, &format!("set -e; cd {MOUNT}; {script}"))?.trim().to_owned())
}

/// Runs a function of `ordinary_files.py`.
fn call(lab: &Lab, node: &str, words: &str) -> Result<String> {
    sh(lab, node, &format!("python3 -B {}/ordinary_files.py {words}", env!("CARGO_MANIFEST_DIR")))
}

/// Runs a function on all nodes until `meanwhile` has ended, and returns the sum of their results.
fn on_all_nodes(lab: &Lab, function: &str, meanwhile: impl FnOnce() -> Result<()>) -> Result<u64> {
    sh(lab, "n1", "rm -f stop ready.*")?;
    std::thread::scope(|scope| {
        let runs = NODES.map(|node| scope.spawn(move || call(lab, node, &format!("{function} {node}"))));
        let is_ready = || Ok(sh(lab, "n1", "ls ready.n1 ready.n2 ready.n3").ok());
        let result = wait::until("all nodes to begin", DEADLINE, is_ready).and_then(|_| meanwhile());
        sh(lab, "n1", "touch stop")?;
        let counts = runs.map(|run| Ok(run.join().expect("no panic")?.parse::<u64>()?));
        counts.into_iter().sum::<Result<u64>>().and_then(|sum| result.map(|()| sum))
    })
}

fn cut_power(lab: &Lab, node: &str) -> Result<()> {
    lab.lab("crash", &[node])?;
    wait::until("the failover", DEADLINE, || Ok(sh(lab, "n3", "touch alive").ok())).map(drop)
}

#[test]
fn shared_mappings_lose_nothing_through_moves() -> Result<()> {
    let lab = lab("mapped")?;
    call(&lab, "n1", "prepare")?;
    for (work, result) in [("increment", "counter"), ("store_own_word", "own_words"), ("insert", "rows")] {
        let done =
            on_all_nodes(&lab, work, || ["n3", "n2"].into_iter().try_for_each(|node| lab.move_volume(node)))?;
        let found = call(&lab, "n2", result)?;
        ensure!(found == done.to_string(), "{work}: {found} of {done} are left");
    }
    lab.finish()
}

#[test]
fn the_largest_atomic_appends_stay_whole() -> Result<()> {
    let lab = lab("appends")?;
    let appended = on_all_nodes(&lab, "append", || Ok(()))?;
    let whole = call(&lab, "n1", "whole_records")?;
    ensure!(whole == appended.to_string(), "{whole} of {appended} records are whole");
    lab.finish()
}

#[test]
fn sendfile_follows_small_and_direct_writes_of_another_node() -> Result<()> {
    let lab = lab("sendfile")?;
    sh(&lab, "n3", "echo 0 >page; truncate -s 1M page")?;
    std::thread::scope(|scope| {
        let server = scope.spawn(|| call(&lab, "n1", "send_versions 4"));
        for version in 1..4 {
            wait::until("sendfile to catch up", DEADLINE, || {
                Ok(sh(&lab, "n3", &format!("ls sent.{}", version - 1)).ok())
            })?;
            let how = if version == 1 { "" } else { "bs=1M iflag=fullblock oflag=direct" };
            let bytes = if version == 1 { "1" } else { "1M" };
            sh(
                &lab,
                "n3",
                &format!("yes {version} | head -c {bytes} | dd of=page conv=notrunc status=none {how}"),
            )?;
        }
        server.join().expect("no panic")
    })?;
    lab.finish()
}

#[test]
fn closed_files_and_their_times_survive_a_power_cut() -> Result<()> {
    let lab = lab("closed")?;
    sh(
        &lab,
        "n2",
        "for f in small large ledger; do yes old | head -c 1M >$f; done; touch -d 2001-01-01 ledger; sync * .",
    )?;
    let time = sh(
        &lab,
        "n1",
        "yes new | head -c 1M | dd of=ledger bs=1M iflag=fullblock conv=notrunc status=none; stat -c %y ledger",
    )?;
    let sums = "cksum small large renamed";
    let written = sh(
        &lab,
        "n2",
        &format!(
            "seq 5000 >small; seq 300000 | dd of=large bs=64k conv=notrunc status=none; seq 9 >tmp; mv tmp renamed; {sums}"
        ),
    )?;
    cut_power(&lab, "n2")?;
    ensure!(sh(&lab, "n3", sums)? == written, "closed files have lost data");
    let found = sh(&lab, "n3", "stat -c %y ledger")?;
    ensure!(found == time, "the time went from {time} to {found}");
    lab.finish()
}

#[test]
fn a_store_into_a_hole_of_a_full_volume_raises_a_signal() -> Result<()> {
    let lab = lab("maphole")?;
    sh(
        &lab,
        "n1",
        "truncate -s 8M sparse; for size in 64M 4M 256K 4K; do while fallocate -l $size $(mktemp -p . 2>&-) 2>&-; do :; done; done",
    )?;
    let script = format!("python3 -B {}/ordinary_files.py store || echo $?", env!("CARGO_MANIFEST_DIR"));
    let status = sh(&lab, "n1", &script)?;
    ensure!(status == (128 + libc::SIGBUS).to_string(), "the store ended with {status:?}");
    lab.finish()
}

#[test]
fn cached_reads_miss_no_write_that_has_returned() -> Result<()> {
    let lab = lab("cached")?;
    call(&lab, "n1", "prepare")?;
    let board = lab.dir().join("board");
    std::fs::write(&board, [0; 4096])?;
    let stale = on_all_nodes(&lab, &format!("publish_or_read {}", board.display()), || {
        std::thread::sleep(Duration::from_secs(3));
        lab.move_volume("n3")?;
        lab.ctl("n1", &["volume", "renew"])?;
        std::thread::sleep(Duration::from_secs(3));
        Ok(())
    })?;
    ensure!(stale == 0, "{stale} reads were stale");
    lab.finish()
}

#[test]
fn a_scan_through_a_writable_handle_reads_ahead_and_misses_no_write() -> Result<()> {
    let lab = lab("scan")?;
    call(&lab, "n1", "prepare")?;
    for node in ["n1", "n2"] {
        let missed = call(&lab, node, "scan_own_writes")?;
        ensure!(missed == "0", "{node} missed {missed} of its own writes");
    }
    let reads_ahead = || {
        let before = lab.state("n1")?.io.direct_reads;
        sh(&lab, "n1", "dd bs=4k status=none of=/dev/null <>own")?;
        Ok((lab.state("n1")?.io.direct_reads - before < 100).then_some(()))
    };
    wait::until("a scan of 2,048 pages in a few reads", DEADLINE, reads_ahead)?;
    let board = lab.dir().join("board");
    std::fs::write(&board, [0; 4096])?;
    let stale = on_all_nodes(&lab, &format!("scan_or_publish {}", board.display()), || {
        std::thread::sleep(Duration::from_secs(3));
        Ok(())
    })?;
    ensure!(stale == 0, "{stale} reads were stale");
    lab.finish()
}

#[test]
fn a_fenced_node_reads_nothing_stale_from_its_cache() -> Result<()> {
    let lab = lab("fenced")?;
    call(&lab, "n1", "prepare")?;
    let board = lab.dir().join("board");
    std::fs::write(&board, [0; 4096])?;
    let word = |at: usize| Ok::<_, anyhow::Error>(std::fs::read(&board)?[at * 8]);
    let set = |at: u64| File::options().write(true).open(&board)?.write_all_at(&[1], at * 8);
    let stale = std::thread::scope(|scope| {
        let reader = scope.spawn(|| call(&lab, "n1", &format!("read_until_told {}", board.display())));
        let cut = || {
            wait::until("the first reads", DEADLINE, || Ok((word(2)? == 1).then_some(())))?;
            lab.lab("partition", &["n1"])?;
            sh(&lab, "n3", "printf '\\1' | dd of=published conv=notrunc status=none")?;
            set(0)?;
            std::thread::sleep(Duration::from_secs(1));
            lab.lab("heal", &[])
        };
        let cut = cut();
        set(1)?;
        cut.and(reader.join().expect("no panic"))
    })?;
    ensure!(stale == "0", "{stale} reads were stale");
    lab.finish()
}

#[test]
fn a_leased_file_is_read_again_without_calls_and_outlives_its_name() -> Result<()> {
    let lab = lab("leased")?;
    let sum = sh(&lab, "n3", "mkdir d; head -c 8M /dev/urandom >d/iso; cksum <d/iso")?;
    let is_cached = || {
        let before = lab.state("n1")?.io;
        sh(&lab, "n1", "for n in $(seq 20); do cat d/iso >/dev/null; done")?;
        let after = lab.state("n1")?.io;
        // Asking for the state is a call.
        Ok((after.control_calls <= before.control_calls + 1 && after.direct_reads == before.direct_reads)
            .then_some(()))
    };
    wait::until("reads from the cache", DEADLINE, is_cached)?;
    for remover in ["n3", "n1"] {
        sh(&lab, "n3", "cp d/iso d/copy; rm -f opened removed")?;
        let read = std::thread::scope(|scope| {
            let script = "stat d/copy >/dev/null; { touch opened; until [ -e removed ]; do sleep 0.05; done; cksum; } <d/copy";
            let reader = scope.spawn(|| sh(&lab, "n1", script));
            wait::until("the open", DEADLINE, || Ok(sh(&lab, "n3", "ls opened").ok()))?;
            sh(&lab, remover, "rm d/copy; sleep 1.5; touch removed")?;
            reader.join().expect("no panic")
        })?;
        ensure!(read == sum, "after an unlink on {remover}, the open file reads as {read}");
    }
    lab.finish()
}

#[test]
fn gathered_appends_are_seen_and_kept_while_their_file_is_open() -> Result<()> {
    let lab = lab("gather")?;
    let before = lab.state("n1")?.io.control_calls;
    sh(&lab, "n1", "for n in $(seq 2000); do echo $n; done >>lines")?;
    let calls = lab.state("n1")?.io.control_calls - before;
    ensure!(
        calls < 100 && sh(&lab, "n3", "cksum <lines")? == sh(&lab, "n3", "seq 2000 | cksum")?,
        "2,000 appends took {calls} calls"
    );

    let board = lab.dir().join("board");
    std::fs::write(&board, [0; 4096])?;
    let acknowledged = || Ok::<_, anyhow::Error>(u64::from_ne_bytes(std::fs::read(&board)?[..8].try_into()?));
    let written = std::thread::scope(|scope| {
        let writer = scope.spawn(|| call(&lab, "n1", &format!("log_records {}", board.display())));
        let looks = (0..6).try_for_each(|step| {
            let begun = acknowledged()?;
            wait::until("more records", DEADLINE, || Ok((acknowledged()? > begun + 100).then_some(())))?;
            let (least, mut path) = (acknowledged()?, "records");
            match step {
                1 => {
                    lab.ctl("n3", &["snapshot", "create", "s", &format!("{MOUNT}/records")])?;
                    path = ".snapshots/s/records";
                }
                2 => drop(lab.ctl("n1", &["volume", "renew"])?),
                3 => lab.move_volume("n1")?,
                4 => lab.move_volume("n2")?,
                5 => cut_power(&lab, "n2")?,
                _ => {}
            }
            let found: u64 = call(&lab, "n3", &format!("count_records {path}"))?.parse()?;
            ensure!(found >= least, "step {step}: {found} of {least} records");
            Ok(())
        });
        File::options().write(true).open(&board)?.write_all_at(&[1], 8)?;
        looks.and(writer.join().expect("no panic"))
    })?;
    ensure!(call(&lab, "n3", "count_records records")? == written, "not all of {written} records are there");
    lab.finish()
}

#[test]
fn a_copy_keeps_attributes_that_were_set_before_its_close() -> Result<()> {
    let lab = lab("copies")?;
    let make = "mkdir a; for n in 0 1 5000 70000 300000 2000000; do head -c $n /dev/urandom >a/$n; done; chown 5:6 a/*; chmod 1604 a/*; \
                chmod 4755 a/1; touch -d '2001-02-03 04:05:06.7' a/*";
    sh(&lab, "n2", make)?;
    sh(&lab, "n1", "cp -a a b; mkdir c; tar -C a --format=posix -c . | tar -C c -xp; rsync -a a/ d")?;
    let list = |node, dir| sh(&lab, node, &format!("cd {dir}; stat -c '%n %s %a %u %g %y' *; cksum *"));
    for (node, dir) in NODES.into_iter().flat_map(|node| ["b", "c", "d"].map(|dir| (node, dir))) {
        let (original, copy) = (list("n2", "a")?, list(node, dir)?);
        ensure!(copy == original, "{dir} on {node}:\n{copy}\ninstead of\n{original}");
    }
    lab.finish()
}

#[test]
fn close_reports_that_gathered_appends_did_not_fit() -> Result<()> {
    let lab = lab("nospace")?;
    let said = std::thread::scope(|scope| {
        let writer = scope.spawn(|| call(&lab, "n1", "write_when_full"));
        wait::until("the open", DEADLINE, || Ok(sh(&lab, "n2", "ls opened").ok()))?;
        sh(
            &lab,
            "n2",
            "for size in 64M 4M 256K 4K; do while fallocate -l $size $(mktemp -p . 2>&-) 2>&-; do :; done; done; rm opened",
        )?;
        writer.join().expect("no panic")
    })?;
    ensure!(said == "close: ENOSPC", "the writer saw {said:?}");
    lab.finish()
}

/// For a moment after its start, csvfs delays questions for attributes. A reader's must still pass the gate.
#[test]
fn a_read_just_after_a_restart_is_not_stale() -> Result<()> {
    let lab = lab("resent")?;
    let signals = lab.dir().display().to_string();
    sh(&lab, "n3", "yes 0 | head -c 1M >file; touch -d @0 file")?;
    let writer = format!(
        "for i in 1 2 3 4 5 6; do
            until [ -e {signals}/write$i ]; do sleep 0.01; done
            [ $i != 1 ] || exec 3<>file
            yes $i | dd of=file bs=256k count=1 iflag=fullblock conv=notrunc status=none
            touch -d @0 file; touch {signals}/written$i
        done"
    );
    let found = std::thread::scope(|scope| {
        let writer = scope.spawn(|| sh(&lab, "n3", &writer));
        let found = call(&lab, "n1", &format!("read_across_restarts {signals}"));
        writer.join().expect("no panic").and(found)
    })?;
    ensure!(found == "123456", "the reads gave {found}");
    lab.finish()
}
