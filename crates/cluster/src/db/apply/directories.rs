//! Renames of volumes, and the names of subvolumes.

use super::resources::resource_bytes;
use super::{At, check_name, done, unchanged};
use crate::db::command::Answer;
use crate::db::{ClusterDb, DirectoryChange, EventKind, Refused, Volume};
use csv_types::subvolume::SUBVOLUMES_MAX;

const FORMER_NAMES_MAX: usize = 64;

impl ClusterDb {
    /// Refuses a name that a rename or a subvolume has taken.
    ///
    /// # Errors
    /// What has taken it.
    pub fn check_not_reserved(&self, name: &str) -> Result<(), Refused> {
        // The names in labels may differ only in case, as in earlier releases.
        let is_label =
            |other: &String| other.to_lowercase() != name.to_lowercase() || self.volumes.contains_key(other);
        if self.volumes.contains_key(name) || self.directory_names().all(is_label) {
            Ok(())
        } else {
            self.check_directory_free(name, None)
        }
    }

    pub(super) fn check_directory_free(&self, name: &str, renamed: Option<&Volume>) -> Result<(), Refused> {
        let similar = self.directory_names().filter(|other| other.to_lowercase() == name.to_lowercase());
        let mut holders = similar.filter_map(|other| self.find_directory(other));
        let hint = match holders.find(|(volume, subvolume)| subvolume.is_some() || Some(*volume) != renamed) {
            None => return Ok(()),
            Some((volume, Some(_))) => format!(" as a subvolume of {}", volume.directory()),
            Some((volume, None)) => {
                format!(" as the current or a former name of volume {}", volume.directory())
            }
        };
        Err(Refused::Duplicate {
            what: "directory".into(),
            name: name.into(),
            hint: hint + ": choose another name",
        })
    }

    /// The name replaces another in command lines and lists, so it must need no quoting.
    fn check_new_directory(&self, name: &str, renamed: Option<&Volume>) -> Result<(), Refused> {
        check_name("directory", name)?;
        if name.contains(|c: char| c.is_ascii_punctuation() && !"-_.+@".contains(c)) {
            let why = "it must have no punctuation but - _ . + and @".into();
            return Err(Refused::BadName { what: "directory".into(), name: name.into(), why });
        }
        self.check_directory_free(name, renamed)
    }

    pub(super) fn volume_directory(&mut self, at: At, name: &str, change: &DirectoryChange) -> Answer {
        let old = self.need_volume(name)?.clone();
        let mut new = old.clone();
        let own = &mut new.directories;
        let (kind, message) = match change {
            DirectoryChange::Rename { to, .. } if to == old.directory() => return unchanged(),
            DirectoryChange::Rename { from: current, .. } | DirectoryChange::DropFormer { current }
                if current != old.directory() =>
            {
                return Err(Refused::Invalid(format!(
                    "{current} was renamed to {} meanwhile",
                    old.directory()
                )));
            }
            DirectoryChange::Rename { from, to, .. } => {
                self.check_new_directory(to, Some(&old))?;
                own.former.remove(to);
                own.former.insert(from.clone(), true);
                own.current = Some(to.clone());
                (EventKind::VolumeRenamed, format!("volume {from} was renamed to {to}"))
            }
            DirectoryChange::DropFormer { current } => {
                own.former.values_mut().for_each(|works| *works = false);
                own.mount_point.clone_from(&own.current);
                (EventKind::VolumeRenamed, format!("the old paths of volume {current} were dropped"))
            }
            DirectoryChange::AddSubvolume(subvolume) => {
                if own.subvolumes.insert(subvolume.clone()) {
                    self.check_new_directory(subvolume, None)?;
                }
                (
                    EventKind::SubvolumesChanged,
                    format!("subvolume {subvolume} was added to {}", old.directory()),
                )
            }
            DirectoryChange::RemoveSubvolume(subvolume) => {
                own.subvolumes.remove(subvolume);
                (
                    EventKind::SubvolumesChanged,
                    format!("subvolume {subvolume} was removed from {}", old.directory()),
                )
            }
        };
        for (what, count, max) in [
            ("former names", own.former.len(), FORMER_NAMES_MAX),
            ("subvolumes", own.subvolumes.len(), SUBVOLUMES_MAX),
        ] {
            if count > max {
                return Err(Refused::TooMany { what: format!("{what} of one volume"), max: max as u64 });
            }
        }
        if new == old {
            return unchanged();
        }
        self.volumes.insert(name.into(), new);
        if let DirectoryChange::Rename { mount_dir, .. } = change {
            self.respell_resources(mount_dir).inspect_err(|_| drop(self.volumes.insert(name.into(), old)))?;
        }
        self.emit(at, kind, None, name, message);
        done()
    }

    fn respell_resources(&mut self, mount_dir: &str) -> Result<(), Refused> {
        let mut resources = self.resources.clone();
        for (name, resource) in &mut resources {
            self.respell_properties(mount_dir, &resource.kind, &mut resource.properties);
            if self.resources.get(name) != Some(resource) {
                self.check_resource(resource)?;
            }
        }
        let [before, after] = [&self.resources, &resources].map(|all| all.values().map(resource_bytes).sum());
        self.room_for(before, after, "")?;
        let before = std::mem::replace(&mut self.resources, resources);
        self.revise(|of| before.get(&of.name) != Some(of));
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::db::tests::{Bed, new_resource};
    use crate::db::{Applied, Command, NewResource};

    fn change(change: DirectoryChange) -> Command {
        Command::VolumeDirectory { name: "V".into(), change }
    }

    fn rename(from: &str, to: &str) -> Command {
        change(DirectoryChange::Rename { from: from.into(), to: to.into(), mount_dir: "/CS".into() })
    }

    fn bed() -> Bed {
        let mut bed = Bed::nodes(1);
        ["V", "V2", "V:x"].iter().for_each(|name| bed.add_volume(name, &[]));
        bed
    }

    #[test]
    fn a_rename_changes_whole_paths_only() {
        let mut bed = bed();
        let text =
            r#"/CS/@ --in=/CS/@/a,b ["/CS/@/CS/V"] /CS/@:/CS/@ /CS/V2/a /CS/V:x/a /old/CS/V/a /CS/Vä /CS/"#;
        bed.group("g", &[]);
        let properties = [("command".to_owned(), text.replace('@', "V"))].into();
        bed.ok(Command::ResourceAdd { resource: NewResource { properties, ..new_resource("r", "g", "") } });
        for (from, to) in [("V", "Büro"), ("Büro", "BÜRO"), ("BÜRO", "V")] {
            bed.ok(rename(from, to));
            assert_eq!(bed.ok(rename(from, to)), Applied::Unchanged);
            assert_eq!(bed.db.resources["r"].properties["command"], text.replace('@', to));
        }
    }

    #[test]
    fn a_name_belongs_to_one_volume_even_after_its_path_is_dropped() {
        let mut bed = bed();
        bed.ok(change(DirectoryChange::AddSubvolume("Sales".into())));
        for (to, why) in [("v2", "volume V2"), ("sales", "subvolume"), ("a,b", "punctuation"), (".a", "dot")]
        {
            bed.refused(rename("V", to), why);
        }
        bed.ok(rename("V", "A"));
        bed.ok(rename("A", "B"));
        bed.refused(rename("V", "A"), "meanwhile");
        bed.refused(change(DirectoryChange::DropFormer { current: "A".into() }), "meanwhile");
        assert_eq!(bed.db.volumes["V"].mount_name(), "V");
        bed.ok(change(DirectoryChange::DropFormer { current: "B".into() }));
        let volume = bed.db.find_volume("a").unwrap();
        assert_eq!((volume.mount_name().as_str(), volume.directories.kept().count()), ("B", 0));
        bed.refused(change(DirectoryChange::AddSubvolume("A".into())), "former name");
        assert!(["A", "b", "Sales"].iter().all(|name| bed.db.check_not_reserved(name).is_err()));
    }

    #[test]
    fn earlier_releases_never_see_the_new_field() {
        let mut bed = bed();
        bed.db.feature_level = 5;
        bed.refused(rename("V", "A"), "feature level 6");
        assert!(serde_json::to_value(&bed.db.volumes["V"]).unwrap().get("directories").is_none());
    }
}
