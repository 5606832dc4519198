//! Runs mkfs.ext4 or mkfs.xfs with everything that matters said on the command line or in a configuration of
//! our own, so that a distribution's defaults cannot bring in a feature that layouts do not stand.

use super::CreateError;
use crate::features::ToolTooOld;
use csv_ondisk::FsKind;
use csv_types::FS_BLOCK_BYTES;
use rustix::event::{PollFd, PollFlags, Timespec};
use rustix::process::{Pid, PidfdFlags};
use std::ffi::OsString;
use std::io::{Read as _, Seek as _, Write};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::Duration;
use tempfile::NamedTempFile;
use uuid::Uuid;

/// ext4 features that are not listed are off: no `inline_data` (data inside inodes cannot be lent), no
/// `bigalloc`, no quota, no encryption, no `orphan_file` (e2fsprogs before 1.47 does not know the word).
const MKE2FS_CONF: &str = "\
[defaults]
\tbase_features = sparse_super,large_file,filetype,resize_inode,dir_index,ext_attr
\tdefault_mntopts = acl,user_xattr
\tenable_periodic_fsck = 0
\tblocksize = 4096
\tinode_size = 256
\tinode_ratio = 16384
[fs_types]
\text4 = {
\t\tfeatures = has_journal,extent,huge_file,flex_bg,metadata_csum,64bit,dir_nlink,extra_isize
\t\tinode_size = 256
\t}
\tsmall = {
\t\tinode_ratio = 8192
\t}
\tbig = {
\t\tinode_ratio = 32768
\t}
\thuge = {
\t\tinode_ratio = 65536
\t}
";

/// Every optional feature of xfsprogs 7.2 besides `reflink` and `exchange`. Newer versions enable more by default, which
/// would lock out nodes with an older kernel or xfs_repair.
const XFS_FEATURES: [(&str, &str, &str); 12] = [
    // Ignores the host's file of defaults.
    ("-c", "defaults=", "/dev/null"),
    ("-m", "finobt=", "1"),
    ("-m", "inobtcount=", "1"),
    ("-m", "bigtime=", "1"),
    ("-m", "rmapbt=", "0"),
    ("-m", "metadir=", "0"),
    ("-i", "projid32bit=", "1"),
    ("-i", "sparse=", "1"),
    ("-i", "nrext64=", "0"),
    ("-n", "ftype=", "1"),
    ("-n", "parent=", "0"),
    ("-r", "zoned=", "0"),
];

/// Label of the file system, by which lsblk(8) and others tell it from one that may be mounted; packaging/69-csvfs.rules knows it.
const FS_LABEL: &str = "csv-volume";

/// Where administrators' programs lie, whatever the caller's PATH says.
const SBIN_DIRS: [&str; 3] = ["/usr/sbin", "/sbin", "/usr/local/sbin"];

pub(super) struct Mkfs<'a> {
    pub(super) lun: &'a Path,
    pub(super) fs: FsKind,
    pub(super) xfs_exchange: bool,
    pub(super) reflink: bool,
    pub(super) fs_bytes: u64,
    pub(super) logical_block_bytes: u32,
    pub(super) uuid: Uuid,
}

impl Mkfs<'_> {
    /// The program's name and where it lies.
    pub(super) fn program(&self) -> Result<(&'static str, PathBuf), CreateError> {
        let (program, package) = match self.fs {
            FsKind::Ext4 => ("mkfs.ext4", "e2fsprogs"),
            FsKind::Xfs => ("mkfs.xfs", "xfsprogs"),
        };
        match find_program(program) {
            Some(path) if self.xfs_exchange && !usage(&path).contains("exchange=") => {
                Err(CreateError::NoExchange { program })
            }
            Some(path) => Ok((program, path)),
            None => Err(CreateError::MkfsMissing { program, package }),
        }
    }

    pub(super) fn run(&self) -> Result<(), CreateError> {
        let (program, program_path) = self.program()?;
        let failed = |why: String| CreateError::MkfsFailed { program, why };
        let mut conf = NamedTempFile::new().map_err(|error| failed(format!("temporary file: {error}")))?;
        conf.write_all(MKE2FS_CONF.as_bytes()).map_err(|error| failed(format!("temporary file: {error}")))?;
        let args = match self.fs {
            FsKind::Ext4 => self.ext4_args(),
            FsKind::Xfs => self.xfs_args(&usage(&program_path)),
        };
        let output = Command::new(program_path)
            .args(args)
            .env("MKE2FS_CONFIG", conf.path())
            .env("LC_ALL", "C")
            .stdin(Stdio::null())
            .output()
            .map_err(|error| failed(error.to_string()))?;
        if output.status.success() {
            return Ok(());
        }
        let text = String::from_utf8_lossy(&output.stderr).trim().replace('\n', "; ");
        Err(failed(format!("{}: {text}", output.status)))
    }

    /// Inode tables and journal are written now and not in the background later, so that the first mount of
    /// a volume is as good as any other. Blocks are discarded first, which a thin LUN wants.
    fn ext4_args(&self) -> Vec<OsString> {
        let uuid = self.uuid.to_string();
        let mut args =
            strings(&["-F", "-q", "-t", "ext4", "-b", "4096", "-m", "0", "-O", "mmp", "-U", &uuid]);
        args.extend(strings(&["-L", FS_LABEL]));
        args.extend(strings(&["-E", "lazy_itable_init=0,lazy_journal_init=0"]));
        args.push(self.lun.into());
        args.push((self.fs_bytes / FS_BLOCK_BYTES).to_string().into());
        args
    }

    /// Every file inherits the copy-on-write extent size of one block, which also marks the volume as one for snapshots.
    fn xfs_args(&self, usage: &str) -> Vec<OsString> {
        let meta = format!("crc=1,reflink={},uuid={}", u8::from(self.reflink), self.uuid);
        let data = format!("size={}{}", self.fs_bytes, if self.reflink { ",cowextsize=1" } else { "" });
        let sector = format!("size={}", self.logical_block_bytes);
        let mut args = strings(&["-f", "-q", "-b", "size=4096", "-m", &meta, "-d", &data, "-s", &sector]);
        args.extend(strings(&["-L", FS_LABEL]));
        let exchange = ("-i", "exchange=", if self.xfs_exchange { "1" } else { "0" });
        // A mkfs.xfs refuses options that it does not know, and cannot enable their features either.
        for (section, option, value) in XFS_FEATURES.into_iter().chain([exchange]) {
            if usage.contains(option) {
                args.extend(strings(&[section, &format!("{option}{value}")]));
            }
        }
        args.push(self.lun.into());
        args
    }
}

/// Sets ext4's multiple-mount protection back, as after a clean unmount. Only when whoever had the file system mounted is
/// known to be fenced: the kernel then need not wait (11 s) to see for itself. `tune2fs(8)` replays the journal first.
///
/// # Errors
/// `tune2fs` is missing or refuses.
pub fn clear_mmp(device: &Path) -> std::io::Result<()> {
    let program = find_program("tune2fs").unwrap_or_else(|| "tune2fs".into());
    let output = Command::new(program).args(["-f", "-E", "clear_mmp"]).arg(device).output()?;
    if output.status.success() {
        return Ok(());
    }
    let text = String::from_utf8_lossy(&output.stderr).trim().replace('\n', "; ");
    Err(std::io::Error::other(format!(
        "tune2fs -E clear_mmp {}: {}: {text}",
        device.display(),
        output.status
    )))
}

/// What came of [`correct_ext4`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Corrected {
    /// There are no errors any more; the last line that e2fsck said.
    Yes(String),
    /// There are some that need somebody to decide; the last line that e2fsck said.
    No(String),
    /// It took too long and was ended.
    Late,
}

/// Reads all metadata, and corrects what can be corrected without asking anybody: `e2fsck -f -p`, which
/// replays the journal first. Ends it after `limit`; what it has done until then is good.
///
/// # Errors
/// `e2fsck` is missing, too old, or cannot be run.
pub fn correct_ext4(device: &Path, limit: Duration) -> std::io::Result<Corrected> {
    let program = find_program("e2fsck").unwrap_or_else(|| "e2fsck".into());
    let output = tempfile::tempfile()?;
    let mut child = Command::new(program)
        .args(["-f", "-p"])
        .arg(device)
        .env("LC_ALL", "C")
        .stdin(Stdio::null())
        .stdout(output.try_clone()?)
        .stderr(output.try_clone()?)
        .spawn()?;
    if !ends_within(&child, limit)? {
        child.kill()?;
        child.wait()?;
        // The killed e2fsck leaves its mark in the MMP block, and the kernel mounts nothing that has it.
        clear_mmp(device)?;
        return Ok(Corrected::Late);
    }
    let status = child.wait()?;
    let mut said = String::new();
    (&output).rewind()?;
    (&output).read_to_string(&mut said)?;
    if let Some(too_old) = ToolTooOld::find(FsKind::Ext4, &said).filter(|_| !status.success()) {
        return Err(std::io::Error::other(too_old));
    }
    let last = said.lines().last().unwrap_or_default().trim().to_owned();
    // e2fsck(8): 1 and 2 mean that errors were corrected.
    Ok(if matches!(status.code(), Some(0..=3)) { Corrected::Yes(last) } else { Corrected::No(last) })
}

pub(crate) fn ends_within(child: &Child, limit: Duration) -> std::io::Result<bool> {
    let pid = Pid::from_child(child);
    let pidfd = rustix::process::pidfd_open(pid, PidfdFlags::empty())?;
    let limit = Timespec::try_from(limit).map_err(std::io::Error::other)?;
    let mut events = [PollFd::new(&pidfd, PollFlags::IN)];
    Ok(rustix::io::retry_on_intr(|| rustix::event::poll(&mut events, Some(&limit)))? > 0)
}

/// What a mkfs says when it is run without arguments: its options.
fn usage(program: &Path) -> String {
    let said =
        Command::new(program).env("LC_ALL", "C").stdin(Stdio::null()).output().map(|output| output.stderr);
    String::from_utf8_lossy(&said.unwrap_or_default()).into_owned()
}

fn strings(words: &[&str]) -> Vec<OsString> {
    words.iter().map(OsString::from).collect()
}

pub(crate) fn find_program(program: &str) -> Option<PathBuf> {
    let mut path = std::env::var_os("PATH").unwrap_or_else(|| "/usr/bin".into());
    path.push(format!(":{}", SBIN_DIRS.join(":")));
    which::which_in(program, Some(path), "/").ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_feature_is_named_if_mkfs_knows_it() {
        let named = |usage, xfs_exchange| {
            let (lun, fs, uuid) = (Path::new("lun"), FsKind::Xfs, Uuid::nil());
            let mkfs =
                Mkfs { lun, fs, xfs_exchange, reflink: true, fs_bytes: 1, logical_block_bytes: 512, uuid };
            let args = mkfs.xfs_args(usage).join(std::ffi::OsStr::new(" ")).into_string().unwrap();
            args.split_once(FS_LABEL).unwrap().1.trim().to_owned()
        };
        assert_eq!(named("[-m rmapbt=0|1]", false), "-m rmapbt=0 lun");
        let newer = "[-m metadir=0|1] [-i exchange=0|1] [-n parent=0|1]";
        assert_eq!(named(newer, false), "-m metadir=0 -n parent=0 -i exchange=0 lun");
        assert_eq!(named(newer, true), "-m metadir=0 -n parent=0 -i exchange=1 lun");
    }
}
