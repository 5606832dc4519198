//! A node's secrets as files: each is replaced whole, or not at all, and only root can read it.

use crate::pki::Peer;
use csv_types::NodeId;
use std::fs::{self, DirBuilder};
use std::io;
use std::os::unix::fs::DirBuilderExt;
use std::path::Path;

/// Names in the secrets directory.
pub(crate) const CERT_FILE: &str = "node.pem";
pub(crate) const KEY_FILE: &str = "node.key";
const SMB_FILE: &str = "smb.password";
const MEMBERS_FILE: &str = "members";
/// Of the authority that clusters of early releases have.
const CA_FILE: &str = "ca.pem";

/// A node, and how it is known.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Known {
    /// Its id.
    pub node: NodeId,
    /// See [`crate::Peer::has`].
    pub key_sha256: String,
}

/// Writes `node.pem`, `node.key` and `smb.password` into `dir`, which is made (mode 0700) when absent.
///
/// Durable when it returns. After a crash in the midst each file is either the old or the new one; a certificate that
/// then does not belong to its key is noticed by [`crate::Secrets::load`], and the node joins again.
///
/// # Errors
/// Of the file system; the text names the file.
pub fn write_secrets(dir: &Path, cert_pem: &str, key_pem: &str, smb_password: &str) -> io::Result<()> {
    DirBuilder::new().recursive(true).mode(0o700).create(dir).map_err(|error| named(dir, &error))?;
    write(dir, &[(KEY_FILE, key_pem), (CERT_FILE, cert_pem), (SMB_FILE, smb_password)])
}

/// Removes them, and what [`write_shared`] wrote. A next join writes new ones.
pub fn remove_secrets(dir: &Path) {
    for name in [CA_FILE, CERT_FILE, KEY_FILE, SMB_FILE, MEMBERS_FILE] {
        // It may never have been there.
        let _gone = fs::remove_file(dir.join(name));
    }
}

/// Writes for csvfs what the database says: who the nodes are, and the password of their private SMB servers. Only
/// what has changed is written.
///
/// # Errors
/// Of the file system; the text names the file.
pub fn write_shared(dir: &Path, members: &[Known], smb_password: &str) -> io::Result<()> {
    let line = |known: &Known| format!("{} {}\n", known.node.0, known.key_sha256);
    let members: String = members.iter().map(line).collect();
    let has = |name: &str, text: &str| fs::read(dir.join(name)).is_ok_and(|bytes| bytes == text.as_bytes());
    let files = [(MEMBERS_FILE, members.as_str()), (SMB_FILE, smb_password)];
    let changed: Vec<_> = files.into_iter().filter(|(name, text)| !has(name, text)).collect();
    if changed.is_empty() { Ok(()) } else { write(dir, &changed) }
}

fn read_members(dir: &Path) -> io::Result<Vec<Known>> {
    let path = dir.join(MEMBERS_FILE);
    let text = fs::read_to_string(&path).map_err(|error| named(&path, &error))?;
    let known = |line: &str| {
        let (node, key_sha256) = line.split_once(' ')?;
        Some(Known { node: NodeId(node.parse().ok()?), key_sha256: key_sha256.to_owned() })
    };
    let damaged = || named(&path, &io::Error::new(io::ErrorKind::InvalidData, "it is damaged"));
    text.lines().map(|line| known(line).ok_or_else(damaged)).collect()
}

/// Which node has that key, by what [`write_shared`] wrote last.
///
/// # Errors
/// In plain words: none, or the file cannot be read.
pub fn node_of(dir: &Path, peer: &Peer) -> Result<NodeId, String> {
    let members = read_members(dir).map_err(|error| error.to_string())?;
    let found = members.iter().find(|known| peer.has(&known.key_sha256));
    found
        .map(|known| known.node)
        .ok_or_else(|| format!("{peer} has a key that belongs to no node of this cluster"))
}

fn write(dir: &Path, files: &[(&str, &str)]) -> io::Result<()> {
    for (name, text) in files {
        csv_sys::replace::durably(&dir.join(name), text, csv_sys::replace::PRIVATE)
            .map_err(|error| named(&dir.join(name), &error))?;
    }
    Ok(())
}

fn named(path: &Path, error: &io::Error) -> io::Error {
    io::Error::new(error.kind(), format!("{}: {error}", path.display()))
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::os::unix::fs::PermissionsExt;

    #[test]
    fn files_are_replaced_and_private() {
        let dir = tempfile::tempdir().unwrap();
        let dir = dir.path().join("etc/secrets");
        write_secrets(&dir, "cert", "key", "password").unwrap();
        fs::write(dir.join("node.key.part"), "half").unwrap();
        fs::set_permissions(dir.join("node.pem"), fs::Permissions::from_mode(0o644)).unwrap();
        write_secrets(&dir, "cert2", "key2", "password2").unwrap();
        for (name, text) in [("node.pem", "cert2"), ("node.key", "key2"), ("smb.password", "password2")] {
            let path = dir.join(name);
            assert_eq!(fs::read_to_string(&path).unwrap(), text);
            assert_eq!(fs::metadata(&path).unwrap().permissions().mode() & 0o7777, 0o600, "{name}");
        }
        assert_eq!(fs::read_dir(&dir).unwrap().count(), 3, "nothing is left over");
        assert_eq!(fs::metadata(&dir).unwrap().permissions().mode() & 0o7777, 0o700);
    }

    #[test]
    fn what_csvfs_needs_is_written_when_it_changes() {
        let dir = tempfile::tempdir().unwrap();
        write_secrets(dir.path(), "cert", "key", "old").unwrap();
        let members = [(1, "ab"), (7, "cd")];
        let members = members.map(|(node, sha256)| Known { node: NodeId(node), key_sha256: sha256.into() });
        write_shared(dir.path(), &members, "new").unwrap();
        assert_eq!(read_members(dir.path()).unwrap(), members);
        assert_eq!(fs::read_to_string(dir.path().join("smb.password")).unwrap(), "new");
        let written = || fs::metadata(dir.path().join("members")).unwrap().modified().unwrap();
        let before = written();
        write_shared(dir.path(), &members, "newer").unwrap();
        assert_eq!(written(), before);
        fs::write(dir.path().join("members"), "1").unwrap();
        assert!(read_members(dir.path()).unwrap_err().to_string().contains("members: it is damaged"));
        remove_secrets(dir.path());
        assert_eq!(fs::read_dir(dir.path()).unwrap().count(), 0);
    }

    #[test]
    fn an_error_names_the_file() {
        let dir = tempfile::tempdir().unwrap();
        fs::create_dir(dir.path().join("node.key")).unwrap();
        let error = write_secrets(dir.path(), "cert", "key", "password").unwrap_err();
        assert!(error.to_string().contains("node.key"), "{error}");
    }
}
