//! The passwords of a group's file server. They are stored as checkpoints of the group, so they outlive each of its shares.

use super::{ClusterDb, FileHead, Resource};
use std::collections::BTreeMap;

/// Samba's passwords and its identity.
pub const FILES: [&str; 2] = ["passdb.tdb", "secrets.tdb"];

/// The checkpoint of one of [`FILES`].
#[must_use]
pub fn key(group: &str, index: usize) -> String {
    format!("server:{group}:{index}")
}

/// Whether the path is one of [`FILES`] in a node's state directory. Returns the directory's name for the group, and the index.
#[must_use]
pub fn parse_path(path: &str) -> Option<(&str, usize)> {
    let (group, file) = path.rsplit_once("/fileserver/")?.1.split_once("/private/")?;
    Some((group, FILES.iter().position(|known| *known == file)?))
}

impl ClusterDb {
    /// False if the group has its passwords on a disk, or uses those of a domain.
    #[must_use]
    pub fn has_own_passwords(&self, group: &str) -> bool {
        let keeps_them =
            |of: &Resource| ["passdb_dir", "account_dir"].iter().any(|key| of.properties.contains_key(*key));
        !self.resources.values().any(|of| of.group == group && keeps_them(of))
    }

    /// Whether the group's passwords follow this resource.
    #[must_use]
    pub fn needs_passwords(&self, resource: &Resource) -> bool {
        resource.kind == "FileShare"
            && self.rules().has_group_passwords
            && self.has_own_passwords(&resource.group)
    }

    /// Takes the passwords from the shares that had them among their own checkpoints.
    pub(super) fn move_passwords_to_groups(&mut self) {
        let mut found = BTreeMap::new();
        for resource in self.resources.values_mut() {
            let paths = std::mem::take(&mut resource.checkpoints);
            for (index, path) in paths.into_iter().enumerate() {
                let saved = self.checkpoints.remove(&FileHead::key(&resource.name, index));
                let Some((directory, file)) = parse_path(&path) else {
                    let key = FileHead::key(&resource.name, resource.checkpoints.len());
                    self.checkpoints.extend(saved.map(|saved| (key, saved)));
                    resource.checkpoints.push(path);
                    continue;
                };
                // A share that has changed its group still has the passwords of the first, unless that has newer ones.
                let group = if self.groups.contains_key(directory) { directory } else { &resource.group };
                let key = key(group, file);
                if group == resource.group || !found.contains_key(&key) {
                    found.extend(saved.map(|saved| (key, saved)));
                }
            }
        }
        self.checkpoints.extend(found);
    }

    pub(super) fn forget_passwords(&mut self, group: &str) {
        for index in 0..FILES.len() {
            self.checkpoints.remove(&key(group, index));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::db::tests::{Bed, new_resource};
    use crate::db::{Command, NewResource};

    #[test]
    fn the_passwords_of_a_share_pass_to_its_group_and_end_with_it() {
        let mut bed = Bed::nodes(1);
        bed.db.feature_level = 10;
        bed.group("files", &[]);
        let paths =
            ["/s/fileserver/files/private/passdb.tdb", "/etc/own", "/s/fileserver/files/private/secrets.tdb"];
        let resource =
            NewResource { checkpoints: paths.map(Into::into).into(), ..new_resource("docs", "files", "") };
        bed.ok(Command::ResourceAdd { resource });
        for (index, value) in [b"p", b"o", b"s"].into_iter().enumerate() {
            bed.ok(Command::CheckpointPut {
                name: FileHead::key("docs", index),
                value: value.into(),
                owner: None,
            });
        }
        bed.ok(Command::RaiseFeatureLevel { level: 11 });
        assert_eq!(bed.db.resources["docs"].checkpoints, ["/etc/own"]);
        let of_group = [(key("files", 0), b"p".to_vec()), (key("files", 1), b"s".to_vec())];
        assert_eq!(bed.db.checkpoints[&FileHead::key("docs", 0)], b"o");
        bed.ok(Command::ResourceRemove { name: "docs".into() });
        assert_eq!(bed.db.checkpoints, of_group.into());
        bed.ok(Command::GroupRemove { name: "files".into() });
        assert!(bed.db.checkpoints.is_empty());
    }
}
