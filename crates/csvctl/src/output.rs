//! What people and programs read: plain tables, times, progress.

pub(crate) use csv_admin::text::{rfc3339, table};
use indicatif::{ProgressBar, ProgressStyle};
use std::time::Duration;

/// Ends the program without a word when nobody reads its output any more, as in `csvctl events | head`; `println!` panics then.
/// SIGPIPE would also end it when a socket to csvd breaks, of which the user has to be told.
pub(crate) fn end_with_the_reader() {
    /// Shells report this status of a program that SIGPIPE has ended.
    const STATUS: i32 = 141;
    let report = std::panic::take_hook();
    std::panic::set_hook(Box::new(move |panic| {
        let text = panic.payload().downcast_ref::<String>();
        if text.is_some_and(|text| text.starts_with("failed printing to stdout: Broken pipe")) {
            std::process::exit(STATUS);
        }
        report(panic);
    }));
}

/// Prints the result of a command: `fields` with `--json`, otherwise `text`.
pub(crate) fn result(json: bool, fields: &serde_json::Value, text: &str) {
    if json { println!("{fields:#}") } else { println!("{text}") }
}

/// Prints a message for people. With `--json` it goes to standard error.
pub(crate) fn note(json: bool, text: &str) {
    if json { eprintln!("{text}") } else { println!("{text}") }
}

/// Lets a progress bar move by itself.
pub(crate) fn tick(bar: &ProgressBar) {
    bar.enable_steady_tick(Duration::from_millis(100));
}

/// A spinner with text, which has a bar while there is something to measure.
#[derive(Debug)]
pub(crate) struct Bar(ProgressBar);

impl Bar {
    pub(crate) fn new() -> Bar {
        let bar = ProgressBar::new_spinner();
        tick(&bar);
        Bar(bar)
    }

    pub(crate) fn show(&self, text: String, percent: Option<u8>) {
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
    pub(crate) fn clear(&self) {
        self.0.finish_and_clear();
    }
}
