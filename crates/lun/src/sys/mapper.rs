//! The kernel's device-mapper, by the ioctls of linux/dm-ioctl.h.
//!
//! dmsetup(8) would do the same, but a child process outlives a csvfs that is killed, and could put a table in force after the next csvfs
//! has made sure that there is none.

use super::raw;
use std::fs::File;
use std::io;
use std::os::fd::AsFd;

const CONTROL: &str = "/dev/mapper/control";

/// `struct dm_ioctl`: its length, and where its fields are.
pub(super) const HEAD_BYTES: usize = 312;
pub(super) const AT_SIZE: usize = 12;
const AT_START: usize = 16;
const AT_TARGETS: usize = 20;
const AT_OPENS: usize = 24;
const AT_FLAGS: usize = 28;
const AT_COOKIE: usize = 32;
const AT_DEVICE: usize = 40;
const AT_NAME: usize = 48;
const AT_UUID: usize = 176;
const NAME_BYTES_MAX: usize = 127;
const VERSION: u32 = 4;
/// `struct dm_target_spec`, which its parameters follow.
const TARGET_BYTES: usize = 40;
/// Answers are about devices with one target, or with two devices below them.
const ANSWER_BYTES: usize = 1024;

const CREATE: u8 = 3;
const REMOVE: u8 = 4;
const SUSPEND: u8 = 6;
const STATUS: u8 = 7;
const LOAD: u8 = 9;
const DEPENDENCIES: u8 = 11;
const TABLE_STATUS: u8 = 12;
const MESSAGE: u8 = 14;

const SUSPENDED: u32 = 1 << 1;
const AS_TABLE: u32 = 1 << 4;
const SKIP_LOCKFS: u32 = 1 << 10;
const DEFERRED_REMOVE: u32 = 1 << 17;

/// udev makes the link in /dev/mapper and does not look into the device: `DM_UDEV_DISABLE_{SUBSYSTEM,DISK,OTHER}_RULES_FLAG` and
/// `DM_UDEV_PRIMARY_SOURCE_FLAG` of libdevmapper.h.
const UDEV_COOKIE: u32 = (0x2 | 0x4 | 0x8 | 0x40) << 16;

/// A line of a table. It begins where the one before ends.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Target {
    pub(crate) sectors: u64,
    pub(crate) kind: &'static str,
    pub(crate) parameters: String,
}

#[derive(Debug, Clone, Copy)]
pub(crate) struct Status {
    /// As `st_rdev` has it.
    pub(crate) device: u64,
    pub(crate) opens: u32,
    pub(crate) is_suspended: bool,
    /// It is removed at its last close.
    pub(crate) is_going: bool,
}

/// A device, by its UUID: its name may be another one's by now. Every call fails with ENXIO when it is gone.
#[derive(Debug, Clone)]
pub(crate) struct Mapped {
    pub(crate) uuid: String,
}

impl Mapped {
    /// Makes it, without a table. Fails with EBUSY when the name is taken.
    pub(crate) fn create(&self, name: &str) -> io::Result<()> {
        let mut request = self.request(0, &[])?;
        put_text(&mut request[AT_NAME..], name)?;
        call(CREATE, request).map(drop)
    }

    /// Removes it; fails with EBUSY while it is open.
    pub(crate) fn remove(&self) -> io::Result<()> {
        call(REMOVE, self.request(0, &[])?).map(drop)
    }

    pub(crate) fn remove_at_last_close(&self) -> io::Result<()> {
        call(REMOVE, self.request(DEFERRED_REMOVE, &[])?).map(drop)
    }

    /// Holds new I/O back, and waits for what is under way.
    pub(crate) fn suspend(&self) -> io::Result<()> {
        call(SUSPEND, self.request(SUSPENDED | SKIP_LOCKFS, &[])?).map(drop)
    }

    /// Puts a table in force, when the I/O of the former one has ended.
    pub(crate) fn replace(&self, table: &[Target]) -> io::Result<()> {
        let mut request = self.request(0, &encode(table)?)?;
        put(&mut request, AT_TARGETS, u32::try_from(table.len()).map_err(io::Error::other)?);
        call(LOAD, request)?;
        call(SUSPEND, self.request(SKIP_LOCKFS, &[])?).map(drop)
    }

    /// Gives its first target an order.
    pub(crate) fn message(&self, text: &str) -> io::Result<()> {
        call(MESSAGE, self.request(0, &[&0_u64.to_ne_bytes(), text.as_bytes()].concat())?).map(drop)
    }

    pub(crate) fn status(&self) -> io::Result<Status> {
        let answer = call(STATUS, self.request(0, &[])?)?;
        let flags = u32::from_ne_bytes(field(&answer, AT_FLAGS)?);
        Ok(Status {
            device: u64::from_ne_bytes(field(&answer, AT_DEVICE)?),
            opens: u32::from_ne_bytes(field(&answer, AT_OPENS)?),
            is_suspended: flags & SUSPENDED != 0,
            is_going: flags & DEFERRED_REMOVE != 0,
        })
    }

    /// What its only target says of itself, as `dmsetup status` prints it.
    pub(crate) fn target_status(&self) -> io::Result<String> {
        self.target_text(0)
    }

    /// The beginning of its only target's line, as `dmsetup table` prints it.
    pub(crate) fn target_parameters(&self) -> io::Result<String> {
        self.target_text(AS_TABLE)
    }

    fn target_text(&self, flags: u32) -> io::Result<String> {
        let answer = call(TABLE_STATUS, self.request(flags, &[])?)?;
        let text = answer[HEAD_BYTES + TARGET_BYTES..].split(|byte| *byte == 0).next();
        Ok(String::from_utf8_lossy(text.unwrap_or_default()).into_owned())
    }

    /// The devices that its table names (`struct dm_target_deps`).
    pub(crate) fn below(&self) -> io::Result<Vec<u64>> {
        let answer = call(DEPENDENCIES, self.request(0, &[])?)?;
        let count = u32::from_ne_bytes(field(&answer, HEAD_BYTES)?) as usize;
        (1..=count).map(|number| field(&answer, HEAD_BYTES + 8 * number).map(u64::from_ne_bytes)).collect()
    }

    fn request(&self, flags: u32, data: &[u8]) -> io::Result<Vec<u8>> {
        let mut request = [&[0; HEAD_BYTES][..], data, &[0; ANSWER_BYTES]].concat();
        for (at, len) in [(AT_SIZE, request.len()), (AT_START, HEAD_BYTES)] {
            put(&mut request, at, u32::try_from(len).map_err(io::Error::other)?);
        }
        for (at, value) in [(0, VERSION), (AT_FLAGS, flags), (AT_COOKIE, UDEV_COOKIE)] {
            put(&mut request, at, value);
        }
        put_text(&mut request[AT_UUID..], &self.uuid)?;
        Ok(request)
    }
}

/// Has this kernel a device-mapper? Asking loads its module.
pub(crate) fn is_there() -> bool {
    File::open(CONTROL).is_ok()
}

fn call(command: u8, mut request: Vec<u8>) -> io::Result<Vec<u8>> {
    raw::mapper_command(File::open(CONTROL)?.as_fd(), command, &mut request)?;
    Ok(request)
}

fn encode(table: &[Target]) -> io::Result<Vec<u8>> {
    let (mut data, mut start) = (Vec::new(), 0_u64);
    for target in table {
        let (begin, len) = (data.len(), (TARGET_BYTES + target.parameters.len() + 1).next_multiple_of(8));
        data.extend([start, target.sectors].map(u64::to_ne_bytes).concat());
        data.extend([0, u32::try_from(len).map_err(io::Error::other)?].map(u32::to_ne_bytes).concat());
        data.extend(target.kind.as_bytes());
        data.resize(begin + TARGET_BYTES, 0);
        data.extend(target.parameters.as_bytes());
        data.resize(begin + len, 0);
        start += target.sectors;
    }
    Ok(data)
}

fn put(request: &mut [u8], at: usize, value: u32) {
    request[at..at + 4].copy_from_slice(&value.to_ne_bytes());
}

fn put_text(place: &mut [u8], text: &str) -> io::Result<()> {
    if text.len() > NAME_BYTES_MAX {
        return Err(rustix::io::Errno::NAMETOOLONG.into());
    }
    place[..text.len()].copy_from_slice(text.as_bytes());
    Ok(())
}

fn field<const N: usize>(answer: &[u8], at: usize) -> io::Result<[u8; N]> {
    let bytes = answer.get(at..).and_then(<[u8]>::first_chunk);
    bytes.copied().ok_or_else(|| io::Error::other("the device-mapper response is too short"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_target_begins_where_the_one_before_ends() {
        let target = |sectors| Target { sectors, kind: "linear", parameters: "8:0 1024".into() };
        let data = encode(&[target(8), target(24)]).unwrap();
        let second = u32::from_ne_bytes(field(&data, 20).unwrap()) as usize;
        assert_eq!(second, 56, "the zero behind the parameters needs a word of its own");
        assert_eq!([0, 8].map(|at| u64::from_ne_bytes(field(&data, second + at).unwrap())), [8, 24]);
        assert!(
            data[second + 24..].starts_with(b"linear\0") && data[second + 40..].starts_with(b"8:0 1024\0")
        );
    }
}
