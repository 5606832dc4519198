//! Shows the progress of long queries and transfers on a terminal.

use crate::output::{Bar, size};
use std::io::{self, Read, Write};

/// The display of a transfer is updated after this much data.
const STEP_BYTES: u64 = 8 << 20;

/// Runs `work` with a progress bar.
pub(super) fn with_bar<T>(work: impl FnOnce(&Bar) -> T) -> T {
    let bar = Bar::new();
    let outcome = work(&bar);
    bar.clear();
    outcome
}

/// A stream that shows how much has passed through it.
pub(super) struct Metered<S> {
    stream: S,
    verb: &'static str,
    bytes: u64,
    expected_bytes: Option<u64>,
    bar: Option<Bar>,
}

impl<S> Metered<S> {
    pub(super) fn new(stream: S, verb: &'static str, expected_bytes: Option<u64>) -> Metered<S> {
        Metered { stream, verb, bytes: 0, expected_bytes, bar: None }
    }

    fn count(&mut self, len: usize) {
        let steps = self.bytes / STEP_BYTES;
        self.bytes += len as u64;
        if self.bytes / STEP_BYTES > steps {
            let percent =
                self.expected_bytes.and_then(|all| u8::try_from(self.bytes.checked_div(all / 100)?).ok());
            self.bar
                .get_or_insert_with(Bar::new)
                .show(format!("{} {}", self.verb, size(self.bytes)), percent);
        }
    }
}

impl<S> Drop for Metered<S> {
    fn drop(&mut self) {
        self.bar.iter().for_each(Bar::clear);
    }
}

impl<S: Read> Read for Metered<S> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        self.stream.read(buffer).inspect(|len| self.count(*len))
    }
}

impl<S: Write> Write for Metered<S> {
    fn write(&mut self, data: &[u8]) -> io::Result<usize> {
        self.stream.write(data).inspect(|len| self.count(*len))
    }

    fn flush(&mut self) -> io::Result<()> {
        self.stream.flush()
    }
}
