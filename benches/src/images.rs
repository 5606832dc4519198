//! The disk images of the image jobs, and the commands that write to them as a VM would.

use crate::meta::once;
use anyhow::Context as _;
use std::fs::File;
use std::path::{Path, PathBuf};
use std::process::Command;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Image {
    Qcow2,
    Sparse,
    Fallocated,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Pattern {
    Scattered,
    Sequential,
}

impl Image {
    /// Creates an image without data in `dir`.
    pub(crate) fn create(self, dir: &Path) -> anyhow::Result<PathBuf> {
        let path = dir.join("image");
        let (mut command, arguments): (_, &[&str]) = match self {
            Image::Qcow2 => (Command::new("qemu-img"), &["create", "-f", "qcow2", "-o", "size=40G"]),
            Image::Sparse => (Command::new("truncate"), &["--size", "40G"]),
            Image::Fallocated => (Command::new("fallocate"), &["--length", "1G"]),
        };
        once(command.args(arguments).arg(&path))?;
        File::open(&path)
            .and_then(|file| file.sync_all())
            .with_context(|| format!("syncing {}", path.display()))?;
        Ok(path)
    }

    /// Scattered writes spread over most of the image, and never share a qcow2 cluster.
    pub(crate) fn write(self, path: &Path, pattern: Pattern) -> Command {
        let format = if self == Image::Qcow2 { "qcow2" } else { "raw" };
        let step = if self == Image::Fallocated { "680k" } else { "17M" };
        let mut command = Command::new("qemu-img");
        command.args(["bench", "-w", "-t", "none", "-i", "native", "-f", format]);
        match pattern {
            Pattern::Scattered => command.args(["-c", "1500", "-d", "16", "-s", "4k", "-S", step]),
            Pattern::Sequential => command.args(["-c", "256", "-d", "4", "-s", "1M"]),
        };
        command.arg(path);
        command
    }
}

/// Copies an image within its directory, until the copy is durable.
pub(crate) fn copy(path: &Path) -> Command {
    let mut command = Command::new("sh");
    command.args(["-c", r#"cp "$1" "$1.copy" && sync "$1.copy""#, "sh"]).arg(path);
    command
}
