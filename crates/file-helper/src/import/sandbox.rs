//! A thread with its own mount and network namespaces, in which the source is inspected and qemu-img runs. It has no network, and
//! sees only:
//!
//! * the source's directory under its usual path, read-only and without devices or nested mounts;
//! * the VMDK descriptors in that directory as QEMU can read them;
//! * the new image as [`TARGET`];
//! * qemu-img as [`PROGRAM`], and the system's libraries, read-only;
//! * `/dev/null`, on which QEMU tests for file locks.
//!
//! Landlock is not used, because distributions can disable it, and older versions of it do not restrict sockets.

use super::Location;
use super::partial::Partial;
use anyhow::{Context, ensure};
use nix::sched::{CloneFlags, unshare};
use rustix::fs::{Mode, OFlags};
use rustix::io::Errno;
use rustix::mount::{MountFlags, MountPropagationFlags, UnmountFlags};
use rustix::thread::CapabilitySet;
use std::fs::{self, File};
use std::os::fd::AsRawFd;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

pub(super) const PROGRAM: &str = "/.qemu-img";
pub(super) const TARGET: &str = "/.target";
const LIBRARIES: [&str; 7] =
    ["/lib", "/lib64", "/usr/lib", "/usr/lib64", "/usr/local/lib", "/usr/local/lib64", "/etc/ld.so.cache"];
/// The new root is assembled on top of this directory, which every host has.
const STAGING: &str = "/dev";
const READ_ONLY: MountFlags = MountFlags::RDONLY.union(MountFlags::NODEV);

/// Runs `work` in the sandbox. Its working directory is that of the source.
pub(super) fn run<T: Send>(
    source: &Location,
    target: &Partial<'_>,
    work: impl FnOnce() -> anyhow::Result<T> + Send,
) -> anyhow::Result<T> {
    let program = find_program()?;
    ensure!(
        source.directory_path.parent().is_some(),
        "the source is in /, from where it could refer to any file; move it to a directory of its own"
    );
    let confined = || {
        enter(&program, source, target).context("cannot create the sandbox for qemu-img (requires root)")?;
        work()
    };
    std::thread::scope(|scope| scope.spawn(confined).join())
        .unwrap_or_else(|panic| std::panic::resume_unwind(panic))
}

fn find_program() -> anyhow::Result<PathBuf> {
    let search_path = std::env::var_os("PATH").unwrap_or_else(|| "/usr/bin".into());
    which::which_in("qemu-img", Some(search_path), "/")
        .ok()
        .context("qemu-img is not installed; install the package qemu-utils or qemu-img")
}

fn enter(program: &Path, source: &Location, target: &Partial<'_>) -> anyhow::Result<()> {
    unshare(CloneFlags::CLONE_FS | CloneFlags::CLONE_NEWNS | CloneFlags::CLONE_NEWNET)?;
    rustix::mount::mount_change("/", MountPropagationFlags::PRIVATE | MountPropagationFlags::REC)?;

    // All are opened before the staging directory is covered.
    let mut binds = Vec::new();
    for path in LIBRARIES.map(Path::new).into_iter().filter(|path| path.exists()) {
        binds.push((open(path)?, path, READ_ONLY));
    }
    let directory = source.directory_path.as_path();
    binds.extend([
        (reopen(&source.directory, directory)?, directory, READ_ONLY),
        (reopen(target.file(), &target.path())?, Path::new(TARGET), MountFlags::NODEV),
        (open(program)?, Path::new(PROGRAM), READ_ONLY),
        (open(Path::new("/dev/null"))?, Path::new("/dev/null"), MountFlags::empty()),
    ]);
    rustix::mount::mount("sandbox", STAGING, "tmpfs", MountFlags::NODEV, c"mode=755")?;
    for (from, to, flags) in binds {
        bind(&from, to, flags).with_context(|| format!("cannot mount {}", to.display()))?;
    }
    cover_descriptors(&Path::new(STAGING).join(directory.strip_prefix("/")?))?;
    rustix::mount::mount_remount(STAGING, MountFlags::BIND | READ_ONLY, "")?;

    // Unlike chroot(2), this releases the other mounts, which would keep their volumes busy. See pivot_root(2) for the idiom.
    rustix::process::chdir(STAGING)?;
    rustix::process::pivot_root(".", ".")?;
    rustix::mount::unmount(".", UnmountFlags::DETACH)?;
    rustix::process::chdir(directory)?;
    Ok(drop_privileges()?)
}

/// Mounts a converted copy over each descriptor that has another encoding or Windows paths.
fn cover_descriptors(directory: &Path) -> anyhow::Result<()> {
    for (number, entry) in directory.read_dir()?.enumerate() {
        let entry = entry?;
        let (path, copy) = (entry.path(), Path::new(STAGING).join(format!(".descriptor-{number}")));
        let is_vmdk = path.extension().is_some_and(|extension| extension.eq_ignore_ascii_case("vmdk"));
        if is_vmdk
            && entry.file_type()?.is_file()
            && let Some(text) = super::descriptor::replacement(&path)
        {
            fs::write(&copy, text)?;
            rustix::mount::mount_bind(&copy, &path)?;
            rustix::mount::mount_remount(&path, MountFlags::BIND | READ_ONLY, "")?;
        }
    }
    Ok(())
}

fn open(path: &Path) -> anyhow::Result<File> {
    let handle = rustix::fs::open(path, OFlags::PATH | OFlags::CLOEXEC, Mode::empty());
    Ok(handle.with_context(|| format!("cannot open {}", path.display()))?.into())
}

/// A file that was opened in another mount namespace cannot be mounted in this one.
fn reopen(file: &File, path: &Path) -> anyhow::Result<File> {
    let identity = |file: &File| file.metadata().map(|metadata| (metadata.dev(), metadata.ino()));
    let handle = open(path)?;
    ensure!(identity(&handle)? == identity(file)?, "{} was replaced during the import", path.display());
    Ok(handle)
}

fn bind(from: &File, to: &Path, flags: MountFlags) -> anyhow::Result<()> {
    let to = Path::new(STAGING).join(to.strip_prefix("/")?);
    if from.metadata()?.is_dir() {
        fs::create_dir_all(&to)?;
    } else if !to.exists() {
        to.parent().map(fs::create_dir_all).transpose()?;
        File::create_new(&to)?;
    }
    rustix::mount::mount_bind(format!("/proc/thread-self/fd/{}", from.as_raw_fd()), &to)?;
    Ok(rustix::mount::mount_remount(&to, MountFlags::BIND | MountFlags::NOSUID | flags, "")?)
}

/// Leaves qemu-img only the capability to read images that belong to other users.
fn drop_privileges() -> rustix::io::Result<()> {
    let all = (0..u64::BITS).map(|bit| CapabilitySet::from_bits_retain(1 << bit));
    for capability in all.filter(|capability| *capability != CapabilitySet::DAC_OVERRIDE) {
        match rustix::thread::remove_capability_from_bounding_set(capability) {
            // The kernel does not have this capability.
            Ok(()) | Err(Errno::INVAL) => {}
            Err(error) => return Err(error),
        }
    }
    rustix::thread::set_no_new_privs(true)
}
