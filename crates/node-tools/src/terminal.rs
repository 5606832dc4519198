//! Progress and messages for the user at a terminal.

use indicatif::{ProgressBar, ProgressStyle};
use std::time::Duration;

/// Prints a line without the control characters that other systems may have put into it.
pub(crate) fn say(line: std::fmt::Arguments<'_>) {
    println!("{}", csv_types::input::printable(&line.to_string()));
}

/// Shows a spinner during `work`.
pub fn during<T>(text: &str, work: impl FnOnce() -> T) -> T {
    let bar = Bar::new();
    bar.show(text.to_owned(), None);
    let done = work();
    bar.clear();
    done
}

/// Lets a progress bar move by itself.
pub(crate) fn tick(bar: &ProgressBar) {
    bar.enable_steady_tick(Duration::from_millis(100));
}

/// A spinner with text, which has a bar while there is something to measure.
#[derive(Debug)]
pub struct Bar(ProgressBar);

impl Bar {
    #[expect(clippy::new_without_default, reason = "it starts to draw")]
    pub fn new() -> Bar {
        let bar = ProgressBar::new_spinner();
        tick(&bar);
        Bar(bar)
    }

    pub fn show(&self, text: String, percent: Option<u8>) {
        let template = match percent {
            Some(percent) => {
                self.0.set_length(100);
                self.0.set_position(u64::from(percent.min(100)));
                // As wide as the terminal: a line that is broken cannot be drawn anew.
                "{spinner} [{bar:24}] {wide_msg}"
            }
            None => "{spinner} {wide_msg}",
        };
        if let Ok(style) = ProgressStyle::with_template(template) {
            self.0.set_style(style);
        }
        self.0.set_message(csv_types::input::one_line(&text));
        self.0.tick();
    }

    /// Nothing of it stays on the screen.
    pub fn clear(&self) {
        self.0.finish_and_clear();
    }
}

/// A number of bytes with a binary unit, such as `1.50 GiB`.
#[must_use]
pub fn size(bytes: u64) -> String {
    indicatif::BinaryBytes(bytes).to_string()
}
