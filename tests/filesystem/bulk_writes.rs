//! What first writes and bulk copies cost, counted in bytes on the LUN and in calls.

use anyhow::{Context as _, Result, ensure};
use csv_tests::lab::{Lab, MOUNT, VOLUME};

const MIB: u64 = 1 << 20;
const EXTENTS: u64 = 1500;

fn sh(lab: &Lab, node: &str, script: &str) -> Result<String> {
    lab.sh(node, &format!("set -e; cd {MOUNT}; {script}"))
}

/// The MiB that the coordinator and n1 write to the LUN during a script.
fn mib_written(lab: &Lab, node: &str, script: &str) -> Result<u64> {
    let written = |node| -> Result<u64> {
        let device = lab.lun_device(node)?.canonicalize()?;
        let stat = std::fs::read_to_string(format!(
            "/sys/block/{}/stat",
            device.file_name().context("no name")?.display()
        ))?;
        Ok(512 * stat.split_whitespace().nth(6).context(stat.clone())?.parse::<u64>()?)
    };
    let before = written("n1")? + written("n2")?;
    sh(lab, node, script)?;
    Ok((written("n1")? + written("n2")? - before) / MIB)
}

fn new_space_is_written_once(lab: &Lab) -> Result<()> {
    let data = lab.dir().join("data").display().to_string();
    sh(lab, "n2", &format!("head -c 64M /dev/urandom >{data}"))?;
    for (node, script) in [
        ("n1", format!("csvctl disk create {MOUNT}/created 64M")),
        ("n1", "dd if=/dev/zero of=created bs=1M count=64 conv=notrunc,fsync".to_owned()),
        ("n2", format!("dd if={data} of=extended bs=1M")),
        ("n2", format!("truncate -s 1G thin; dd if={data} of=thin bs=1M oflag=direct conv=notrunc")),
    ] {
        let mib = mib_written(lab, node, &script)?;
        ensure!(mib < 72, "{mib} MiB were written for 64 by `{script}`");
    }
    sh(lab, "n3", &format!("cmp extended {data}; cmp -n 64M thin {data}")).map(drop)
}

fn an_unaligned_buffer_needs_no_reads(lab: &Lab) -> Result<()> {
    let before = lab.state("n1")?.io;
    let write = "import mmap, os; os.pwrite(os.open('created', os.O_WRONLY), memoryview(mmap.mmap(-1, 2 << 20))[16:][:1 << 20], 0)";
    sh(lab, "n1", &format!("python3 -c \"{write}\""))?;
    let after = lab.state("n1")?.io;
    let counts =
        (after.direct_writes - before.direct_writes, after.direct_read_bytes - before.direct_read_bytes);
    ensure!(counts == (1, 0), "{counts:?} writes and bytes read");
    Ok(())
}

fn scattered_copies_need_few_calls(lab: &Lab) -> Result<()> {
    let work = lab.dir().join("scattered").display().to_string();
    let scatter =
        |pattern| format!("qemu-img bench -q -f raw -w --pattern {pattern} -c {EXTENTS} -d 16 -s 8k -S 400k");
    let received = |name| format!(".snapshots/{name}/a/vm.img");
    let prepare = format!(
        "mkdir a b {work}; truncate -s 600M {work}/first; {} {work}/first; cp {work}/first {work}/second; {} {work}/second",
        scatter(1),
        scatter(2)
    );
    let send = format!(
        "csvctl snapshot create one a/vm.img; {} a/vm.img; csvctl snapshot create two a/vm.img; csvctl snapshot send one >{work}/one; \
         csvctl snapshot send two --from one >{work}/two; csvctl snapshot delete one; csvctl snapshot delete two",
        scatter(2)
    );
    let receive = |name| format!("csvctl snapshot receive --volume {VOLUME} --input {work}/{name}");
    let add = format!("csvctl vm add vm --disk {MOUNT}/a/vm.img --memory 32 --set accelerator=tcg");
    for (prepare, copy, result, expected) in [
        (
            prepare,
            format!("csvctl disk import --sparse {work}/first {MOUNT}/a/vm.img"),
            "a/vm.img".to_owned(),
            "first",
        ),
        (send, receive("one"), received("one"), "first"),
        ("true".to_owned(), receive("two"), received("two"), "second"),
        (add, format!("csvctl vm move-disk vm disk --to {MOUNT}/b"), "b/vm.img".to_owned(), "second"),
    ] {
        sh(lab, "n1", &prepare)?;
        let before = lab.state("n1")?.io.control_calls;
        sh(lab, "n1", &copy)?;
        let calls = lab.state("n1")?.io.control_calls - before;
        ensure!(calls < EXTENTS / 3, "`{copy}` took {calls} calls for {EXTENTS} extents");
        let used: u64 = sh(
            lab,
            "n2",
            &format!(
                "qemu-img compare -q -f raw -F raw {result} {work}/{expected}; du -B1 {result} | cut -f1"
            ),
        )?
        .trim()
        .parse()?;
        ensure!(used < 2 * EXTENTS * 8192, "the result of `{copy}` takes {used} bytes");
    }
    Ok(())
}

#[test]
fn first_writes_and_copies_do_no_needless_work() -> Result<()> {
    let lab = Lab::up_with("bulk", &["--size", "2G"])?;
    lab.wait_mode("n1", "direct")?;
    new_space_is_written_once(&lab)?;
    scattered_copies_need_few_calls(&lab)?;
    if !std::path::Path::new("/proc/sys/fs/fuse/max_pages_limit").exists() {
        lab.finish()?;
        csv_test_support::because(
            "the last case needs a kernel that does not split a 1 MiB write from an unaligned buffer",
        );
    }
    an_unaligned_buffer_needs_no_reads(&lab)?;
    lab.finish()
}
