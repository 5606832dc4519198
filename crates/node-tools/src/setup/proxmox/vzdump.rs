//! vzdump's `tmpdir`, to which a backup in suspend mode copies the whole container.
//!
//! It is set only on request: the directory needs room that only the administrator knows of, and every backup of the node
//! fails while it is missing. For that reason it must not be on a volume either.

use crate::facts::System;
use crate::facts::proxmox::VZDUMP_CONFIG;
use crate::setup::replace_file;
use anyhow::{Context, ensure};
use std::path::Path;
use std::{fs, io};

/// Returns the directory as the configuration will have it.
pub(super) fn checked_tmpdir(dir: &Path, mount_dir: &Path) -> anyhow::Result<String> {
    let refused = || format!("cannot use {} as vzdump's tmpdir", dir.display());
    let real = dir.canonicalize().with_context(|| format!("{}; create the directory first", refused()))?;
    ensure!(real.is_dir(), "{}: it is not a directory", refused());
    ensure!(
        !real.starts_with(mount_dir.canonicalize().unwrap_or_else(|_| mount_dir.into())),
        "{}: every backup of this node would fail while that volume is offline; choose a local file system",
        refused()
    );
    let text = real.to_str().filter(|text| !text.contains(char::is_control) && text.trim() == *text);
    text.map(str::to_owned)
        .with_context(|| format!("{}: {VZDUMP_CONFIG} cannot hold that name; rename it", refused()))
}

pub(super) fn set_tmpdir(system: &dyn System, dir: &str) -> anyhow::Result<()> {
    let path = system.path(VZDUMP_CONFIG);
    let line = format!("tmpdir: {dir}\n");
    match fs::read_to_string(&path) {
        Ok(text) => {
            let others = text.lines().filter(|line| !line.starts_with("tmpdir:"));
            replace_file(&path, &(others.flat_map(|line| [line, "\n"]).collect::<String>() + &line))
        }
        Err(error) if error.kind() == io::ErrorKind::NotFound => {
            fs::write(&path, line).with_context(|| format!("cannot create {VZDUMP_CONFIG}"))
        }
        Err(error) => Err(error).with_context(|| format!("cannot read {VZDUMP_CONFIG}")),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::fake_host::FakeHost;

    #[test]
    fn only_an_existing_local_directory_is_accepted() {
        let host = FakeHost::new();
        for file in ["/volumes/V/file", "/scratch/file", "/two\nlines/file"] {
            host.write(file, "");
        }
        std::os::unix::fs::symlink(host.path("/volumes/V"), host.path("/link")).unwrap();
        let check = |dir: &str| checked_tmpdir(&host.path(dir), &host.path("/volumes"));
        assert!(check("/scratch/").unwrap().ends_with("/scratch"));
        for (dir, why) in [
            ("/missing", "create the directory"),
            ("/scratch/file", "not a directory"),
            ("/link", "volume is offline"),
            ("/two\nlines", "cannot hold that name"),
        ] {
            assert!(check(dir).unwrap_err().to_string().contains(why), "{dir}");
        }
    }

    #[test]
    fn other_settings_stay() {
        let host = FakeHost::new();
        host.write(VZDUMP_CONFIG, "#tmpdir: DIR\ntmpdir: /old\nbwlimit: 10");
        set_tmpdir(&host, "/new").unwrap();
        assert_eq!(host.read(VZDUMP_CONFIG), "#tmpdir: DIR\nbwlimit: 10\ntmpdir: /new\n");
    }
}
