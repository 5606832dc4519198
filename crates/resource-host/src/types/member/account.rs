//! What follows a domain member from node to node: a directory on a volume with Samba's databases and `account.json`.
//!
//! Samba writes the databases in place, and syncs a new machine password before it sends it to the domain controller. A copy
//! that lags, as a checkpoint does, would lock the name out after a failover.

use crate::api::Failure;
use crate::types::daemon::{self, unwritable};
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;
use std::fs::{self, File};
use std::io::ErrorKind;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

pub(super) const VERSION: u32 = 1;
const RECORD: &str = "account.json";
const SECRETS: &str = "secrets.tdb";
/// Each with the directory in which Samba expects it. The maps hold the IDs of built-in groups and trusted domains.
pub(super) const DATABASES: [(&str, &str); 4] = [
    ("private", SECRETS),
    ("state", "winbindd_idmap.tdb"),
    ("state", "group_mapping.tdb"),
    ("state", "share_info.tdb"),
];

/// Exists from the join until the name leaves the domain.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Account {
    pub(super) version: u32,
    pub(super) domain: String,
    pub(super) name: String,
    /// The domain's NetBIOS name.
    pub(super) workgroup: String,
    /// Those that have service principals.
    pub(super) aliases: BTreeSet<String>,
}

/// True if a name with this `account_dir` is known not to have joined.
pub(crate) fn is_unjoined(dir: &Path) -> bool {
    dir.join(RECORD).try_exists().is_ok_and(|exists| !exists)
}

/// True if it cannot change the meaning of a line in smb.conf.
pub(super) fn is_workgroup(name: &str) -> bool {
    !name.is_empty() && name.chars().all(|c| c.is_alphanumeric() || "-_.&".contains(c))
}

#[derive(Debug)]
pub(super) struct Store(pub(super) PathBuf);

impl Store {
    /// Creates the directory if necessary. The caller has checked that its volume is mounted.
    pub(super) fn load(&self) -> Result<Option<Account>, Failure> {
        daemon::create_private(&self.0)?;
        let metadata = self.0.symlink_metadata().map_err(|error| unwritable(&self.0, error))?;
        if metadata.uid() != rustix::process::geteuid().as_raw() || metadata.mode() & 0o077 != 0 {
            let text = format!(
                "account_dir {} holds secrets, so it must be a directory of root with mode 700",
                self.0.display()
            );
            return Err(Failure::Config(text));
        }
        let path = self.0.join(RECORD);
        let bytes = match fs::read(&path) {
            Err(error) if error.kind() == ErrorKind::NotFound => return Ok(None),
            other => {
                other.map_err(|error| Failure::new(format!("cannot read {}: {error}", path.display())))?
            }
        };
        match serde_json::from_slice::<Account>(&bytes) {
            Ok(account) if account.version == VERSION && is_workgroup(&account.workgroup) => {
                Ok(Some(account))
            }
            Ok(_) | Err(_) => Err(Failure::NotHere(format!(
                "{} is damaged or from a newer release; upgrade this node, or remove the file and add --replace when you join",
                path.display()
            ))),
        }
    }

    pub(super) fn save(&self, account: &Account) -> Result<(), Failure> {
        daemon::write(&self.0.join(RECORD), &serde_json::to_string(account).map_err(Failure::new)?)?;
        self.sync()
    }

    /// The maps stay, because the owners and ACLs of files refer to their IDs.
    pub(super) fn forget(&self) -> Result<(), Failure> {
        [RECORD, SECRETS].iter().try_for_each(|name| daemon::remove(&self.0.join(name)))?;
        self.sync()
    }

    fn sync(&self) -> Result<(), Failure> {
        File::open(&self.0).and_then(|dir| dir.sync_all()).map_err(|error| unwritable(&self.0, error))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::os::unix::fs::PermissionsExt;

    #[test]
    fn version_1_opens_and_anything_doubtful_is_refused() {
        let dir = tempfile::tempdir().unwrap();
        let store = Store(dir.path().join("account"));
        assert_eq!(store.load(), Ok(None));
        let record =
            r#"{"version":1,"domain":"a.test","name":"f.a.test","workgroup":"A","aliases":["d.a.test"]}"#;
        for (from, to, opens) in
            [(":1", ":2", false), ("\"A\"", r#""A\npreexec = x""#, false), ("}", "", false), ("", "", true)]
        {
            fs::write(store.0.join(RECORD), record.replace(from, to)).unwrap();
            assert_eq!(
                store.load().ok().flatten().map(|account| account.aliases.len()),
                opens.then_some(1),
                "{to}"
            );
        }
        fs::set_permissions(&store.0, PermissionsExt::from_mode(0o755)).unwrap();
        assert!(store.load().unwrap_err().to_string().contains("mode 700"));
    }
}
