//! Redirected I/O on both of its transports.

use anyhow::{Context as _, Result, ensure};
use csv_tests::lab::{Lab, MOUNT};
use csv_tests::wait;
use csv_types::admin::ControlWay;
use std::io::{BufRead as _, BufReader};
use std::process::Stdio;
use std::time::Duration;

const DEADLINE: Duration = Duration::from_secs(120);
const MARKER: &str = "no-file-data-in-clear";
const MARKED_BYTES: u64 = 4 << 20;

/// Returns the bytes on the network of n3 during `work`, and whether the marker was among them.
fn capture(lab: &Lab, work: impl FnOnce() -> Result<()>) -> Result<(u64, bool)> {
    let mut command = lab.command("n3");
    command.args(["python3", "-c", include_str!("../capture.py"), MARKER]);
    let mut child = command.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn()?;
    let mut lines = BufReader::new(child.stdout.take().context("no pipe")?).lines();
    let worked = lines.next().context("the capture did not start").and_then(|_| work());
    child.wait()?;
    worked?;
    let line = lines.next().context("the capture has no result")??;
    let (bytes, is_found) = line.split_once(' ').context(line.clone())?;
    Ok((bytes.parse()?, is_found == "True"))
}

/// Writes and reads a marked file on n3. Returns the bytes that the port and SMB have carried.
fn transfer(lab: &Lab) -> Result<(u64, u64)> {
    let before = lab.state("n3")?.io;
    let write =
        format!("dd of={MOUNT}/marked bs=64k iflag=fullblock oflag=direct conv=notrunc,fsync status=none");
    let marked = format!("yes {MARKER} | head -c {MARKED_BYTES}");
    let read = lab.sh(
        "n3",
        &format!("{marked} | {write} && dd if={MOUNT}/marked bs=1M iflag=direct status=none | b3sum"),
    )?;
    ensure!(read == lab.sh("n3", &format!("{marked} | b3sum"))?, "n3 reads other data than it has written");
    let after = lab.state("n3")?.io;
    Ok((after.port_bytes - before.port_bytes, after.smb_bytes - before.smb_bytes))
}

/// SMB workers start on demand, and calls carry the data meanwhile.
fn await_transport(lab: &Lab, is_smb: bool) -> Result<()> {
    wait::until(if is_smb { "all data over SMB" } else { "all data over the port" }, DEADLINE, || {
        // SMB may also carry the control protocol.
        let (port, smb) = transfer(lab)?;
        let (used, other) = if is_smb { (smb, port) } else { (port, smb) };
        Ok((used >= 2 * MARKED_BYTES && other == 0).then_some(()))
    })
}

/// From now on n3 keeps its control connection, and gets no other one to that port.
pub(crate) fn refuse_new_connections(lab: &Lab) -> Result<()> {
    lab.wait_control("n3", ControlWay::Port)?;
    let script = r#"own=$(ss -HtnO --tos state established dport 7450 | awk '/tos:0 / { sub(/.*:/, "", $3); print $3 }')
        ip rule add priority 10 ipproto tcp sport $own dport 7450 lookup main
        ip rule add priority 11 ipproto tcp dport 7450 prohibit
        ss -tK dport 7450 and not sport $own"#;
    lab.sh("n3", script).map(drop)
}

#[test]
fn data_is_encrypted_and_takes_the_transport_that_works() -> Result<()> {
    let lab = Lab::up_with("carried", &["--size", "1G"])?;
    lab.wait_mode("n3", "block-redirected")?;
    lab.sh(
        "n1",
        &format!("dd if=/dev/zero of={MOUNT}/marked bs={MARKED_BYTES} count=1 conv=fsync status=none"),
    )?;
    let peer = lab.sh("n2", "hostname -I | cut -d' ' -f1")?;
    let in_clear = || lab.sh("n3", &format!("bash -c 'echo {MARKER} >/dev/udp/{}/9'", peer.trim())).map(drop);
    ensure!(capture(&lab, in_clear)?.1, "the capture misses clear text");
    for (is_smb, is_by_file) in [(false, false), (false, true), (true, true), (true, false)] {
        lab.use_smb(is_smb)?;
        lab.redirect("n3", is_by_file)?;
        let (bytes, is_found) = capture(&lab, || await_transport(&lab, is_smb))?;
        ensure!(
            bytes > 2 * MARKED_BYTES && !is_found,
            "SMB {is_smb}, by file {is_by_file}: {bytes} bytes, in clear {is_found}"
        );
    }
    lab.use_smb(false)?;
    refuse_new_connections(&lab)?;
    await_transport(&lab, true)?;
    ensure!(
        lab.ctl("n3", &["events", "--local"])?.contains("redirected I/O is using SMB"),
        "no event reports it"
    );
    lab.sh("n3", "ip rule del priority 11")?;
    await_transport(&lab, false)?;
    lab.finish()
}

/// More data and more requests are in flight than a connection's window holds, and most requests span extents and holes.
#[test]
fn a_deep_queue_on_a_fragmented_image_survives_switches_of_the_transport() -> Result<()> {
    let lab = Lab::up_with("deep", &["--size", "1G"])?;
    lab.wait_mode("n3", "block-redirected")?;
    let image = format!("{MOUNT}/image");
    lab.sh("n1", &format!("truncate -s 64M {image}; qemu-img bench -q -f raw -w --pattern 7 -c 300 -d 8 -s 8k -S 200k {image}"))?;
    let sum = |node| lab.sh(node, &format!("dd if={image} bs=1M iflag=direct status=none | b3sum"));
    ensure!(sum("n3")? == sum("n1")?, "n3 reads other data");
    let fio = format!(
        "fio --filename={image} --direct=1 --ioengine=libaio --rw=randwrite --verify=crc32c --verify_fatal=1 --verify_state_save=0 \
         --fallocate=none --name=large --bs=1M --iodepth=48 --size=48M --name=small --bs=4k --iodepth=512 --offset=48M --size=4M"
    );
    std::thread::scope(|scope| {
        let switches =
            scope.spawn(|| [true, false, true, false].into_iter().try_for_each(|on| lab.use_smb(on)));
        while !switches.is_finished() {
            lab.sh("n3", &fio)?;
        }
        switches.join().map_err(|_| anyhow::anyhow!("the switches panicked"))?
    })?;
    for is_by_file in [false, true] {
        lab.redirect("n3", is_by_file)?;
        lab.sh("n3", &fio)?;
        ensure!(sum("n3")? == sum("n1")?, "n1 reads other data than n3 has written");
    }
    lab.finish()
}

/// The queue takes longer than a recall may, and synchronous writes get their layouts before they join it.
#[test]
fn a_deep_queue_on_a_slow_link_does_not_get_its_node_fenced() -> Result<()> {
    let lab = Lab::up_with("slow", &["--size", "1G"])?;
    lab.wait_mode("n3", "block-redirected")?;
    let image = format!("{MOUNT}/image");
    lab.sh("n1", &format!("dd if=/dev/zero of={image} bs=1M count=160 oflag=direct conv=fsync status=none"))?;
    lab.sh(
        "n3",
        "tc qdisc add dev eth0 root handle 1: tbf rate 80mbit burst 70k latency 100ms; tc qdisc add dev eth0 parent 1:1 pfifo_fast",
    )?;
    let fio = format!(
        "fio --filename={image} --direct=1 --sync=dsync --thread --rw=write --verify=crc32c --do_verify=0 --verify_state_save=0 \
         --name=deep --bs=1M --size=1M --offset_increment=1M --numjobs=160"
    );
    std::thread::scope(|scope| {
        let writes = scope.spawn(|| lab.sh("n3", &fio));
        wait::until("writes over the port", DEADLINE, || {
            Ok((lab.state("n3")?.io.port_bytes > 8 << 20).then_some(()))
        })?;
        lab.sh(
            "n1",
            &format!("dd if={image} of=/dev/null bs=1M iflag=direct status=none; truncate -s 161M {image}"),
        )?;
        lab.ctl("n1", &["snapshot", "create", "during", &image])?;
        writes.join().map_err(|_| anyhow::anyhow!("the writes panicked"))?
    })?;
    lab.sh("n1", &format!("{fio} --do_verify=1 --verify_only"))?;
    let events = lab.ctl("n1", &["events"])? + &lab.ctl("n3", &["events", "--local"])?;
    ensure!(!events.to_lowercase().contains("fence") && !events.contains("session-new"), "{events}");
    lab.finish()
}
