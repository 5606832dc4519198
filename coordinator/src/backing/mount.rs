//! Mounting the volume's file system detached, and shutting it down.
//!
//! The superblock must be ours alone: `FSCONFIG_CMD_CREATE_EXCL` refuses one that another mount of this node uses,
//! ext4's mmp one that another node uses (the mount waits 11 s and more after an unclean end). The mount is never
//! attached, so nothing else can reach it; it ends with the last descriptor, hence with the process.

use super::descriptors::Descriptors;
use super::{BackingFs, INTERNAL_NAME, OrphanSet, errno, id_in};
use csv_lun::features::KernelTooOld;
use csv_lun::sys;
use csv_types::{FS_BLOCK_BYTES, FileId};
use parking_lot::Mutex;
use rustix::fs::{Mode, OFlags};
use rustix::io::Errno;
use rustix::mount::{
    FsMountFlags, FsOpenFlags, MountAttrFlags, fsconfig_create_exclusive, fsconfig_set_flag,
    fsconfig_set_string, fsmount, fsopen,
};
use std::fmt;
use std::os::fd::{AsFd, OwnedFd};
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, AtomicU64};

/// File system of a volume.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum FsKind {
    /// ext4.
    Ext4,
    /// XFS.
    Xfs,
}

impl FsKind {
    /// Name as the kernel knows it.
    #[must_use]
    pub fn name(self) -> &'static str {
        match self {
            FsKind::Ext4 => "ext4",
            FsKind::Xfs => "xfs",
        }
    }
}

impl fmt::Display for FsKind {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.name())
    }
}

/// Why the file system could not be mounted. `log` holds what the kernel said, in its words; it may be empty.
#[derive(Debug, thiserror::Error)]
pub enum MountError {
    /// The kernel lacks the file system.
    #[error("the kernel does not support {kind}: load or build its module")]
    NoSuchFs {
        /// What was asked for.
        kind: FsKind,
    },
    /// Not a block device.
    #[error("{device} is not a block device: specify the LUN's device node, or a loop device for a file")]
    NotBlockDevice {
        /// The path.
        device: PathBuf,
    },
    /// No access to the device at all.
    #[error("cannot open {device}: {errno}")]
    Device {
        /// The path.
        device: PathBuf,
        /// Of the open.
        errno: Errno,
    },
    /// Mounted or claimed on this node.
    #[error(
        "{device} is in use on this node: unmount it, or stop what holds it (a file system, multipath or LVM) {log}"
    )]
    InUseHere {
        /// The path.
        device: PathBuf,
        /// Kernel's words.
        log: String,
    },
    /// Multiple-mount protection saw another node.
    #[error(
        "{device} is mounted on another node (ext4 mmp): make sure that the previous coordinator is down or \
         fenced, then try again {log}"
    )]
    InUseElsewhere {
        /// The path.
        device: PathBuf,
        /// Kernel's words.
        log: String,
    },
    /// The journal holds changes and the mount may not write.
    #[error(
        "{device}: the journal needs recovery, which a read-only mount cannot perform: mount it read-write once {log}"
    )]
    NeedsRecovery {
        /// The path.
        device: PathBuf,
        /// Kernel's words.
        log: String,
    },
    /// No such file system there, or one with options that this cannot serve.
    #[error(
        "{device} holds no {kind} file system that this kernel can mount: read the kernel log, then take the volume offline and run `csvctl volume check` {log}"
    )]
    NotFormatted {
        /// The path.
        device: PathBuf,
        /// What was asked for.
        kind: FsKind,
        /// Kernel's words.
        log: String,
    },
    /// The file system has features that this kernel lacks.
    #[error("cannot mount {device}: {why} {log}")]
    KernelTooOld {
        /// The path.
        device: PathBuf,
        /// The features, and what to do.
        why: KernelTooOld,
        /// The kernel's messages.
        log: String,
    },
    /// The file system is damaged.
    #[error(
        "{device}: the {kind} file system is damaged: take the volume offline and run `csvctl volume repair` {log}"
    )]
    Damaged {
        /// The path.
        device: PathBuf,
        /// What was asked for.
        kind: FsKind,
        /// Kernel's words.
        log: String,
    },
    /// Made by other means than `csvctl volume create`.
    #[error(
        "{device} has a file system with a block size of {block_bytes} bytes, but a volume requires \
         {FS_BLOCK_BYTES}: copy its files to a volume on another LUN"
    )]
    BlockSize {
        /// The path.
        device: PathBuf,
        /// What it has.
        block_bytes: u64,
    },
    /// Mounted, but not usable for us.
    #[error("{device}: {step} failed with {errno}")]
    Setup {
        /// The path.
        device: PathBuf,
        /// What was tried.
        step: &'static str,
        /// Of that step.
        errno: Errno,
    },
    /// Anything else.
    #[error("cannot mount {device} as {kind}: {errno} {log}")]
    Other {
        /// The path.
        device: PathBuf,
        /// What was asked for.
        kind: FsKind,
        /// Of the mount.
        errno: Errno,
        /// Kernel's words.
        log: String,
    },
}

impl BackingFs {
    /// Mounts the file system of `device`. With `read_only` ext4 writes nothing to the LUN; XFS recovers a
    /// dirty log and stamps its superblock all the same, unless the device itself cannot be written.
    ///
    /// # Errors
    /// See [`MountError`]. Nothing stays mounted.
    pub fn mount(device: &Path, kind: FsKind, read_only: bool) -> std::result::Result<BackingFs, MountError> {
        check_device(device, kind, read_only)?;
        let (mount, has_quotas) = mount_with_quotas_if_needed(device, kind, read_only)?;
        let setup = |step: &'static str| {
            let device = device.to_owned();
            move |errno| MountError::Setup { device, step, errno }
        };
        // fsmount gives an O_PATH descriptor, which open_by_handle_at does not take.
        let flags = OFlags::RDONLY | OFlags::DIRECTORY | OFlags::CLOEXEC;
        let root_dir =
            rustix::fs::openat(&mount, c".", flags, Mode::empty()).map_err(setup("opening the root"))?;
        let (fds, root) =
            Descriptors::new(root_dir, read_only).map_err(setup("reading the root's handle"))?;
        let root_dir = &fds.root_dir;
        let statvfs = rustix::fs::fstatvfs(root_dir).map_err(setup("statfs"))?;
        if statvfs.f_bsize != FS_BLOCK_BYTES {
            return Err(MountError::BlockSize { device: device.to_owned(), block_bytes: statvfs.f_bsize });
        }
        let block_bytes =
            u32::try_from(statvfs.f_bsize).map_err(|_| Errno::INVAL).map_err(setup("statfs"))?;
        let reflink = super::reflink::State::probe(root_dir, kind).map_err(setup("checking for reflink"))?;
        let projects =
            super::projects::State::load(root_dir, has_quotas).map_err(setup("reading the subvolumes"))?;
        let mut fs = BackingFs {
            kind,
            root,
            csvfs_dir: FileId::default(),
            orphans_dir: FileId::default(),
            alive: None,
            block_bytes,
            fds,
            journaled: Mutex::default(),
            new_times: parking_lot::Mutex::default(),
            orphans: Mutex::new(OrphanSet::default()),
            intents: super::intent_log::IntentLog::default(),
            name_changes: super::name_changes::NameChanges::default(),
            allocation_commit: super::shared_commit::SharedCommit::default(),
            no_write_zeroes: AtomicBool::new(false),
            zeroed: Mutex::default(),
            reflink,
            reserve: super::reserve::Reserve::new(kind),
            projects,
            settled: AtomicU64::new(0),
            change_times: Default::default(),
            latch: super::latch::Latch::default(),
            damage: super::Damage::new(device).into(),
        };
        match fs.internal_subdir(root, INTERNAL_NAME) {
            Ok(dir) => fs.csvfs_dir = dir,
            Err(Errno::ROFS | Errno::NOENT) if read_only => return Ok(fs),
            Err(errno) => return Err(setup("creating /.csvfs")(errno)),
        }
        match fs.internal_subdir(fs.csvfs_dir, b"orphans") {
            Ok(dir) => fs.orphans_dir = dir,
            Err(Errno::ROFS | Errno::NOENT) if read_only => return Ok(fs),
            Err(errno) => return Err(setup("creating /.csvfs/orphans")(errno)),
        }
        fs.orphans().load().map_err(setup("reading /.csvfs/orphans"))?;
        if !read_only {
            match fs.heartbeat().prepare_alive() {
                Ok(alive) => fs.alive = Some(alive),
                // A full volume must be mounted all the same, or nobody could make room on it.
                Err(Errno::NOSPC | Errno::DQUOT) => {
                    tracing::warn!(device = %device.display(), "no space for /.csvfs/alive");
                }
                Err(errno) => return Err(setup("creating /.csvfs/alive")(errno)),
            }
        }
        Ok(fs)
    }

    /// As a power cut: nothing that is dirty reaches the LUN any more, every later operation fails with EIO.
    ///
    /// # Errors
    /// The errno of the shutdown call.
    pub fn crash(&self) -> super::Result<()> {
        sys::fs_shutdown(&self.fds.root_dir, sys::SHUTDOWN_NOLOGFLUSH).map_err(errno)?;
        self.space().empty_store();
        self.fds.close_all();
        Ok(())
    }

    /// A directory of ours, made with mode 0700 when it is not there.
    pub(crate) fn internal_subdir(&self, parent: FileId, name: &[u8]) -> super::Result<FileId> {
        match self.names().internal_mkdir(parent, name, 0o700) {
            Ok(attr) => id_in(attr.file),
            Err(Errno::EXIST | Errno::ROFS) => id_in(self.names().internal_lookup(parent, name)?.file),
            Err(errno) => Err(errno),
        }
    }
}

/// What can be told before the kernel is asked, which would only say EBUSY or EINVAL.
fn check_device(device: &Path, kind: FsKind, read_only: bool) -> std::result::Result<(), MountError> {
    let failed = |errno| MountError::Device { device: device.to_owned(), errno };
    let flags = OFlags::RDONLY | OFlags::CLOEXEC | OFlags::NONBLOCK;
    let fd = rustix::fs::open(device, flags, Mode::empty()).map_err(failed)?;
    let stat = rustix::fs::fstat(&fd).map_err(failed)?;
    if rustix::fs::FileType::from_raw_mode(stat.st_mode) != rustix::fs::FileType::BlockDevice {
        return Err(MountError::NotBlockDevice { device: device.to_owned() });
    }
    // On a block device O_EXCL without O_CREAT claims it, and fails if a mount of this node has claimed it.
    match rustix::fs::open(device, flags | OFlags::EXCL, Mode::empty()) {
        Ok(_claimed) => {}
        Err(Errno::BUSY) => {
            return Err(MountError::InUseHere { device: device.to_owned(), log: String::new() });
        }
        Err(errno) => return Err(failed(errno)),
    }
    if read_only && kind == FsKind::Ext4 && ext4_needs_recovery(&fd).map_err(failed)? {
        return Err(MountError::NeedsRecovery { device: device.to_owned(), log: String::new() });
    }
    Ok(())
}

/// A read-only ext4 mount would replay the journal all the same, and so write to the LUN.
fn ext4_needs_recovery(device: &OwnedFd) -> super::Result<bool> {
    const SUPERBLOCK_OFFSET: u64 = 1024;
    const MAGIC: [u8; 2] = [0x53, 0xef];
    const INCOMPAT_RECOVER: u8 = 0x04;
    let mut superblock = [0_u8; 1024];
    let read = rustix::io::pread(device, &mut superblock[..], SUPERBLOCK_OFFSET)?;
    Ok(read == superblock.len()
        && superblock[0x38..0x3a] == MAGIC
        && superblock[0x60] & INCOMPAT_RECOVER != 0)
}

fn mount_with_quotas_if_needed(
    device: &Path,
    kind: FsKind,
    read_only: bool,
) -> std::result::Result<(OwnedFd, bool), MountError> {
    let create = |with_quotas| create_mount(device, kind, read_only, with_quotas);
    if kind == FsKind::Xfs && !read_only {
        super::projects::mount_xfs(device, create)
    } else {
        Ok((create(false)?, false))
    }
}

fn create_mount(
    device: &Path,
    kind: FsKind,
    read_only: bool,
    with_quotas: bool,
) -> std::result::Result<OwnedFd, MountError> {
    let context = fsopen(kind.name(), FsOpenFlags::FSOPEN_CLOEXEC).map_err(|errno| match errno {
        Errno::NODEV => MountError::NoSuchFs { kind },
        errno => MountError::Other { device: device.to_owned(), kind, errno, log: String::new() },
    })?;
    let configure = || {
        fsconfig_set_string(&context, c"source", device)?;
        if kind == FsKind::Ext4 {
            // Journaled data never has a place that could be granted.
            fsconfig_set_string(&context, c"data", c"ordered")?;
        }
        if kind == FsKind::Xfs {
            // A volume that was made of a copy of another one has the UUID of that one, which may be mounted here as well.
            fsconfig_set_flag(&context, c"nouuid")?;
        }
        if read_only {
            fsconfig_set_flag(&context, c"ro")?;
        }
        if with_quotas {
            fsconfig_set_flag(&context, c"prjquota")?;
        }
        fsconfig_create_exclusive(&context)
    };
    configure().map_err(|errno| explain(errno, device, kind, read_only, kernel_log(&context)))?;
    let mut attrs = MountAttrFlags::MOUNT_ATTR_NODEV
        | MountAttrFlags::MOUNT_ATTR_NOSUID
        | MountAttrFlags::MOUNT_ATTR_NOEXEC
        | MountAttrFlags::MOUNT_ATTR_NOATIME
        | MountAttrFlags::MOUNT_ATTR_NOSYMFOLLOW;
    if read_only {
        attrs |= MountAttrFlags::MOUNT_ATTR_RDONLY;
    }
    fsmount(&context, FsMountFlags::FSMOUNT_CLOEXEC, attrs)
        .map_err(|errno| explain(errno, device, kind, read_only, kernel_log(&context)))
}

fn explain(errno: Errno, device: &Path, kind: FsKind, read_only: bool, log: String) -> MountError {
    let device = device.to_owned();
    match errno {
        Errno::NOTBLK => MountError::NotBlockDevice { device },
        // The claim of the device succeeded a moment ago, so it is another node that has it.
        Errno::BUSY if kind == FsKind::Ext4 => MountError::InUseElsewhere { device, log },
        Errno::BUSY => MountError::InUseHere { device, log },
        Errno::ROFS if read_only => MountError::NeedsRecovery { device, log },
        Errno::INVAL => match KernelTooOld::find(
            &device,
            if kind == FsKind::Xfs { csv_ondisk::FsKind::Xfs } else { csv_ondisk::FsKind::Ext4 },
        ) {
            Some(why) => MountError::KernelTooOld { device, why, log },
            None => MountError::NotFormatted { device, kind, log },
        },
        // EUCLEAN and EBADMSG are what both file systems call corruption and bad checksums.
        Errno::UCLEAN | Errno::BADMSG => MountError::Damaged { device, kind, log },
        errno => MountError::Other { device, kind, errno, log },
    }
}

/// What the kernel has written into the context: one message per read, each with a letter for its level in front.
fn kernel_log(context: impl AsFd) -> String {
    const MESSAGES_MAX: usize = 32;
    let mut lines = Vec::new();
    let mut buf = [0_u8; 1024];
    while lines.len() < MESSAGES_MAX {
        match rustix::io::read(&context, &mut buf[..]) {
            Ok(read) if read > 0 => lines.push(String::from_utf8_lossy(&buf[..read]).trim_end().to_owned()),
            Ok(_) | Err(_) => break,
        }
    }
    if lines.is_empty() { String::new() } else { format!("(kernel: {})", lines.join("; ")) }
}
