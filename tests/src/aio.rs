//! Reads and writes by the kernel's asynchronous interface, as QEMU and databases do them through libaio.

use std::fs::File;
use std::io;
use std::os::fd::{AsRawFd as _, RawFd};

/// `struct iocb` of linux/aio_abi.h on little-endian machines.
#[repr(C)]
#[derive(Debug, Default)]
struct Control {
    data: u64,
    key: u32,
    rw_flags: u32,
    opcode: u16,
    priority: i16,
    descriptor: u32,
    buffer: u64,
    bytes: u64,
    offset: i64,
    reserved: u64,
    flags: u32,
    event_descriptor: u32,
}
const _: () = assert!(size_of::<Control>() == 64);

/// `struct io_event`.
#[repr(C)]
#[derive(Debug, Default, Clone, Copy)]
struct Event {
    data: u64,
    control: u64,
    result: i64,
    result2: i64,
}

pub(crate) const PREAD: u16 = 0;
pub(crate) const PWRITE: u16 = 1;

/// Requests under way at once.
const DEPTH: usize = 4;

fn result(code: libc::c_long) -> io::Result<usize> {
    usize::try_from(code).map_err(|_| io::Error::last_os_error())
}

/// An `aio_context_t`. Its end waits for what is under way.
pub(crate) struct Context(libc::c_ulong);

impl Context {
    pub(crate) fn new() -> io::Result<Context> {
        let mut id: libc::c_ulong = 0;
        // SAFETY: the kernel writes the new context's id into `id`.
        result(unsafe { libc::syscall(libc::SYS_io_setup, DEPTH, &raw mut id) })?;
        Ok(Context(id))
    }

    /// Does the requests side by side; gives each one's result in their order.
    fn run(&self, controls: &mut [Control], in_flight: impl FnOnce()) -> io::Result<Vec<i64>> {
        let pointers: Vec<*mut Control> = controls.iter_mut().map(|control| &raw mut *control).collect();
        let mut submitted = 0;
        while submitted < pointers.len() {
            let rest = &pointers[submitted..];
            // SAFETY: each pointer is to a control block of `controls`, and the buffers that they name live
            // until this function's caller has all events; `Context::drop` waits for the rest after an error.
            submitted +=
                result(unsafe { libc::syscall(libc::SYS_io_submit, self.0, rest.len(), rest.as_ptr()) })?;
        }
        in_flight();
        let mut results = vec![0; controls.len()];
        let mut left = controls.len();
        while left > 0 {
            let mut events = [Event::default(); DEPTH];
            let none = std::ptr::null::<libc::timespec>();
            // SAFETY: the kernel writes at most `DEPTH` events into `events`.
            let got = result(unsafe {
                libc::syscall(libc::SYS_io_getevents, self.0, 1, DEPTH, events.as_mut_ptr(), none)
            });
            let got = match got {
                Err(error) if error.kind() == io::ErrorKind::Interrupted => continue,
                got => got?,
            };
            for event in &events[..got] {
                if let Some(place) = usize::try_from(event.data).ok().and_then(|at| results.get_mut(at)) {
                    *place = event.result;
                }
            }
            left -= got.min(left);
        }
        Ok(results)
    }

    /// Calls `in_flight` between the submission and the wait. After an error, drop the context before the buffer.
    pub(crate) fn transfer(
        &self,
        descriptor: RawFd,
        opcode: u16,
        (buffer, len): (*const u8, usize),
        offset: u64,
        piece: usize,
        in_flight: impl FnOnce(),
    ) -> io::Result<usize> {
        let piece = len.div_ceil(DEPTH).next_multiple_of(piece);
        let mut controls: Vec<Control> = (0..len)
            .step_by(piece)
            .zip(0..)
            .map(|(at, number)| Control {
                data: number,
                opcode,
                descriptor: descriptor.cast_unsigned(),
                buffer: buffer.addr() as u64 + at as u64,
                bytes: piece.min(len - at) as u64,
                offset: (offset + at as u64).cast_signed(),
                ..Control::default()
            })
            .collect();
        let mut done = 0;
        for (result, control) in self.run(&mut controls, in_flight)?.into_iter().zip(&controls) {
            // The caller continues from a refused piece.
            if done > 0 && result == i64::from(-libc::EAGAIN) {
                break;
            }
            if result < 0 {
                return Err(io::Error::from_raw_os_error(i32::try_from(-result).unwrap_or(libc::EIO)));
            }
            done += usize::try_from(result).unwrap_or(0);
            // What lies behind the end of a file, or behind a piece that fell short, does not count.
            if result.cast_unsigned() < control.bytes {
                break;
            }
        }
        Ok(done)
    }
}

impl Drop for Context {
    fn drop(&mut self) {
        // SAFETY: the context is this value's own. The call waits until the kernel touches no buffer any more.
        unsafe { libc::syscall(libc::SYS_io_destroy, self.0) };
    }
}

/// Reads in pieces of `piece` bytes or a multiple of that, all at once. Gives how many bytes there are up to
/// the first gap.
///
/// # Errors
/// That of the first piece that failed.
pub fn read(file: &File, buffer: &mut [u8], offset: u64, piece: usize) -> io::Result<usize> {
    Context::new()?.transfer(
        file.as_raw_fd(),
        PREAD,
        (buffer.as_mut_ptr(), buffer.len()),
        offset,
        piece,
        || (),
    )
}

/// Writes in the same way.
///
/// # Errors
/// That of the first piece that failed; others may have been written.
pub fn write(file: &File, buffer: &[u8], offset: u64, piece: usize) -> io::Result<usize> {
    Context::new()?.transfer(file.as_raw_fd(), PWRITE, (buffer.as_ptr(), buffer.len()), offset, piece, || ())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pieces_come_back_in_order_and_end_with_the_file() {
        let file = tempfile::tempfile().unwrap();
        let data = crate::rng::pattern(3, 10_000);
        assert_eq!(write(&file, &data, 5, 1000).unwrap(), 10_000);
        let mut back = vec![0; 20_000];
        assert_eq!(read(&file, &mut back, 5, 3000).unwrap(), 10_000);
        assert_eq!(back[..10_000], data);
    }
}
