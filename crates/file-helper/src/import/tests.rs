//! Imports with the real qemu-img.

use super::*;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::Mutex;

/// Not a multiple of 4 KiB.
const DISK_BYTES: usize = (3 << 20) + 512;

/// `in/disk` is a raw disk that is mostly zeros, `out` is empty, and `secret` is outside the source's directory.
struct Fixture {
    _dir: tempfile::TempDir,
    root: PathBuf,
    disk: Vec<u8>,
}

impl Fixture {
    fn new() -> Fixture {
        csv_test_support::unless_privileged();
        csv_test_support::unless_installed("qemu-img");
        let (dir, mut disk) = (tempfile::tempdir().unwrap(), vec![0; DISK_BYTES]);
        disk[..200_000].iter_mut().zip((1..=251).cycle()).for_each(|(byte, value)| *byte = value);
        disk[DISK_BYTES - 512..].fill(7);
        let fixture = Fixture { root: dir.path().canonicalize().unwrap(), _dir: dir, disk };
        for name in ["in", "out"] {
            std::fs::create_dir(fixture.root.join(name)).unwrap();
        }
        std::fs::write(fixture.root.join("in/disk"), &fixture.disk).unwrap();
        std::fs::write(fixture.root.join("secret"), vec![9; DISK_BYTES]).unwrap();
        fixture
    }

    /// Runs a script in the source's directory.
    #[track_caller]
    fn sh(&self, script: &str) {
        let output =
            Command::new("sh").args(["-ec", script]).current_dir(self.root.join("in")).output().unwrap();
        assert!(output.status.success(), "{script}: {output:?}");
    }

    fn plan(&self, source: &str, target: &str) -> Import {
        let locate = |dir: &str, name: &str| {
            Location::anywhere(Path::new("/none"), &self.root.join(dir).join(name)).unwrap()
        };
        Import { source: locate("in", source), target: locate("out", target), format: None, sparse: false }
    }

    /// Checks the content and the allocation of the result, and removes it.
    #[track_caller]
    fn imports(&self, source: &str, expected: &[u8]) -> DiskImport {
        let imported = self.plan(source, "new").run(&|_| Ok(())).unwrap();
        let (data, metadata) =
            (std::fs::read(&imported.target).unwrap(), std::fs::metadata(&imported.target).unwrap());
        assert!(
            data.starts_with(expected) && data[expected.len()..].iter().all(|byte| *byte == 0),
            "{source}"
        );
        assert_eq!((metadata.len(), metadata.len() % 4096), (imported.size_bytes, 0), "{source}");
        assert!(metadata.blocks() * 512 >= metadata.len(), "{source} has become sparse");
        std::fs::remove_file(&imported.target).unwrap();
        imported
    }

    #[track_caller]
    fn fails(&self, import: &Import, report: Report<'_>, why: &str) {
        let error = format!("{:#}", import.run(report).unwrap_err());
        assert!(error.contains(why), "{}: {error}", import.source.name);
        assert_eq!(self.root.join("out").read_dir().unwrap().count(), 0, "{error}");
    }

    /// Each case is a script that creates a source, the name of that source, and a part of the error.
    #[track_caller]
    fn refuses(&self, cases: &[(&str, &str, &str)]) {
        for (script, source, why) in cases {
            self.sh(script);
            self.fails(&self.plan(source, "new"), &|_| Ok(()), why);
        }
    }
}

/// Runs `action` once, when the import reaches `step`. It runs outside the sandbox, as another process would.
fn with_action_at(step: Step, action: impl FnOnce() + Send, import: impl FnOnce(Report<'_>)) {
    let (trigger, triggered) = std::sync::mpsc::channel();
    std::thread::scope(|scope| {
        let actor = Mutex::new(Some((trigger, scope.spawn(move || triggered.recv().map(|()| action())))));
        import(&|progress| {
            if let Some((trigger, actor)) = actor.lock().unwrap().take_if(|_| progress.step == step) {
                trigger.send(()).unwrap();
                actor.join().unwrap().unwrap();
            }
            Ok(())
        });
    });
}

#[test]
fn every_format_becomes_an_allocated_raw_image() {
    let fixture = Fixture::new();
    for (name, options, format) in [
        ("a.vmdk", "vmdk -o subformat=monolithicSparse", ImageFormat::Vmdk),
        ("b.vmdk", "vmdk -o subformat=monolithicFlat", ImageFormat::Vmdk),
        ("c.vmdk", "vmdk -o subformat=twoGbMaxExtentSparse", ImageFormat::Vmdk),
        ("d.vmdk", "vmdk -o subformat=twoGbMaxExtentFlat", ImageFormat::Vmdk),
        ("e.vmdk", "vmdk -o subformat=streamOptimized", ImageFormat::Vmdk),
        ("f.VHDX", "vhdx -o block_size=1M", ImageFormat::Vhdx),
        ("g.vhd", "vpc -o subformat=dynamic", ImageFormat::Vhd),
        ("h.vhd", "vpc -o subformat=fixed", ImageFormat::Vhd),
        ("i.vdi", "vdi", ImageFormat::Vdi),
        ("j.img", "qcow2 -c", ImageFormat::Qcow2),
        ("k.qed", "qed", ImageFormat::Qed),
        ("-l:a,b.raw", "raw", ImageFormat::Raw),
    ] {
        fixture.sh(&format!("qemu-img convert -f raw -O {options} disk ./{name}"));
        assert_eq!(fixture.imports(name, &fixture.disk).source_format, format);
    }
}

#[test]
fn chains_extents_and_links_within_the_directory_are_followed() {
    let fixture = Fixture::new();
    fixture.sh(r#"
        mkdir sub; head -c 1M disk > sub/one; tail -c +1048577 disk > two
        printf 'version=1\nCID=12\nparentCID=ffffffff\ncreateType="vmfs"\n' > split.vmdk
        printf 'RW 2048 VMFS "sub/one"\nRW 4097 VMFS "two"\n' >> split.vmdk"#);
    fixture.imports("split.vmdk", &fixture.disk);
    fixture.sh(r#"
        qemu-img create -f vmdk -F vmdk -b split.vmdk snapshot.vmdk
        qemu-io -f vmdk -c 'write -P 5 0 512' snapshot.vmdk
        qemu-img create -f qcow2 -F vmdk -b ../snapshot.vmdk sub/middle.qcow2
        qemu-img create -f qcow2 -F qcow2 -b "$(pwd -P)/sub/middle.qcow2" top.qcow2
        ln -s top.qcow2 link.qcow2
        qemu-img convert -f raw -O qcow2 -o data_file=data disk data.qcow2"#);
    let mut changed = fixture.disk.clone();
    changed[..512].fill(5);
    for (name, expected) in
        [("data.qcow2", &fixture.disk), ("snapshot.vmdk", &changed), ("link.qcow2", &changed)]
    {
        fixture.imports(name, expected);
    }
}

#[test]
fn the_target_can_be_sparse_or_qcow2() {
    let fixture = Fixture::new();
    for (name, sparse, driver) in
        [("a.img", true, "raw"), ("b.qcow2", true, "qcow2"), ("c.qcow2", false, "qcow2")]
    {
        let imported = Import { sparse, ..fixture.plan("disk", name) }.run(&|_| Ok(())).unwrap();
        assert_eq!(
            (imported.target_format.to_string().as_str(), imported.size_bytes),
            (driver, (3 << 20) + 4096)
        );
        fixture.sh(&format!("qemu-img compare -f raw -F {driver} disk ../out/{name}"));
        assert_eq!(std::fs::metadata(imported.target).unwrap().blocks() * 512 < 3 << 20, sparse, "{name}");
    }
}

#[test]
fn nothing_outside_the_directory_is_followed() {
    let fixture = Fixture::new();
    let overlay = |backing: &str| format!("qemu-img create -u -f qcow2 -F raw -b {backing} a.qcow2 1M");
    let flat = |extent: &str| {
        format!(
            "printf 'version=1\\nCID=1\\nparentCID=ffffffff\\ncreateType=\"vmfs\"\\nRW 8 VMFS \"{extent}\"\\n' > a.vmdk"
        )
    };
    let absolute = fixture.root.join("secret").display().to_string();
    fixture.refuses(&[
        ("ln -s ../secret link; ln -s .. up; mkfifo fifo", "link", "is outside"),
        (&overlay("../secret"), "a.qcow2", "is outside"),
        (&overlay(&absolute), "a.qcow2", "is outside"),
        (&overlay("link"), "a.qcow2", "is outside"),
        (&overlay("/dev/null"), "a.qcow2", "is outside"),
        (&overlay("null-co://"), "a.qcow2", "is a protocol"),
        (&overlay("./a.qcow2"), "a.qcow2", "has a loop"),
        (&flat(&absolute), "a.vmdk", "is outside"),
        (&flat("up/secret"), "a.vmdk", "is outside"),
        (&flat("fifo"), "a.vmdk", "not a regular file"),
        (&format!("mkdir .csvfs; cp disk .csvfs/lun; {}", flat(".csvfs/lun")), "a.vmdk", "reserved"),
        ("qemu-img create -f qcow2 -o data_file=../elsewhere b.qcow2 1M", "b.qcow2", "../elsewhere"),
    ]);
}

#[test]
fn the_sandbox_holds_when_the_source_changes_after_its_inspection() {
    let fixture = Fixture::new();
    fixture.sh("qemu-img create -f qcow2 -F raw -b disk a.qcow2");
    with_action_at(
        Step::Allocating,
        || fixture.sh("ln -sf ../secret disk"),
        |report| fixture.fails(&fixture.plan("a.qcow2", "new"), report, "No such file or directory"),
    );
}

#[test]
fn a_change_of_the_source_or_the_target_is_detected() {
    let fixture = Fixture::new();
    for (script, why) in [
        ("printf x | dd of=../out/.new.partial bs=1 seek=2M conv=notrunc", "differs from the source"),
        ("printf x | dd of=disk conv=notrunc", "differs from the source"),
        ("touch -d yesterday disk", "the source changed"),
        ("rm ../out/.new.partial", "removed or replaced"),
    ] {
        with_action_at(
            Step::Flushing,
            || fixture.sh(script),
            |report| fixture.fails(&fixture.plan("disk", "new"), report, why),
        );
    }
}

#[test]
fn sources_that_would_give_wrong_data_are_refused() {
    let fixture = Fixture::new();
    let cut =
        |options: &str, file: &str| format!("qemu-img convert -f raw -O {options}; truncate -s -200K {file}");
    let chain = "qemu-img convert -f raw -O vmdk disk base.vmdk
        qemu-img create -f vmdk -o subformat=twoGbMaxExtentSparse -F vmdk -b base.vmdk child.vmdk";
    // The type rises by one and the features fall by one, which keeps the checksum.
    let differencing = r"qemu-img create -f vpc a.vhd 1M
        printf '\4' | dd of=a.vhd bs=1 seek=63 conv=notrunc; printf '\1' | dd of=a.vhd bs=1 seek=11 conv=notrunc";
    fixture.refuses(&[
        (&cut("vmdk disk a.vmdk", "a.vmdk"), "a.vmdk", "truncated"),
        (&cut("vmdk -o subformat=monolithicFlat disk b.vmdk", "b-flat.vmdk"), "b.vmdk", "truncated"),
        (&cut("qcow2 disk a.qcow2", "a.qcow2"), "a.qcow2", "truncated"),
        (&cut("vdi disk a.vdi", "a.vdi"), "a.vdi", "truncated"),
        (&cut("vpc -o subformat=fixed disk b.vhd", "b.vhd"), "b.vhd", "looks like raw"),
        (differencing, "a.vhd", "differencing"),
        (
            &format!("{chain}; sed -i 's/^parentCID=.*/parentCID=1/' child.vmdk"),
            "child.vmdk",
            "not the parent",
        ),
        ("sed -i /parentFileNameHint/d child.vmdk", "child.vmdk", "does not name its parent"),
        ("qemu-img create -f parallels a.hdd 1M", "a.hdd", "unsupported format parallels"),
        ("tar cf a.ova disk", "a.ova", "unpack it"),
        (": > empty", "empty", "is empty"),
        (":", "missing", "does not exist"),
    ]);
}

#[test]
fn a_header_in_a_raw_disk_does_not_expose_its_neighbours() {
    let fixture = Fixture::new();
    fixture.refuses(&[
        ("qemu-img create -f qcow2 -F raw -b disk guest.img", "guest.img", "--format qcow2"),
        ("cp guest.img guest.raw", "guest.raw", "looks like qcow2"),
    ]);
    for (format, name, start) in
        [(ImageFormat::Raw, "a", &b"QFI\xfb"[..]), (ImageFormat::Qcow2, "b", &fixture.disk[..])]
    {
        let imported = Import { format: Some(format), ..fixture.plan("guest.img", name) }.run(&|_| Ok(()));
        assert!(std::fs::read(imported.unwrap().target).unwrap().starts_with(start), "{format}");
    }
}

#[test]
fn an_abort_at_any_step_leaves_nothing() {
    let fixture = Fixture::new();
    let seen = Mutex::new(Vec::new());
    let record = |progress| {
        seen.lock().unwrap().push(progress);
        Ok(())
    };
    std::fs::remove_file(fixture.plan("disk", "new").run(&record).unwrap().target).unwrap();
    let mut seen = seen.into_inner().unwrap();
    assert!(seen.contains(&Progress { step: Step::Converting, percent: Some(100) }), "{seen:?}");
    seen.retain(|progress| matches!(progress.percent, None | Some(0)));
    seen.dedup();
    for at in seen {
        let abort = |progress| if progress == at { Err(io::ErrorKind::BrokenPipe.into()) } else { Ok(()) };
        fixture.fails(&fixture.plan("disk", "new"), &abort, "aborted");
    }
}

fn refusal(fixture: &Fixture, source: &str) -> String {
    format!("{:#}", fixture.plan(source, "new").run(&|_| Ok(())).unwrap_err())
}

#[test]
fn a_sparse_extent_without_its_end_is_refused() {
    let fixture = Fixture::new();
    fixture.sh("qemu-img convert -O vmdk -o subformat=streamOptimized disk end.vmdk; qemu-img convert -O vmdk disk cut.vmdk; truncate -s -512 cut.vmdk");
    let path = fixture.root.join("in/end.vmdk");
    let mut bytes = std::fs::read(&path).unwrap();
    bytes.resize(bytes.len().next_multiple_of(512), 0);
    let old = usize::try_from(u64::from_le_bytes(*bytes[56..].first_chunk().unwrap())).unwrap() * 512;
    let moved = [0, bytes.len() as u64 / 512].map(u64::to_le_bytes).concat();
    bytes[8] &= !2;
    bytes[48..64].copy_from_slice(&moved);
    std::fs::write(&path, [&bytes[..], &bytes[old..old + 512], &[0; 512]].concat()).unwrap();
    fixture.imports("end.vmdk", &fixture.disk);
    std::fs::write(&path, bytes).unwrap();
    for source in ["end.vmdk", "cut.vmdk"] {
        assert!(refusal(&fixture, source).contains("truncated"), "{source}");
    }
}

#[test]
fn a_disk_with_a_newer_snapshot_is_refused() {
    let fixture = Fixture::new();
    fixture.sh("qemu-img convert -O vmdk -o subformat=monolithicFlat disk web.vmdk; qemu-img convert -O vhdx disk web.vhdx");
    for subformat in ["monolithicSparse", "twoGbMaxExtentSparse"] {
        fixture.sh(&format!(
            "qemu-img create -f vmdk -o subformat={subformat} -F vmdk -b web.vmdk web-000001.vmdk"
        ));
        assert!(refusal(&fixture, "web.vmdk").contains("web-000001.vmdk is a snapshot"), "{subformat}");
        fixture.imports("web-000001.vmdk", &fixture.disk);
    }
    fixture.sh("touch web_0A1B2C3D-1111-2222-3333-444455556666.avhdx");
    assert!(refusal(&fixture, "web.vhdx").contains(".avhdx is a snapshot"));
}

#[test]
fn a_file_that_is_no_disk_is_refused() {
    let fixture = Fixture::new();
    fixture.sh(
        "gzip <disk >web.vmdk.000000000; echo 'memsize = \"4096\"' | tee web.vmx >notes; cp disk web.vmem",
    );
    assert!(refusal(&fixture, "web.vmdk.000000000").contains("gzip archive"));
    for source in ["web.vmx", "notes", "web.vmem"] {
        assert!(refusal(&fixture, source).contains("not a disk image"), "{source}");
    }
}

#[test]
fn descriptors_from_windows_are_read() {
    let fixture = Fixture::new();
    fixture.sh("qemu-img convert -O vmdk -o subformat=monolithicFlat disk Büro.vmdk
        qemu-img create -f vmdk -o subformat=twoGbMaxExtentSparse -F vmdk -b Büro.vmdk top.vmdk");
    for name in ["Büro.vmdk", "top.vmdk"] {
        let path = fixture.root.join("in").join(name);
        let text = std::fs::read_to_string(&path)
            .unwrap()
            .replace("version=1\n", "version=1\nencoding=\"windows-1252\"\n");
        let text = text.replace("Hint=\"", "Hint=\"D:\\VMs\\Büro\\").replace('\n', "\r\n");
        std::fs::write(path, encoding_rs::WINDOWS_1252.encode(&text).0).unwrap();
    }
    fixture.imports("top.vmdk", &fixture.disk);
    assert!(refusal(&fixture, "Büro.vmdk").contains("top.vmdk is a snapshot"));
}
