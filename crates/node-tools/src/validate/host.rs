//! Checks of this machine that need no cluster: kernel, programs, clock, limits, configuration, state directory.

use super::report::{Run, Verdict, failed, graded, passed, warning};
use crate::facts::try_run;
use crate::setup::libvirt::{self, Standing};
use crate::validate::Configuration;
use csv_lun::sys::ClockStatus;
use nix::sys::statvfs::statvfs;
use rustix::process::{Resource, getrlimit};
use std::fs::{self, File, OpenOptions};
use std::io::{self, Write};
use std::net::{TcpListener, UdpSocket};
use std::os::unix::fs::{FileTypeExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

pub(super) const AREA: &str = "this host";
/// The first one with all that csvfs cannot do without: `FSCONFIG_CMD_CREATE_EXCL` and
/// `FUSE_DIRECT_IO_ALLOW_MMAP`, and cachestat(2) from the release before.
const KERNEL_MIN: (u32, u32) = (6, 6);
/// The first one with `FUSE_NOTIFY_RESEND`, by which open files outlive a csvfs that crashes.
const KERNEL_RESENDS: (u32, u32) = (6, 9);
const OPEN_FILES_MIN: u64 = 4_096;
const OPEN_FILES_GOOD: u64 = 65_536;
const MIB: u64 = 1 << 20;
const FREE_BYTES_MIN: u64 = 100 * MIB;
const FREE_BYTES_GOOD: u64 = 1024 * MIB;
/// How often and how long fsync is tried.
const SYNCS_MAX: usize = 100;
const SYNCS_TIME_MAX: Duration = Duration::from_secs(3);
const SYNC_GOOD: Duration = Duration::from_millis(100);
const SYNC_MAX: Duration = Duration::from_secs(1);
/// For a program to say its version.
const VERSION_LIMIT: Duration = Duration::from_secs(10);
/// Programs, the package that has them, and whether a node cannot do without.
const PROGRAMS: [(&str, &str, &str, bool); 5] = [
    ("smbd", "--version", "samba", true),
    ("mkfs.ext4", "-V", "e2fsprogs", true),
    ("e2fsck", "-V", "e2fsprogs", true),
    ("mkfs.xfs", "-V", "xfsprogs", false),
    ("fio", "--version", "fio", false),
];

/// How many checks there are, about.
pub(super) const COUNT: u64 = 17;

/// Runs them.
pub(super) fn run(run: &mut Run, configuration: &Configuration) {
    run.begin("kernel");
    run.add(
        AREA,
        "kernel",
        kernel(fs::read_to_string("/proc/sys/kernel/osrelease").unwrap_or_default().trim()),
    );
    run.add(AREA, "FUSE", fuse());
    run.add(AREA, "XFS quotas", xfs_quotas());
    run.add(
        AREA,
        "io_uring",
        io_uring(fs::read_to_string("/proc/sys/kernel/io_uring_disabled").ok().as_deref()),
    );
    run.begin("programs");
    for (program, argument, package, needed) in PROGRAMS {
        run.add(AREA, program, version(program, argument, package, needed));
    }
    run.add(AREA, "csvfs programs", own_programs());
    run.add(AREA, "clock", clock(csv_lun::sys::clock_status()));
    let limit = getrlimit(Resource::Nofile);
    run.add(AREA, "open files", open_files(limit.maximum));
    run.add(AREA, "configuration", configured(configuration));
    run.add(AREA, "libvirt", libvirt(&configuration.local.mount_dir));
    run.begin("state directory");
    let dir = existing(&configuration.local.state_dir);
    run.add(AREA, "free space", free_space(&dir));
    run.begin("fsync latency");
    run.add(AREA, "fsync latency", fsync(&dir));
}

fn xfs_quotas() -> Verdict {
    if csv_lun::sys::xfs_has_quotas() {
        return passed("the kernel supports them");
    }
    warning(
        "the kernel lacks them, so subvolumes have no size limit while this node coordinates their volume",
        "if you use subvolumes, install a kernel with CONFIG_XFS_QUOTA",
    )
}

/// Can its guests move while they run?
fn libvirt(volumes: &Path) -> Verdict {
    let refused = "libvirt refuses live migration of guests whose disks are on volumes";
    match libvirt::look(volumes) {
        Ok(Standing::Absent) => passed("not installed, and not needed"),
        Ok(Standing::Shared) => passed("guests on volumes can be migrated"),
        Ok(Standing::ToChange(_)) => warning(refused, "run `csvctl host setup libvirt` on every node"),
        Ok(Standing::TooOld) => {
            warning(refused, "upgrade to the libvirt of Debian 13, or use `virsh migrate --live --unsafe`")
        }
        Err(error) => warning(format!("{error:#}"), "check that file"),
    }
}

pub(super) fn kernel(release: &str) -> Verdict {
    let mut numbers = release.split(['.', '-', '+']).map_while(|part| part.parse::<u32>().ok());
    let (Some(major), Some(minor)) = (numbers.next(), numbers.next()) else {
        return warning(
            format!("Linux {release}"),
            "cannot parse the kernel version; csvfs needs Linux 6.6 or later",
        );
    };
    if (major, minor) < KERNEL_MIN {
        return failed(
            format!("Linux {release} is too old"),
            "install Linux 6.6 or later (for Debian 12, from backports)",
        );
    }
    if (major, minor) < KERNEL_RESENDS {
        return warning(
            format!("with Linux {release}, applications and guests lose their open files if csvfs crashes"),
            "install Linux 6.9 or later; for Ubuntu 24.04 that is linux-generic-hwe-24.04",
        );
    }
    passed(format!("Linux {release} has all FUSE features that csvfs uses"))
}

fn fuse() -> Verdict {
    let known = fs::read_to_string("/proc/filesystems").unwrap_or_default();
    if !known.lines().any(|line| line.split_whitespace().last() == Some("fuse")) {
        return failed(
            "the kernel has no FUSE support loaded",
            "run `modprobe fuse`, and load the module at each boot",
        );
    }
    match OpenOptions::new().read(true).write(true).open("/dev/fuse") {
        Ok(file) if file.metadata().is_ok_and(|meta| meta.file_type().is_char_device()) => {
            passed("/dev/fuse can be opened")
        }
        Ok(_) => failed("/dev/fuse is not a character device", "remove it and run `modprobe fuse`"),
        Err(error) => failed(
            format!("/dev/fuse cannot be opened: {error}"),
            "run `modprobe fuse`; in a container, pass the device in",
        ),
    }
}

fn io_uring(disabled: Option<&str>) -> Verdict {
    match disabled.map(str::trim) {
        Some("2") => failed(
            "io_uring is disabled: no direct I/O",
            "set `sysctl kernel.io_uring_disabled=0`, or 1 to restrict it to root",
        ),
        Some("1") => passed("io_uring is restricted to root, which is sufficient"),
        _ => passed("io_uring can be used"),
    }
}

fn version(program: &str, argument: &str, package: &str, needed: bool) -> Verdict {
    let install = format!("install the package {package}");
    let missing = |text: String| {
        if needed {
            failed(text, install.clone())
        } else {
            warning(text, format!("{install}, if volumes or checks here need it"))
        }
    };
    let said = match try_run(program, &[argument], VERSION_LIMIT) {
        Ok(said) => said,
        Err(error) => return missing(error.to_string()),
    };
    let text = if said.stdout.is_empty() { &said.stderr } else { &said.stdout };
    let line = text.lines().next().unwrap_or_default().trim().to_owned();
    if said.success() { passed(line) } else { missing(format!("{program} {argument} failed: {line}")) }
}

fn own_programs() -> Verdict {
    let Some(dir) = std::env::current_exe().ok().and_then(|exe| exe.parent().map(Path::to_path_buf)) else {
        return failed("cannot determine the path of csvctl", "run it by its full path");
    };
    let missing: Vec<&str> = ["csvd", "csvfs", "csv-smbc", "csv-rhs"]
        .into_iter()
        .filter(|name| !dir.join(name).is_file())
        .collect();
    if missing.is_empty() {
        return passed(format!("csvd, csvfs, csv-smbc and csv-rhs are in {}", dir.display()));
    }
    failed(
        format!("{} missing in {}", missing.join(", "), dir.display()),
        "install the same version of them in the directory of csvctl",
    )
}

fn clock(status: io::Result<ClockStatus>) -> Verdict {
    match status {
        Ok(status) if status.synchronised => {
            let error_ms = status.error_us_max / 1000;
            passed(format!("synchronized by a time service, maximum error {error_ms} ms"))
        }
        Ok(_) => warning(
            "the clock is not synchronized by a time service",
            "run chrony, ntpd or systemd-timesyncd: a node with a large clock offset cannot join, and \
             events appear out of order",
        ),
        Err(error) => warning(
            format!("cannot read the clock status from the kernel: {error}"),
            "check with `timedatectl` or `chronyc tracking`",
        ),
    }
}

fn open_files(limit: Option<u64>) -> Verdict {
    match limit {
        Some(limit) if limit < OPEN_FILES_MIN => failed(
            format!("a process can open {limit} files at most"),
            "raise LimitNOFILE of csvd's service to 65536 or more",
        ),
        Some(limit) if limit < OPEN_FILES_GOOD => warning(
            format!("a process can open {limit} files at most"),
            "raise LimitNOFILE of csvd's service to 65536 or more, if many files are open at once",
        ),
        Some(limit) => passed(format!("a process can open {limit} files")),
        None => passed("no limit"),
    }
}

fn configured(configuration: &Configuration) -> Verdict {
    let path = configuration.path.display();
    if let Some(problem) = &configuration.problem {
        let next = format!("correct {path}; an empty file is enough if the defaults are suitable");
        return if configuration.missing {
            warning(problem.clone(), next)
        } else {
            failed(problem.clone(), next)
        };
    }
    let addr = match crate::address::of_node(&configuration.local) {
        Ok(addr) => addr,
        Err(error) => {
            return failed(error.to_string(), format!("set `addr` in the section [local] of {path}"));
        }
    };
    match UdpSocket::bind((addr, 0)) {
        Ok(_) => passed(format!("this is {} at {addr}", configuration.local.node)),
        Err(error) => failed(
            format!("{addr} is not an address of this host: {error}"),
            format!("correct `addr` in the section [local] of {path}, or assign the address to an interface"),
        ),
    }
}

/// The directory, or the nearest above it that is there.
fn existing(dir: &Path) -> PathBuf {
    dir.ancestors().find(|dir| dir.is_dir()).unwrap_or(Path::new("/")).to_owned()
}

fn free_space(dir: &Path) -> Verdict {
    let stat = match statvfs(dir) {
        Ok(stat) => stat,
        Err(error) => {
            return failed(
                format!("{} cannot be read: {error}", dir.display()),
                "repair or mount the file system",
            );
        }
    };
    let free = stat.blocks_available().saturating_mul(stat.fragment_size());
    let text = format!("{} MiB in {}", free / MIB, dir.display());
    let next = "free up space: a node stops if its database runs out of space";
    match free {
        0..FREE_BYTES_MIN => failed(text, next),
        FREE_BYTES_MIN..FREE_BYTES_GOOD => warning(text, next),
        FREE_BYTES_GOOD.. => passed(text),
    }
}

fn fsync(dir: &Path) -> Verdict {
    match sync_times(dir) {
        Ok(times) => judge_fsync(&times),
        Err(error) => failed(
            format!("cannot write a file in {}: {error}", dir.display()),
            "repair or mount the file system",
        ),
    }
}

/// Appends and syncs, as the database does; shortest first.
fn sync_times(dir: &Path) -> io::Result<Vec<Duration>> {
    let path = dir.join(format!(".csvctl-validate-{}", std::process::id()));
    let mut file = OpenOptions::new().write(true).create_new(true).mode(0o600).open(&path)?;
    let times = append_and_sync(&mut file);
    fs::remove_file(&path)?;
    times
}

fn append_and_sync(file: &mut File) -> io::Result<Vec<Duration>> {
    let mut times = Vec::new();
    let begun = Instant::now();
    while times.len() < SYNCS_MAX && begun.elapsed() < SYNCS_TIME_MAX {
        let at = Instant::now();
        file.write_all(&[0; 4096])?;
        file.sync_data()?;
        times.push(at.elapsed());
    }
    times.sort_unstable();
    Ok(times)
}

fn judge_fsync(times: &[Duration]) -> Verdict {
    let at =
        |percent: usize| times.get((times.len() * percent / 100).min(times.len().saturating_sub(1))).copied();
    let (Some(median), Some(p99), Some(most)) = (at(50), at(99), times.last()) else {
        return failed("no write could be synced", "check the disk of the state directory");
    };
    let ms = |time: Duration| time.as_secs_f64() * 1000.0;
    let text = format!(
        "median {:.2} ms, 99% {:.2} ms, maximum {:.2} ms in {} samples",
        ms(median),
        ms(p99),
        ms(*most),
        times.len()
    );
    let next = "put the state directory on a faster disk: every cluster change waits for it";
    graded(p99, [SYNC_GOOD, SYNC_MAX], text, next)
}

/// Ports that a node must have for itself, when it is in no cluster yet.
pub(super) fn ports_free(run: &mut Run, configuration: &Configuration, ports: &[(u16, &str)]) {
    for (port, what) in ports {
        let addr = configuration.local.addr.unwrap_or(std::net::Ipv4Addr::UNSPECIFIED.into());
        let verdict = match TcpListener::bind((addr, *port)) {
            Ok(_) => passed(format!("available for {what}")),
            Err(error) => failed(
                format!("needed for {what}: {error}"),
                format!(
                    "stop the process that uses the port (`ss -ltnp sport = :{port}`), or choose another port"
                ),
            ),
        };
        run.add("network", format!("TCP port {port}"), verdict);
    }
}

#[cfg(test)]
mod tests {
    use super::super::report::Outcome;
    use super::*;

    #[test]
    fn kernels_are_told_apart() {
        for (release, outcome) in [
            ("5.10.0-30-amd64", Outcome::Failed),
            ("6.1.0-49-amd64", Outcome::Failed),
            ("6.6.1+", Outcome::Warning),
            ("6.8.0-45-generic", Outcome::Warning),
            ("6.9.0", Outcome::Passed),
            ("7.0.0-rc1", Outcome::Passed),
            ("strange", Outcome::Warning),
        ] {
            assert_eq!(kernel(release).outcome, outcome, "{release}");
        }
    }

    #[test]
    fn what_is_wrong_is_said_with_what_to_do() {
        assert_eq!(version("/nonexistent/smbd", "-V", "samba", true).outcome, Outcome::Failed);
        assert_eq!(version("/nonexistent/fio", "-V", "fio", false).outcome, Outcome::Warning);
        assert!(version("/nonexistent/fio", "-V", "fio", false).next.unwrap().contains("package fio"));
        let unkept = ClockStatus { synchronised: false, error_us_max: 16_000_000 };
        assert_eq!(clock(Ok(unkept)).outcome, Outcome::Warning);
        assert_eq!(clock(Ok(ClockStatus { synchronised: true, error_us_max: 5 })).outcome, Outcome::Passed);
        assert_eq!(open_files(Some(1024)).outcome, Outcome::Failed);
        assert_eq!(open_files(None).outcome, Outcome::Passed);
        assert_eq!(io_uring(Some("2\n")).outcome, Outcome::Failed);
        assert_eq!(fsync(Path::new("/proc")).outcome, Outcome::Failed);
        let slow = [Duration::from_millis(3), Duration::from_millis(300)];
        assert_eq!(judge_fsync(&slow).outcome, Outcome::Warning);
        assert_eq!(judge_fsync(&[Duration::from_secs(2)]).outcome, Outcome::Failed);
        assert_eq!(judge_fsync(&[]).outcome, Outcome::Failed);
    }

    #[test]
    fn a_missing_state_directory_is_judged_by_what_is_above() {
        let dir = tempfile::tempdir().unwrap();
        assert_eq!(existing(&dir.path().join("a/b")), dir.path());
        assert_ne!(fsync(dir.path()).text, "");
        assert_eq!(fs::read_dir(dir.path()).unwrap().count(), 0, "nothing is left");
    }
}
