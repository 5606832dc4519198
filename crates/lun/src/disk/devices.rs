//! The three devices of a disk: making and finding them, and switching between the two ways.

use crate::sys::mapper::{Mapped, Target};
use crate::sys::raw;
use csv_types::LunOffset;
use rustix::fs::{major, minor};
use rustix::io::Errno;
use std::fs::{self, File};
use std::io;
use std::os::fd::AsFd;
use std::os::unix::fs::{MetadataExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

const SECTOR_BYTES: u64 = 512;
const UUID_PREFIX: &str = "CSVFS-";
/// The lower device has the name and UUID of the upper one, and this behind them.
const LOWER: &str = "-extents";
/// By these numbers udev knows the loop devices that it must not look into (packaging/60-csvfs.rules).
const LOOP_NUMBERS: std::ops::Range<usize> = 7000..8000;
const LOOP_MAJOR: u32 = 7;
/// For csvfs to grow a disk. It checks twice per second, unless it is waiting for layouts.
const GROW_LIMIT: Duration = Duration::from_secs(60);
const GROW_POLL: Duration = Duration::from_millis(50);

/// Bytes of an image that lie in one piece on the LUN, in whole blocks.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Run {
    /// Where the first byte lies.
    pub at: LunOffset,
    /// Length, in bytes.
    pub len: u64,
}

/// What a disk has sent straight to the LUN since it was attached.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct IoCounts {
    pub reads: u64,
    pub read_bytes: u64,
    pub writes: u64,
    pub write_bytes: u64,
    /// The time of all reads together.
    pub read_ms: u64,
    pub write_ms: u64,
}

/// A disk that is attached on this node. Unless said otherwise, methods fail with the device-mapper's errno, which is ENXIO once the
/// disk is detached.
#[derive(Debug, Clone)]
pub struct Disk {
    name: String,
    upper: Part,
    lower: Part,
    loop_device: u64,
    /// Inode number of the image.
    pub inode: u64,
    /// Size, in bytes.
    pub bytes: u64,
}

#[derive(Debug, Clone)]
struct Part {
    mapped: Mapped,
    device: u64,
}

impl Part {
    fn find(uuid: String) -> io::Result<Part> {
        let mapped = Mapped { uuid };
        Ok(Part { device: mapped.status()?.device, mapped })
    }

    fn make(name: &str, uuid: String, target: Target) -> io::Result<Part> {
        Mapped { uuid: uuid.clone() }.create(name)?;
        let part = Part::find(uuid)?;
        part.mapped.replace(&[target]).inspect_err(|_| drop(part.mapped.remove()))?;
        Ok(part)
    }

    fn node(&self) -> PathBuf {
        format!("/dev/dm-{}", minor(self.device)).into()
    }
}

impl Disk {
    /// The disks of a volume, or of all. There are none where the kernel has no device-mapper.
    ///
    /// # Errors
    /// sysfs or the device-mapper cannot be asked, so that there may be some.
    pub fn all(volume: Option<&str>) -> io::Result<Vec<Disk>> {
        let mut disks = Vec::new();
        for (name, uuid) in mapped_devices()? {
            if let Some(inode) = inode_in(&name, volume) {
                disks.extend(unless_gone(Disk::find(name, uuid, inode))?);
            }
        }
        disks.sort_by(|a, b| a.name.cmp(&b.name));
        Ok(disks)
    }

    fn find(name: String, uuid: String, inode: u64) -> io::Result<Disk> {
        let (lower, upper) = (Part::find(format!("{uuid}{LOWER}"))?, Part::find(uuid)?);
        // One that is being made has no table yet.
        let loop_device =
            upper.mapped.below()?.into_iter().find(|device| is_loop(*device)).ok_or(Errno::NXIO)?;
        let bytes = size_of(upper.device)?;
        Ok(Disk { name, upper, lower, loop_device, inode, bytes })
    }

    /// Makes the devices of an image that has none, with the fallback table. They keep `image` open.
    pub(super) fn make(volume: &str, image: &File, block_bytes: u32) -> io::Result<Disk> {
        let meta = image.metadata()?;
        let (inode, bytes) = (meta.ino(), meta.len());
        let (name, uuid) =
            (name_of(volume, inode), format!("{UUID_PREFIX}{}", uuid::Uuid::new_v4().simple()));
        // The loop device goes with its last user.
        let open_loop = make_loop(image, block_bytes)?;
        let loop_device = open_loop.metadata()?.rdev();
        // A discard would make a hole, and an image with holes has no direct table.
        fs::write(sysfs(loop_device).join("queue/discard_max_bytes"), "0")?;
        let lower =
            Part::make(&format!("{name}{LOWER}"), format!("{uuid}{LOWER}"), linear(loop_device, 0, bytes))?;
        // So does the lower one, also when this process dies here.
        let _open_lower = File::open(lower.node());
        lower.mapped.remove_at_last_close()?;
        let upper = Part::make(&name, uuid, two_paths([lower.device, loop_device], bytes))?;
        let disk = Disk { name, upper, lower, loop_device, inode, bytes };
        disk.fall_back()?;
        Ok(disk)
    }

    /// Removes what somebody has left who died while he made the devices of an image that has no disk.
    pub(super) fn remove_unfinished(volume: &str, inode: u64) -> io::Result<()> {
        let upper = name_of(volume, inode);
        let left = mapped_devices()?.into_iter().filter(|(name, _)| name.trim_end_matches(LOWER) == upper);
        left.map(|(_, uuid)| Mapped { uuid })
            .try_for_each(|part| unless_gone(part.remove_at_last_close()).map(drop))
    }

    /// Tells this disk from every other one, also from a later one of the same image.
    #[must_use]
    pub fn uuid(&self) -> &str {
        &self.upper.mapped.uuid
    }

    /// Its path, which is the same on every node.
    #[must_use]
    pub fn path(&self) -> PathBuf {
        Path::new("/dev/mapper").join(&self.name)
    }

    /// What [`Disk::path`] leads to on this node.
    #[must_use]
    pub fn node(&self) -> PathBuf {
        self.upper.node()
    }

    /// The path that the image has now; empty when the disk is gone.
    #[must_use]
    pub fn image(&self) -> PathBuf {
        attribute(self.loop_device, "loop/backing_file").unwrap_or_default().into()
    }

    /// Makes sure that [`Disk::path`] is there: udev takes a moment for that, and not every machine has one.
    pub fn link(&self) -> io::Result<()> {
        let new = Path::new("/dev/mapper").join(format!(".{}-{}", self.uuid(), std::process::id()));
        std::os::unix::fs::symlink(format!("../dm-{}", minor(self.upper.device)), &new)?;
        fs::rename(new, self.path())
    }

    /// Opens it for reading and writing past the page cache. It is detached when it is closed for the last time.
    pub fn open_once(&self) -> io::Result<File> {
        let file = File::options().read(true).write(true).custom_flags(libc::O_DIRECT).open(self.node());
        self.upper.mapped.remove_at_last_close()?;
        file
    }

    /// Removes its devices. Fails with EBUSY while somebody has it open.
    pub fn detach(&self) -> io::Result<()> {
        self.upper.mapped.remove()?;
        // udev may have been faster.
        let _was_there = fs::remove_file(self.path());
        Ok(())
    }

    /// Has some program it open?
    pub fn is_open(&self) -> io::Result<bool> {
        Ok(self.upper.mapped.status()?.opens > 0)
    }

    /// Was it opened by [`Disk::open_once`]?
    pub(super) fn is_going(&self) -> io::Result<bool> {
        Ok(self.upper.mapped.status()?.is_going)
    }

    /// Is it certainly detached?
    #[must_use]
    pub fn is_gone(&self) -> bool {
        matches!(unless_gone(self.upper.mapped.status()), Ok(None))
    }

    /// Does its fallback lead to that file, and not into a mount that has ended?
    pub(super) fn stands_on(&self, image: &fs::Metadata) -> bool {
        let info = self.open_loop().and_then(|open| raw::loop_info(open.as_fd()));
        info.is_ok_and(|info| (info.lo_device, info.lo_inode) == (image.dev(), image.ino()))
    }

    fn open_loop(&self) -> io::Result<File> {
        let name = sysfs(self.loop_device).canonicalize().unwrap_or_default();
        File::open(Path::new("/dev").join(name.file_name().unwrap_or_default()))
    }

    /// Has csvfs grow the disk after its image has grown to `bytes`, and waits for that. The larger loop device is the request.
    pub fn request_size(&self, bytes: u64) -> io::Result<()> {
        raw::update_loop_size(self.open_loop()?.as_fd())?;
        let began = Instant::now();
        while size_of(self.upper.device)? < bytes {
            if began.elapsed() > GROW_LIMIT {
                return Err(io::Error::other(
                    "the image has grown, but its block device has not; if this node runs csvfs from an earlier release, run \
                     `csvctl volume renew`, and then repeat the command",
                ));
            }
            std::thread::sleep(GROW_POLL);
        }
        Ok(())
    }

    /// Whether [`Disk::request_size`] waits for [`Disk::grow`].
    #[must_use]
    pub fn must_grow(&self) -> bool {
        size_of(self.loop_device).is_ok_and(|bytes| bytes > self.bytes)
    }

    /// Grows the disk to the size of its loop device, and leaves it on the fallback. It waits for I/O that goes through csvfs, so the
    /// caller must hold nothing.
    pub fn grow(&mut self) -> io::Result<()> {
        let bytes = size_of(self.loop_device)?;
        self.lower.mapped.replace(&[linear(self.loop_device, 0, bytes)])?;
        self.upper.mapped.replace(&[two_paths([self.lower.device, self.loop_device], bytes)])?;
        self.bytes = bytes;
        self.fall_back()
    }

    /// Its smallest I/O, in bytes.
    pub fn block_bytes(&self) -> io::Result<u32> {
        attribute(self.upper.device, "queue/logical_block_size")?.parse().map_err(io::Error::other)
    }

    /// Does its I/O go straight to the LUN? Not any more after one has failed there.
    pub fn is_direct(&self) -> io::Result<bool> {
        Ok(is_active(&self.upper.mapped.target_status()?, self.lower.device))
    }

    /// Do flushes reach the LUN under a direct table? The kernel completes them itself for a LUN without a volatile write cache.
    pub fn sends_flushes(&self) -> io::Result<bool> {
        Ok(attribute(self.lower.device, "queue/write_cache")? != "write through")
    }

    /// Reads the counts of the lower device (the kernel's Documentation/block/stat.rst).
    pub fn counts(&self) -> io::Result<IoCounts> {
        let text = attribute(self.lower.device, "stat")?;
        let field = |at| text.split_whitespace().nth(at).and_then(|field| field.parse().ok()).unwrap_or(0);
        Ok(IoCounts {
            reads: field(0),
            read_bytes: field(2) * SECTOR_BYTES,
            writes: field(4),
            write_bytes: field(6) * SECTOR_BYTES,
            read_ms: field(3),
            write_ms: field(7),
        })
    }

    /// Lets I/O through csvfs again: the kernel gives a path up at its first error.
    pub fn mend_fallback(&self) -> io::Result<()> {
        self.upper.mapped.message(&format!("reinstate_path {}", numbers(self.loop_device)))
    }

    /// Comes before [`Disk::go_direct`], while the caller holds nothing: it may wait for I/O that goes through csvfs. That or
    /// [`Disk::fall_back`] has to follow.
    pub fn prepare_direct(&self) -> io::Result<()> {
        self.lower.mapped.suspend()
    }

    /// Sends I/O to these runs of the LUN with that device number, until [`Disk::fall_back`] has succeeded; so it may be after an
    /// error too. Fails with EBUSY when the LUN is mounted or claimed.
    pub fn go_direct(&self, lun: u64, runs: &[Run]) -> io::Result<()> {
        let table: Vec<Target> = runs.iter().map(|run| linear(lun, run.at.0, run.len)).collect();
        self.lower.mapped.replace(&table)?;
        self.upper.mapped.message(&format!("reinstate_path {}", numbers(self.lower.device)))?;
        self.upper.mapped.message("switch_group 1")
    }

    /// Sends I/O through csvfs. When it succeeds, none is on its way to the LUN. It waits for the LUN only, and makes no error of a disk
    /// that is gone.
    pub fn fall_back(&self) -> io::Result<()> {
        let switch = || {
            self.mend_fallback()?;
            self.upper.mapped.message(&format!("fail_path {}", numbers(self.lower.device)))?;
            if self.lower.mapped.status()?.is_suspended || self.lower.mapped.below()? != [self.loop_device] {
                self.lower.mapped.replace(&[linear(self.loop_device, 0, self.bytes)])?;
            }
            Ok(())
        };
        switch().or_else(|error| if self.is_gone() { end_orphan(&self.lower.mapped) } else { Err(error) })
    }
}

/// Takes the direct tables away that a csvfs has left, and returns the disks of its volume.
///
/// # Errors
/// Some may still write the LUN.
pub fn fall_back_all(volume: &str) -> io::Result<Vec<Disk>> {
    let disks = Disk::all(Some(volume))?;
    // One that fails is no reason to leave the others.
    let mut outcomes: Vec<io::Result<()>> = disks.iter().map(Disk::fall_back).collect();
    for (name, uuid) in mapped_devices()? {
        let is_known = disks.iter().any(|disk| disk.lower.mapped.uuid == uuid);
        if !is_known && name.strip_suffix(LOWER).and_then(|name| inode_in(name, Some(volume))).is_some() {
            outcomes.push(end_orphan(&Mapped { uuid }));
        }
    }
    outcomes.into_iter().collect::<io::Result<()>>().map(|()| disks)
}

/// Takes the LUN from a lower device whose disk is gone: it lasts for as long as somebody has it open.
fn end_orphan(lower: &Mapped) -> io::Result<()> {
    let end = || {
        if lower.below()?.into_iter().all(is_loop) {
            return Ok(());
        }
        lower.replace(&[Target { sectors: 1, kind: "error", parameters: String::new() }])
    };
    unless_gone(end()).map(drop)
}

/// The image's inode number, if this is the name of a disk of that volume, or of any.
fn inode_in(name: &str, volume: Option<&str>) -> Option<u64> {
    let inode = name.rsplit('-').next()?.parse().ok()?;
    volume.is_none_or(|volume| name == name_of(volume, inode)).then_some(inode)
}

/// udev takes few characters in a name, and volumes may have others.
fn name_of(volume: &str, inode: u64) -> String {
    let plain = |byte: u8| byte.is_ascii_alphanumeric() || b"-_.".contains(&byte);
    let escape = |byte: u8| if plain(byte) { char::from(byte).to_string() } else { format!("={byte:02x}") };
    format!("csvfs-{}-{inode}", volume.bytes().map(escape).collect::<String>())
}

/// Name and UUID of all upper and lower devices.
fn mapped_devices() -> io::Result<Vec<(String, String)>> {
    let mut found = Vec::new();
    for entry in fs::read_dir("/sys/block")? {
        let dir = entry?.path().join("dm");
        let read = |file: &str| unless_gone(read_line(&dir.join(file)));
        if let Some(uuid) = read("uuid")?.filter(|uuid| uuid.starts_with(UUID_PREFIX)) {
            found.extend(read("name")?.map(|name| (name, uuid)));
        }
    }
    Ok(found)
}

fn make_loop(image: &File, block_bytes: u32) -> io::Result<File> {
    let control = File::open("/dev/loop-control")?;
    for number in LOOP_NUMBERS {
        match raw::add_loop(control.as_fd(), number) {
            Err(error) if error.kind() != io::ErrorKind::AlreadyExists => return Err(error),
            Ok(()) | Err(_) => {}
        }
        // One that is being cleared cannot be opened.
        let Ok(device) = File::options().read(true).write(true).open(format!("/dev/loop{number}")) else {
            continue;
        };
        match raw::attach_loop(device.as_fd(), image.as_fd(), Some(block_bytes)) {
            Err(error) if error.kind() == io::ErrorKind::ResourceBusy => {}
            other => return other.map(|()| device),
        }
    }
    Err(io::Error::other(format!("none of {} loop devices is free", LOOP_NUMBERS.len())))
}

fn linear(device: u64, offset: u64, len: u64) -> Target {
    let parameters = format!("{} {}", numbers(device), offset / SECTOR_BYTES);
    Target { sectors: len / SECTOR_BYTES, kind: "linear", parameters }
}

/// Two groups of one path each, of which the second is used first (`multipath_ctr` in drivers/md/dm-mpath.c).
fn two_paths(paths: [u64; 2], len: u64) -> Target {
    let groups = paths.map(|path| format!("round-robin 0 1 1 {} 1", numbers(path))).join(" ");
    Target {
        sectors: len / SECTOR_BYTES,
        kind: "multipath",
        parameters: format!("2 queue_mode bio 0 2 2 {groups}"),
    }
}

fn is_active(multipath_status: &str, path: u64) -> bool {
    multipath_status.contains(&format!(" {} A ", numbers(path)))
}

pub(super) fn is_loop(device: u64) -> bool {
    major(device) == LOOP_MAJOR
}

fn numbers(device: u64) -> String {
    format!("{}:{}", major(device), minor(device))
}

fn sysfs(device: u64) -> PathBuf {
    Path::new("/sys/dev/block").join(numbers(device))
}

fn size_of(device: u64) -> io::Result<u64> {
    Ok(attribute(device, "size")?.parse::<u64>().map_err(io::Error::other)? * SECTOR_BYTES)
}

fn attribute(device: u64, name: &str) -> io::Result<String> {
    read_line(&sysfs(device).join(name))
}

/// sysfs has several words for a device that goes away while it is read; all become ENXIO.
fn read_line(path: &Path) -> io::Result<String> {
    match fs::read_to_string(path) {
        Ok(text) => Ok(text.trim_end_matches('\n').to_owned()),
        Err(error) => match Errno::from_io_error(&error) {
            Some(Errno::NOENT | Errno::NODEV | Errno::INVAL | Errno::IO) => Err(Errno::NXIO.into()),
            _ => Err(error),
        },
    }
}

fn unless_gone<T>(outcome: io::Result<T>) -> io::Result<Option<T>> {
    match outcome {
        Err(error) if Errno::from_io_error(&error) == Some(Errno::NXIO) => Ok(None),
        other => other.map(Some),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn two_volumes_never_share_a_name() {
        assert_eq!(name_of("Volume1", 12), "csvfs-Volume1-12");
        assert_eq!(["a", "a-1"].map(|volume| inode_in("csvfs-a-1-5", Some(volume))), [None, Some(5)]);
        assert_eq!([name_of("a b", 1), name_of("a=20b", 1)], ["csvfs-a=20b-1", "csvfs-a=3d20b-1"]);
    }

    #[test]
    fn a_path_is_active_by_its_own_letter() {
        let status = "2 0 0 0 2 2 E 0 1 0 253:7 F 1 A 0 1 0 7:7000 A 0 ";
        let paths = [(253, 7), (7, 700), (7, 7000)];
        assert_eq!(
            paths.map(|(major, minor)| is_active(status, rustix::fs::makedev(major, minor))),
            [false, false, true]
        );
    }
}
