//! Why a guest would drop a file.

use std::fmt;

/// It names the place and the mistake. It never quotes the file, which may hold secrets.
#[derive(Debug)]
pub(super) struct Fault {
    /// From the outermost to the innermost.
    parts: Vec<usize>,
    line: Option<usize>,
    what: String,
}

impl Fault {
    pub(super) fn new(what: impl Into<String>) -> Fault {
        Fault { parts: Vec::new(), line: None, what: what.into() }
    }

    pub(super) fn at(line: usize, what: impl Into<String>) -> Fault {
        Fault { line: Some(line), ..Fault::new(what) }
    }

    pub(super) fn in_part(mut self, number: usize) -> Fault {
        self.parts.insert(0, number);
        self
    }

    /// For a text that was checked without its first lines.
    pub(super) fn after_lines(self, skipped: usize) -> Fault {
        let skipped = if self.parts.is_empty() { skipped } else { 0 };
        Fault { line: self.line.map(|line| line + skipped), ..self }
    }
}

impl fmt::Display for Fault {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.parts.iter().try_for_each(|number| write!(f, "part {number}: "))?;
        self.line.iter().try_for_each(|line| write!(f, "line {line}: "))?;
        f.write_str(&self.what)
    }
}
