//! Nodes come and go, and everything that an administrator can get wrong about it: each is refused with the reason and
//! changes nothing in the cluster's database.

use anyhow::{Context as _, ensure};
use csv_net::{JoinError, JoinOptions, JoinRequest, NodeKey, Token};
use csv_tests::lab::{Lab, MOUNT, VOLUME, is_note};
use csv_tests::lab_setup::Setup;
use csv_tests::membership::{
    Small, join_as, kill_csvd, numbers, start_csvd, state_of, wait_state, wait_votes,
};
use csv_tests::{preload, wait};
use serde_json::Value;
use std::path::Path;
use std::time::Duration;

const DEADLINE: Duration = Duration::from_secs(60);
/// The manager looks five times a second; what it leaves alone for so long it leaves alone.
const SETTLE: Duration = Duration::from_millis(500);

/// The database without its events, and without the notes that owners make every minute.
fn dump(lab: &Lab, node: &str) -> anyhow::Result<Value> {
    let mut db: Value = serde_json::from_str(&lab.ctl(node, &["db", "dump"])?)?;
    db.as_object_mut().context("the dump is no object")?.remove("events");
    let properties = db["properties"].as_object_mut().context("the dump has no properties")?;
    properties.retain(|key, _| !is_note(key));
    Ok(db)
}

/// The same, when nothing in the background changes it any more.
fn settled(lab: &Lab, node: &str) -> anyhow::Result<Value> {
    let mut last = Value::Null;
    wait::until(&format!("the database of {node} to settle"), DEADLINE, || {
        std::thread::sleep(SETTLE);
        let now = dump(lab, node)?;
        let same = now == last;
        last = now;
        Ok(same.then(|| last.clone()))
    })
}

/// csvctl on `node` must fail, say each of the words, and leave the database (as `witness` has it) as it was.
fn refused(lab: &Lab, node: &str, args: &[&str], words: &[&str], witness: &str) -> anyhow::Result<()> {
    let before = settled(lab, witness)?;
    let mut argv = vec![lab.csvctl().as_os_str()];
    argv.extend(args.iter().map(std::ffi::OsStr::new));
    let text = lab.exec(node, &argv, DEADLINE)?.failed(&format!("{node}: csvctl {}", args.join(" ")))?;
    for word in words {
        ensure!(text.contains(word), "csvctl {}: no \"{word}\" in: {text}", args.join(" "));
    }
    let after = dump(lab, witness)?;
    ensure!(
        after == before,
        "csvctl {} was refused and changed something:\n{before}\n{after}",
        args.join(" ")
    );
    println!("refused: {}", text.trim());
    Ok(())
}

fn token(lab: &Lab, node: &str, uses: u32) -> anyhow::Result<String> {
    Ok(lab.ctl(node, &["cluster", "token", "--uses", &uses.to_string()])?.trim().to_owned())
}

#[test]
fn nodes_come_and_go() -> anyhow::Result<()> {
    let lab = Lab::up_with("member", &["--size", "512M"])?;
    settings(&lab)?;
    drain_and_resume(&lab)?;
    evictions(&lab)?;
    lab.ctl("n3", &["cluster", "leave"])?;
    wait::until("n1 to list two nodes", DEADLINE, || Ok((numbers(&lab, "n1")?.len() == 2).then_some(())))?;
    other_clusters(&lab)?;
    voter_of_a_pair_leaves(&lab)?;
    bad_tokens(&lab)?;
    bad_requests(&lab)?;
    duplicate_name(&lab)?;
    lab.ctl("n3", &["cluster", "join", &token(&lab, "n2", 1)?])?;
    wait_state(&lab, "n1", "n3", "Up")?;
    lab.wait_mode("n3", "block-redirected")?;
    refused(&lab, "n3", &["cluster", "join", &token(&lab, "n1", 1)?], &["in cluster", "already"], "n1")?;
    refused(&lab, "n3", &["cluster", "create", "other"], &["in cluster", "already"], "n1")?;
    two_join_at_once(&lab)?;
    evicted_while_away(&lab)?;
    lab.finish()
}

fn settings(lab: &Lab) -> anyhow::Result<()> {
    lab.ctl("n3", &["cluster", "settings", "op_timeout_ms", "45000"])?;
    for node in ["n1", "n2", "n3"] {
        wait::until(&format!("the setting on {node}"), DEADLINE, || {
            Ok((dump(lab, node)?["settings"]["op_timeout_ms"] == 45_000).then_some(()))
        })?;
    }
    refused(lab, "n1", &["cluster", "settings", "op_timeout_ms", "soon"], &["op_timeout_ms"], "n1")?;
    refused(lab, "n1", &["cluster", "settings", "heartbeat_ms", "1"], &["50"], "n1")?;
    refused(lab, "n1", &["cluster", "settings", "no_such_thing", "1"], &["no_such_thing"], "n1")
}

fn drain_and_resume(lab: &Lab) -> anyhow::Result<()> {
    lab.ctl("n1", &["node", "pause", "n3"])?;
    wait_state(lab, "n2", "n3", "Paused")?;
    lab.ctl("n1", &["node", "resume", "n3"])?;
    wait_state(lab, "n2", "n3", "Up")?;
    lab.sh("n3", &format!("echo before > {MOUNT}/drained"))?;
    lab.ctl("n3", &["node", "drain", "n2"])?;
    wait_state(lab, "n1", "n2", "Paused")?;
    wait::until(
        "the drained node's volume on n1",
        DEADLINE,
        || Ok((lab.owner("n1")? == "n1").then_some(())),
    )?;
    ensure!(lab.sh("n3", &format!("cat {MOUNT}/drained"))? == "before\n", "the file changed");
    lab.ctl("n3", &["node", "resume", "n2"])?;
    wait_state(lab, "n1", "n2", "Up")?;
    lab.move_volume("n2")
}

fn evictions(lab: &Lab) -> anyhow::Result<()> {
    refused(lab, "n1", &["cluster", "evict", "n2"], &["n2", VOLUME, "drain"], "n1")?;
    refused(lab, "n2", &["cluster", "evict", "n2"], &["n2", VOLUME, "drain"], "n1")?;
    refused(lab, "n1", &["cluster", "evict", "n3"], &["n3 is Up", "drain"], "n1")?;
    refused(lab, "n1", &["cluster", "evict", "n9"], &["no node \"n9\"", "n1, n2, n3"], "n1")?;
    refused(lab, "n1", &["cluster", "destroy"], &["other nodes"], "n1")
}

/// n3 is in no cluster. It makes some of its own, whose tokens and last nodes are tried.
fn other_clusters(lab: &Lab) -> anyhow::Result<()> {
    refused(lab, "n3", &["cluster", "create", "no good name"], &["cluster name"], "n1")?;
    lab.ctl("n3", &["cluster", "create", "first"])?;
    wait_state(lab, "n3", "n3", "Up")?;
    refused(lab, "n3", &["cluster", "evict", "n3"], &["last node"], "n3")?;
    refused(lab, "n3", &["cluster", "leave"], &["last node", "destroy"], "n3")?;
    let stranger = token(lab, "n3", 1)?;
    lab.ctl("n3", &["cluster", "destroy"])?;
    lab.ctl("n3", &["cluster", "create", "second"])?;
    lab.ctl("n1", &["node", "drain", "n2"])?;
    lab.ctl("n2", &["cluster", "leave"])?;
    refused(lab, "n2", &["cluster", "join", &stranger], &["not the cluster of this token"], "n3")?;
    lab.ctl("n3", &["cluster", "destroy"])?;
    refused(lab, "n2", &["cluster", "join", &stranger], &["no member", "could be contacted"], "n1")?;
    lab.ctl("n2", &["cluster", "join", &token(lab, "n1", 1)?])?;
    wait_state(lab, "n1", "n2", "Up")?;
    lab.wait_mode("n2", "direct").map(drop)
}

/// Of two nodes without a witness one has the only vote. When that one leaves, the other one has it and goes on.
fn voter_of_a_pair_leaves(lab: &Lab) -> anyhow::Result<()> {
    lab.ctl("n1", &["cluster", "leave"])?;
    wait::until("n2 to own the volume", DEADLINE, || Ok((lab.owner("n2")? == "n2").then_some(())))?;
    lab.ctl("n2", &["cluster", "settings", "op_timeout_ms", "46000"])?;
    lab.sh("n2", &format!("echo alone > {MOUNT}/alone"))?;
    lab.ctl("n1", &["cluster", "join", &token(lab, "n2", 1)?])?;
    wait_state(lab, "n2", "n1", "Up")?;
    lab.wait_mode("n1", "direct").map(drop)?;
    ensure!(lab.sh("n1", &format!("cat {MOUNT}/alone"))? == "alone\n", "the file changed");
    lab.move_volume("n1")
}

/// As a program does that sets up all machines together.
fn two_join_at_once(lab: &Lab) -> anyhow::Result<()> {
    let (both, modes) = (["n2", "n3"], ["direct", "block-redirected"]);
    both.iter().try_for_each(|node| lab.ctl(node, &["cluster", "leave"]).map(drop))?;
    let token = token(lab, "n1", 2)?;
    std::thread::scope(|threads| {
        let joins = both.map(|node| threads.spawn(|| lab.ctl(node, &["cluster", "join", &token])));
        joins.into_iter().try_for_each(|join| join.join().expect("the thread panicked").map(drop))
    })?;
    for (node, mode) in both.into_iter().zip(modes) {
        wait_state(lab, "n1", node, "Up")?;
        lab.wait_mode(node, mode)?;
    }
    Ok(())
}

fn bad_tokens(lab: &Lab) -> anyhow::Result<()> {
    let join = |token: &str, words: &[&str]| refused(lab, "n3", &["cluster", "join", token], words, "n1");
    let good = token(lab, "n1", 1)?;
    join("", &["token"])?;
    join("csvfs", &["token"])?;
    join(&good[..good.len() - 3], &["token"])?;
    let at = good.len() / 2;
    let typed = if good.as_bytes()[at] == b'a' { "b" } else { "a" };
    join(&format!("{}{typed}{}", &good[..at], &good[at + 1..]), &["token"])?;
    let mut wrong = Token::parse(&good)?;
    wrong.secret = [7; 32];
    join(&wrong.encode()?, &["not known in this cluster"])?;
    let new = csv_api_client::model::NewJoinToken { valid_s: Some(1), uses: None };
    let csv_api_client::model::JoinToken { join_token: stale } =
        csv_tests::membership::api(lab, "n1")?.call("POST", "/v1/join-tokens", &new)?;
    let expires = Token::parse(&stale)?.expires_unix_ms;
    wait::until("the token to expire", DEADLINE, || Ok((now_unix_ms()? > expires).then_some(())))?;
    join(&stale, &["expired"])?;
    // One that this machine takes for good is refused by the cluster itself.
    let mut longer = Token::parse(&stale)?;
    longer.expires_unix_ms += 3_600_000;
    join(&longer.encode()?, &["expired"])
}

fn now_unix_ms() -> anyhow::Result<u64> {
    Ok(u64::try_from(std::time::SystemTime::now().duration_since(std::time::UNIX_EPOCH)?.as_millis())?)
}

/// A machine that is not what it should be: its clock hours off, its software too old. It speaks the protocol itself.
fn bad_requests(lab: &Lab) -> anyhow::Result<()> {
    let token = Token::parse(&token(lab, "n1", 1)?)?;
    let addr = lab.sh("n3", "ip -o -4 addr show dev eth0 | awk '{split($4, a, \"/\"); print a[1]}'")?;
    let good = JoinRequest {
        name: "n3".into(),
        addr: addr.trim().parse().with_context(|| format!("address of n3: {addr}"))?,
        key_sha256: NodeKey::create()?.sha256,
        feature_level: csv_cluster::db::FEATURE_LEVEL,
        software_version: "0.0.1".into(),
        now_unix_ms: now_unix_ms()?,
        rejoin: false,
    };
    let tries = [
        (JoinRequest { now_unix_ms: good.now_unix_ms - 3 * 3_600_000, ..good.clone() }, "3 hours behind"),
        (JoinRequest { now_unix_ms: good.now_unix_ms + 3 * 3_600_000, ..good.clone() }, "ahead of"),
        (JoinRequest { feature_level: 0, ..good.clone() }, "wrong version"),
        (JoinRequest { name: "n1".into(), ..good.clone() }, "n1 exists already"),
        (JoinRequest { name: "n1".into(), rejoin: true, ..good.clone() }, "n1 is Up"),
        (JoinRequest { addr: token.doors[0].addr.ip(), ..good.clone() }, "an address of its own"),
    ];
    for (request, word) in tries {
        let before = settled(lab, "n1")?;
        // Tokens name the time until which they are good: the joiner itself looks at its own clock first.
        let token = Token { expires_unix_ms: u64::MAX / 2, ..token.clone() };
        match join_as(lab, "n3", &token, request, &JoinOptions::default())? {
            Err(JoinError::Refused(refusal)) => {
                ensure!(refusal.text.contains(word), "no \"{word}\" in: {}", refusal.text);
                println!("refused: {}", refusal.text);
            }
            other => anyhow::bail!("not refused for \"{word}\": {other:?}"),
        }
        ensure!(dump(lab, "n1")? == before, "refused for \"{word}\", and something changed");
    }
    Ok(())
}

/// A machine that is called as a node is.
fn duplicate_name(lab: &Lab) -> anyhow::Result<()> {
    let good = token(lab, "n1", 1)?;
    kill_csvd(lab, "n3")?;
    lab.sh(
        "n3",
        "cp /etc/csv/csv.toml /etc/csv/kept; sed -i 's/^node = .*/node = \"n1\"/' /etc/csv/csv.toml",
    )?;
    start_csvd(lab, "n3")?;
    refused(lab, "n3", &["cluster", "join", &good], &["n1 exists already", "another host name"], "n1")?;
    kill_csvd(lab, "n3")?;
    lab.sh("n3", "mv /etc/csv/kept /etc/csv/csv.toml")?;
    start_csvd(lab, "n3")
}

/// A node that is evicted while it is down finds out, and comes back with a token.
fn evicted_while_away(lab: &Lab) -> anyhow::Result<()> {
    lab.lab("stop", &["n3"])?;
    wait_state(lab, "n1", "n3", "Down")?;
    let number = numbers(lab, "n1")?["n3"];
    lab.ctl("n1", &["cluster", "evict", "n3"])?;
    ensure!(!numbers(lab, "n1")?.contains_key("n3"), "n3 is still there");
    lab.lab("restart", &["n3", "--wait-s", "0"])?;
    wait::until("n3 to be cut off", DEADLINE, || {
        Ok(lab.ctl("n3", &["cluster", "status"])?.contains("IS PARTITIONED").then_some(()))
    })?;
    lab.ctl("n3", &["cluster", "rejoin", &token(lab, "n1", 1)?])?;
    wait_state(lab, "n1", "n3", "Up")?;
    ensure!(numbers(lab, "n1")?["n3"] > number, "an evicted node came back under its old number");
    lab.wait_mode("n3", "block-redirected").map(drop)
}

/// Cluster time follows a clock step only later, and is two hours behind here.
#[test]
fn a_node_joins_after_the_clocks_were_corrected() -> anyhow::Result<()> {
    csv_test_support::unless_privileged();
    let library = preload::library()?.display().to_string();
    let lab = Lab::start(Setup::new("clocks", &["--size", "512M"]).env(
        "LD_PRELOAD",
        &library,
        "the test steps the clocks",
    ))?;
    lab.ctl("n3", &["cluster", "leave"])?;
    lab.nodes().iter().try_for_each(|node| preload::set_clock(&lab, node, 7200))?;
    lab.ctl("n3", &["cluster", "join", &token(&lab, "n1", 1)?])?;
    wait_state(&lab, "n1", "n3", "Up")?;
    lab.finish()
}

#[test]
fn damaged_and_full_databases() -> anyhow::Result<()> {
    let lab = Lab::up_with("database", &["--size", "512M"])?;
    lab.sh("n1", &format!("head -c 4M /dev/urandom > {MOUNT}/data; sync {MOUNT}/data"))?;
    let sum = lab.sh("n1", &format!("b3sum < {MOUNT}/data"))?;
    let flip = "f=$(ls log-*.seg | head -1); at=$(($(stat -c %s $f) / 2)); \
                b=$(od -An -tu1 -j $at -N 1 $f); printf \"\\\\$(printf %o $((b ^ 255)))\" | dd of=$f bs=1 seek=$at conv=notrunc status=none";
    let empty = "for f in log-*.seg; do : > $f; done";
    let cut = "truncate -s 20 MANIFEST";
    let lost = "rm MANIFEST";
    let cases = [
        ("a byte of the log", flip, &["log-", "record"][..]),
        ("an empty log", empty, &["log-", "record"]),
        ("a cut manifest", cut, &["MANIFEST", "record"]),
        ("a lost manifest", lost, &["MANIFEST", "missing"]),
    ];
    for (what, damage, words) in cases.into_iter().take(if csv_tests::full() { cases.len() } else { 1 }) {
        damaged(&lab, what, damage, words)?;
        let again = lab.sh("n3", &format!("b3sum < {MOUNT}/data"))?;
        ensure!(again == sum, "n3 reads other data after {what}");
    }
    full_disk(&lab)?;
    lab.finish()
}

/// csvd of n3 finds its database damaged: it says so and takes no part; one command brings it back.
fn damaged(lab: &Lab, what: &str, damage: &str, words: &[&str]) -> anyhow::Result<()> {
    let number = numbers(lab, "n1")?["n3"];
    kill_csvd(lab, "n3")?;
    lab.sh("n3", &format!("cd /var/lib/csv/cluster/raft; {damage}"))?;
    start_csvd(lab, "n3")?;
    let text =
        lab.exec("n3", &[lab.csvctl().as_os_str(), "cluster".as_ref(), "status".as_ref()], DEADLINE)?;
    let text = text.failed(&format!("status with {what}"))?;
    for word in [words, &["does not take part", "rejoin"]].concat() {
        ensure!(text.contains(word), "{what}: no \"{word}\" in: {text}");
    }
    println!("{what}: {}", text.trim());
    ensure!(lab.ctl("n3", &["events", "--local"])?.contains("cluster-not-started"), "no event tells");
    ensure!(lab.sh("n3", "pgrep -x csvfs || true")?.is_empty(), "csvfs of a node that takes no part runs");
    wait_state(lab, "n1", "n3", "Down")?;
    let before = lab.sh("n3", "cd /var/lib/csv/cluster; find . -type f | sort | xargs sha256sum")?;
    let mut wrong = Token::parse(&token(lab, "n1", 1)?)?;
    wrong.secret = [7; 32];
    refused(lab, "n3", &["cluster", "rejoin", &wrong.encode()?], &["not known"], "n1")?;
    let after = lab.sh("n3", "cd /var/lib/csv/cluster; find . -type f | sort | xargs sha256sum")?;
    ensure!(after == before, "a refused rejoin changed the node:\n{before}\n{after}");
    lab.ctl("n3", &["cluster", "rejoin", &token(lab, "n1", 1)?])?;
    wait_state(lab, "n1", "n3", "Up")?;
    ensure!(numbers(lab, "n1")?["n3"] > number, "a node without its database came back under its old number");
    lab.wait_mode("n3", "block-redirected")?;
    refused(lab, "n3", &["cluster", "rejoin", &token(lab, "n1", 1)?], &["is intact"], "n1")
}

/// The disk under a node's database is full: the node stops and says so, the others go on, and it comes back.
fn full_disk(lab: &Lab) -> anyhow::Result<()> {
    lab.lab("stop", &["n3"])?;
    std::fs::remove_file(lab.dir().join("n3/state/cluster/raft/RESERVE"))?;
    let small = Small::under(&lab.dir().join("n3/state"), "24m")?;
    lab.lab("restart", &["n3"])?;
    wait_state(lab, "n1", "n3", "Up")?;
    lab.sh("n3", "cat /dev/zero > /var/lib/csv/fill 2>/dev/null || true")?;
    let write_record = || {
        let value = lab.ctl("n1", &["cluster", "settings", "op_timeout_ms", "--json"])?;
        let now = if value.contains("50000") { "45000" } else { "50000" };
        lab.ctl("n1", &["cluster", "settings", "op_timeout_ms", now])
    };
    let reserve_bytes =
        || anyhow::Ok(lab.sh("n3", "stat -c %s /var/lib/csv/cluster/raft/RESERVE")?.trim().parse::<u64>()?);
    let full_reserve = reserve_bytes()?;
    wait::until("the database to use its reserve", DEADLINE, || {
        write_record()?;
        Ok((reserve_bytes()? < full_reserve).then_some(()))
    })?;
    wait::until("the alert", DEADLINE, || {
        Ok(lab.ctl("n1", &["alert", "list"])?.contains("system disk of n3").then_some(()))
    })?;
    lab.sh("n3", &format!("echo written > {MOUNT}/full; sync {MOUNT}/full"))?;
    ensure!(state_of(lab, "n1", "n3")? == "Up", "n3 has stopped although it has a reserve");
    // This takes the reserve and the space behind the end of the log, until a record meets the end of the disk.
    lab.sh(
        "n3",
        "cd /var/lib/csv/cluster/raft; for f in log-*.seg; do truncate -s +0 $f; done; : > RESERVE",
    )?;
    wait::until("n3 to stop", DEADLINE, || {
        lab.sh("n3", "cat /dev/zero >> /var/lib/csv/fill 2>/dev/null || true")?;
        write_record()?;
        Ok(lab.ctl("n3", &["cluster", "status"])?.contains("HAS STOPPED ITS I/O").then_some(()))
    })?;
    let status = lab.ctl("n3", &["cluster", "status"])?;
    ensure!(status.contains("no space left"), "the reason is missing:\n{status}");
    ensure!(status.contains("Fix what stopped the database"), "the advice is wrong:\n{status}");
    println!("full disk: {}", status.lines().nth(1).unwrap_or_default());
    wait_state(lab, "n1", "n3", "Down")?;
    wait::until("the cluster to know the cause", DEADLINE, || {
        Ok(lab
            .ctl("n1", &["events"])?
            .lines()
            .any(|line| line.contains("n3 has stopped its I/O") && line.contains("no space left"))
            .then_some(()))
    })?;
    lab.ctl("n1", &["cluster", "settings", "op_timeout_ms", "60000"])?;
    ensure!(state_of(lab, "n1", "n2")? == "Up", "another node stopped too");
    kill_csvd(lab, "n3")?;
    lab.sh("n3", "rm /var/lib/csv/fill")?;
    start_csvd(lab, "n3")?;
    wait_state(lab, "n1", "n3", "Up")?;
    lab.wait_mode("n3", "block-redirected")?;
    lab.lab("stop", &["n3"])?;
    drop(small);
    Ok(())
}

#[test]
fn a_lost_cluster_is_restored() -> anyhow::Result<()> {
    let lab = Lab::up_with("restore", &["--size", "512M", "--all-paths"])?;
    let dir = tempfile::tempdir_in("/var/tmp")?;
    let file = |name: &str| dir.path().join(name).display().to_string();
    lab.ctl("n1", &["cluster", "settings", "op_timeout_ms", "45000"])?;
    lab.ctl("n1", &["cluster", "backup", &file("backup")])?;
    refused(&lab, "n1", &["cluster", "backup", &file("backup")], &["never overwritten"], "n1")?;
    lab.sh("n1", &format!("echo after > {MOUNT}/after; sync {MOUNT}/after"))?;
    // What the backup does not know: ownerships after it.
    lab.move_volume("n1")?;
    lab.move_volume("n2")?;
    let restore = |node: &str, name: &str, words: &[&str]| {
        refused(&lab, node, &["cluster", "restore", &file(name), "--others-are-down"], words, "n1")
    };
    restore("n1", "backup", &["in cluster", "already"])?;
    lab.lab("stop", &["n3"])?;
    std::fs::rename(lab.dir().join("n3/state/cluster"), lab.dir().join("n3/state/lost"))?;
    lab.lab("restart", &["n3", "--wait-s", "0"])?;
    spoiled(dir.path())?;
    restore("n3", "cut", &["truncated"])?;
    restore("n3", "flipped", &["damaged"])?;
    restore("n3", "newer", &["format 9"])?;
    restore("n3", "foreign", &["not a csvfs backup"])?;
    restore("n3", "none", &["cannot read"])?;
    refused(&lab, "n3", &["cluster", "restore", &file("backup")], &["n1, n2", "--others-are-down"], "n1")?;
    restore("n3", "backup", &["n1, n2", "is responding"])?;
    let before = dump(&lab, "n1")?;
    lab.lab("crash", &["n1"])?;
    lab.lab("crash", &["n2"])?;
    lab.ctl("n3", &["cluster", "restore", &file("backup"), "--others-are-down"])?;
    wait::until("the volume on n3", DEADLINE, || Ok((lab.owner("n3")? == "n3").then_some(())))?;
    lab.wait_mode("n3", "direct")?;
    ensure!(lab.sh("n3", &format!("cat {MOUNT}/after"))? == "after\n", "the volume's data");
    let db = dump(&lab, "n3")?;
    ensure!(db["id"] == before["id"] && db["settings"]["op_timeout_ms"] == 45_000, "other records: {db}");
    let epoch = |db: &Value| db["volumes"][VOLUME]["epoch"].as_u64().unwrap_or(0);
    ensure!(epoch(&db) > epoch(&before), "the epoch went back: {} after {}", epoch(&db), epoch(&before));
    ensure!(lab.ctl("n3", &["events"])?.contains("restored from a backup"), "no event tells");
    // A node of the former cluster is no danger, and comes in again.
    lab.lab("restart", &["n1", "--wait-s", "0"])?;
    // When the only vote of the former cluster was its own it goes on by itself, and meets the new owner's label.
    wait::until("n1 to stand aside", DEADLINE, || {
        let cut_off = lab.ctl("n1", &["cluster", "status"])?.contains("IS PARTITIONED");
        let lost = || anyhow::Ok(lab.ctl("n1", &["events"])?.contains("this node has lost the volume"));
        Ok((cut_off || lost()?).then_some(()))
    })?;
    ensure!(lab.owner("n3")? == "n3", "n3 has lost the volume");
    lab.ctl("n1", &["cluster", "rejoin", "--discard", &token(&lab, "n3", 1)?])?;
    wait_state(&lab, "n3", "n1", "Up")?;
    lab.wait_mode("n1", "direct")?;
    lab.sh("n1", &format!("echo again > {MOUNT}/again"))?;
    ensure!(lab.sh("n3", &format!("cat {MOUNT}/again"))? == "again\n", "n1 and n3 differ");
    lab.finish()
}

/// Two of three are gone. The third stays without the volume until it is told to go on alone; the others come back as nodes of
/// a cluster that has gone on without them.
#[test]
fn a_cluster_without_quorum_is_started_by_force() -> anyhow::Result<()> {
    let lab = Lab::up_with("force", &["--size", "512M", "--all-paths"])?;
    let cluster = dump(&lab, "n3")?["name"].as_str().context("the dump has no name")?.to_owned();
    let force = ["cluster", "start", "--force", "--yes-i-know", &cluster];
    lab.sh("n1", &format!("echo before > {MOUNT}/before; sync {MOUNT}/before"))?;
    wait_votes(&lab, "n3")?;
    refused(&lab, "n3", &force, &["has quorum", "not needed"], "n1")?;
    let before = dump(&lab, "n3")?;
    std::thread::scope(|scope| {
        let crashes = ["n1", "n2"].map(|node| scope.spawn(|| lab.lab("crash", &[node])));
        crashes.into_iter().try_for_each(|crash| match crash.join() {
            Ok(crashed) => crashed.map(drop),
            Err(_) => anyhow::bail!("the crashing thread panicked"),
        })
    })?;
    let cut_off = || anyhow::Ok(lab.ctl("n3", &["cluster", "status"])?.contains("IS PARTITIONED"));
    wait::until("n3 to be cut off", DEADLINE, || Ok(cut_off()?.then_some(())))?;
    let status = lab.ctl("n3", &["cluster", "status"])?;
    ensure!(status.contains("Quorum needs 1 of n1, n2"), "the needed nodes are not named:\n{status}");
    lab.wait_mode("n3", "paused")?;
    // dd prints how far it is when it gets this signal, and goes on.
    let killed = format!(
        "dd if={MOUNT}/before of=/dev/null & sleep 1; kill -USR1 $!; sleep 1; kill -KILL $!; wait $! || test $? = 137"
    );
    lab.exec("n3", &["sh", "-ec", &killed], Duration::from_secs(10))?.ok("a program that waits is killed")?;
    refused(&lab, "n3", &["cluster", "start"], &["--force"], "n3")?;
    refused(&lab, "n3", &force[..3], &["cannot ask for confirmation", "--yes-i-know"], "n3")?;
    let other = ["cluster", "start", "--force", "--yes-i-know", "other"];
    refused(&lab, "n3", &other, &[&cluster, "other"], "n3")?;

    lab.ctl("n3", &force)?;
    wait::until("the volume on n3", DEADLINE, || Ok((lab.owner("n3")? == "n3").then_some(())))?;
    lab.wait_mode("n3", "direct")?;
    ensure!(lab.sh("n3", &format!("cat {MOUNT}/before"))? == "before\n", "the volume's data");
    lab.sh("n3", &format!("echo alone > {MOUNT}/alone; sync {MOUNT}/alone"))?;
    let epoch = |db: &Value| db["volumes"][VOLUME]["epoch"].as_u64().unwrap_or(0);
    ensure!(epoch(&dump(&lab, "n3")?) > epoch(&before), "the epoch did not rise");
    ensure!(lab.ctl("n3", &["events"])?.contains("by force"), "no event tells");

    // Those that were away had decided nothing else, and come in again by themselves.
    for node in ["n1", "n2"] {
        lab.lab("restart", &[node, "--wait-s", "0"])?;
        wait_state(&lab, "n3", node, "Up")?;
        lab.wait_mode(node, "direct")?;
        ensure!(lab.sh(node, &format!("cat {MOUNT}/alone"))? == "alone\n", "{node} and n3 differ");
    }
    lab.finish()
}

/// Backups that are none.
fn spoiled(dir: &Path) -> anyhow::Result<()> {
    let good = std::fs::read(dir.join("backup"))?;
    std::fs::write(dir.join("cut"), &good[..good.len() - 100])?;
    let mut flipped = good.clone();
    flipped[good.len() / 2] ^= 1;
    std::fs::write(dir.join("flipped"), flipped)?;
    let text = String::from_utf8(good)?;
    let newer = text.replacen("\"csvfs_backup\":1", "\"csvfs_backup\":9", 1);
    ensure!(newer != text, "a backup begins in another way");
    std::fs::write(dir.join("newer"), newer)?;
    std::fs::write(dir.join("foreign"), "[local]\nnode = \"n1\"\n").map_err(Into::into)
}

/// All nodes see the empty LUN of Volume2.
fn fence_tests(lab: &Lab) -> anyhow::Result<()> {
    let device = |node| {
        anyhow::Ok(
            lab.sh(node, r#"sed -n 's/^Volume2 = "\(.*\)"/\1/p' /etc/csv/csv.toml"#)?.trim().to_owned(),
        )
    };
    let argv = ["csvctl", "cluster", "validate", "--lun", &device("n1")?, "--test-fencing"];
    let report = lab.exec("n1", &argv, DEADLINE)?.stdout;
    for round in ["n1 fences n2", "n2 fences n1", "n1 fences n3", "n3 fences n1"] {
        ensure!(
            report.contains(&format!("Passed   {round}: the array rejected")),
            "{round} did not pass:\n{report}"
        );
    }
    let created = lab.ctl("n3", &["volume", "create", "--name", "Volume2", "--lun", &device("n3")?])?;
    ensure!(created.contains("Fence test: the array rejected the writes of n1"), "{created}");
    Ok(())
}

#[test]
fn validation() -> anyhow::Result<()> {
    let lab = Lab::up_with("validate", &["--size", "512M", "--disk", "320M:Volume2"])?;
    fence_tests(&lab)?;
    let dir = tempfile::tempdir_in("/var/tmp")?;
    let html = dir.path().join("report.html");
    let spare = dir.path().join("spare.img");
    std::fs::File::create(&spare)?.set_len(64 << 20)?;
    let (html_text, spare_text) = (html.display().to_string(), spare.display().to_string());
    let run = |node: &str, more: &[&str]| {
        let mut argv: Vec<&str> = vec!["cluster", "validate", "--json"];
        argv.extend(more);
        let command: Vec<&std::ffi::OsStr> = std::iter::once(lab.csvctl().as_os_str())
            .chain(argv.into_iter().map(std::ffi::OsStr::new))
            .collect();
        let ended = lab.exec(node, &command, DEADLINE)?;
        let checks: Vec<Value> = serde_json::from_str(&ended.stdout)
            .with_context(|| format!("{}{}", ended.stdout, ended.stderr))?;
        let failed: Vec<&Value> = checks.iter().filter(|check| check["outcome"] == "failed").collect();
        ensure!(ended.status.success() == failed.is_empty(), "{} with {failed:?}", ended.status);
        // How fast the disks are depends on the tests that run beside this one.
        let is_slow = |check: &&Value| check["text"].as_str().is_some_and(|text| text.contains("median"));
        anyhow::Ok((failed.iter().all(is_slow), checks))
    };
    let (good, checks) = run("n1", &["--html", &html_text, "--lun", &spare_text])?;
    ensure!(good, "a good cluster fails: {checks:?}");
    let has = |checks: &[Value], name: &str, outcome: &str| {
        checks.iter().any(|check| check["name"] == name && check["outcome"] == outcome)
    };
    for name in ["n2", "versions", "reservations", "preempt", "FUSE", "smbd"] {
        ensure!(has(&checks, name, "passed"), "{name} did not pass: {checks:?}");
    }
    // These are graded by measured times, so a busy host turns them into warnings. Unit tests cover the grading.
    for (name, measured) in [("n2 to n1", "round trip"), ("n3 to n2", "round trip"), ("clock of n3", " ms ")]
    {
        let check =
            checks.iter().find(|check| check["name"] == name).with_context(|| format!("no {name}"))?;
        ensure!(check["text"].as_str().is_some_and(|text| text.contains(measured)), "{check}");
    }
    // n3 has no path, which is told.
    ensure!(has(&checks, VOLUME, "warning"), "{checks:?}");
    let page = std::fs::read_to_string(&html)?;
    ensure!(page.contains("n3 to n2") && !page.contains("http"), "the page is not self-contained");
    lab.lab("partition", &["n3"])?;
    let (good, checks) = run("n1", &[])?;
    ensure!(!good && has(&checks, "n1 to n3", "failed") && has(&checks, "n3", "failed"), "{checks:?}");
    wait_state(&lab, "n1", "n3", "Down")?;
    lab.lab("heal", &[])?;
    wait_state(&lab, "n1", "n3", "Up")?;
    lab.wait_mode("n3", "block-redirected")?;
    // A machine in no cluster.
    lab.ctl("n3", &["cluster", "leave"])?;
    let (good, checks) = run("n3", &["--lun", &spare_text])?;
    ensure!(
        good && has(&checks, "TCP port 7440", "passed") && has(&checks, "reserve", "passed"),
        "{checks:?}"
    );
    lab.ctl("n3", &["cluster", "join", &token(&lab, "n1", 1)?])?;
    wait_state(&lab, "n1", "n3", "Up")?;
    lab.finish()
}

/// Machines are reinstalled one after the other. In the end nobody is there whom an old copy of the database knows.
#[test]
fn every_node_is_replaced_in_turn() -> anyhow::Result<()> {
    let lab = Lab::up_with("replaced", &["--size", "512M", "--all-paths"])?;
    let before = numbers(&lab, "n1")?;
    for (node, other) in [("n1", "n2"), ("n2", "n3"), ("n3", "n1"), ("n1", "n2")] {
        lab.sh(node, "rm -rf /var/lib/csv/cluster /etc/csv/secrets/*")?;
        lab.lab("crash", &[node])?;
        lab.lab("restart", &[node, "--wait-s", "0"])?;
        // The node may have led.
        let token = wait::until("a token", DEADLINE, || Ok(Some(token(&lab, other, 1)?)))?;
        lab.ctl(node, &["cluster", "rejoin", &token])?;
        wait_state(&lab, other, node, "Up")?;
        lab.wait_mode(node, "direct")?;
        lab.sh(node, &format!("echo {node} > {MOUNT}/{node} && sync {MOUNT}/{node}"))?;
        // The next one that crashes may be one of two that vote.
        wait_votes(&lab, other)?;
    }
    let now = numbers(&lab, "n3")?;
    ensure!(now.values().all(|number| !before.values().any(|old| old == number)), "{before:?}, then {now:?}");
    lab.finish()
}
