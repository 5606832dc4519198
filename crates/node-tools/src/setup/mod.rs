//! Configures other software on this host for cluster volumes.

pub mod iscsi;
pub mod libvirt;
pub mod proxmox;

use anyhow::Context;

use std::fs;
use std::io::{self, BufRead, IsTerminal, Write};
use std::path::Path;
use std::process::Command;

/// Runs it, with its output before the user, and says whether it succeeded.
fn systemctl(args: &[&str]) -> anyhow::Result<bool> {
    Ok(Command::new("systemctl").args(args).status().context("cannot run systemctl")?.success())
}

/// Does the user want that? Without a terminal nobody can say so.
fn is_wanted() -> anyhow::Result<bool> {
    if !io::stdin().is_terminal() {
        return Ok(false);
    }
    print!("Apply these changes? [y/N] ");
    io::stdout().flush()?;
    let mut answer = String::new();
    io::stdin().lock().read_line(&mut answer)?;
    Ok(answer.trim().eq_ignore_ascii_case("y"))
}

/// Replaces an existing file atomically and keeps its mode. The new text is never more readable than the old one, which may
/// contain passwords.
fn replace_file(path: &Path, text: &str) -> anyhow::Result<()> {
    let replace = || -> io::Result<()> {
        let real = path.canonicalize()?;
        let mut new = tempfile::NamedTempFile::new_in(real.parent().unwrap_or(&real))?;
        new.write_all(text.as_bytes())?;
        new.as_file().set_permissions(fs::metadata(&real)?.permissions())?;
        new.as_file().sync_all()?;
        new.persist(&real)?;
        Ok(())
    };
    replace().with_context(|| format!("cannot replace {}", path.display()))
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::os::unix::fs::PermissionsExt;

    #[test]
    fn a_replaced_file_keeps_its_mode_and_its_link() {
        let dir = tempfile::tempdir().unwrap();
        let (file, link) = (dir.path().join("file"), dir.path().join("link"));
        fs::write(&file, "old").unwrap();
        fs::set_permissions(&file, fs::Permissions::from_mode(0o640)).unwrap();
        std::os::unix::fs::symlink(&file, &link).unwrap();
        replace_file(&link, "new").unwrap();
        assert_eq!(fs::read_to_string(&file).unwrap(), "new");
        assert_eq!(file.metadata().unwrap().permissions().mode() & 0o777, 0o640);
        assert!(link.is_symlink() && dir.path().read_dir().unwrap().count() == 2);
    }
}
