//! What an operation reserves for itself, and which reservations exclude each other (decision 072).

use serde::{Deserialize, Serialize};
use std::fmt;
use std::path::Path;

/// A reservation. It restricts administrators, and never a failover or a stop.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Claim {
    /// Nobody else creates, starts, edits or removes the VM with this name.
    Vm(String),
    /// As `Vm`, and stopping the VM cancels the operation, which would start it again.
    Restart(String),
    /// A file, or a directory with its contents. `path` is relative to the root of the volume.
    Path { volume: String, path: String, access: Access },
    /// Work of which only one instance runs at a time. Its volume cannot be removed meanwhile.
    Activity { name: String, volume: Option<String> },
}

/// What an operation does with a path.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Access {
    Read,
    /// The path appears with its complete contents.
    Create,
    Remove,
    /// The contents may be incomplete until the operation ends.
    Replace,
}

impl Claim {
    #[must_use]
    pub fn path(volume: &str, path: &str, access: Access) -> Claim {
        Claim::Path { volume: volume.to_owned(), path: path.to_owned(), access }
    }

    /// An activity of the whole cluster.
    #[must_use]
    pub fn activity(name: &str) -> Claim {
        Claim::Activity { name: name.to_owned(), volume: None }
    }

    /// An activity on one volume.
    #[must_use]
    pub fn on_volume(name: &str, volume: &str) -> Claim {
        Claim::Activity { name: name.to_owned(), volume: Some(volume.to_owned()) }
    }

    #[must_use]
    pub fn vm(&self) -> Option<&str> {
        match self {
            Claim::Vm(name) | Claim::Restart(name) => Some(name),
            Claim::Path { .. } | Claim::Activity { .. } => None,
        }
    }

    #[must_use]
    pub fn volume(&self) -> Option<&str> {
        match self {
            Claim::Path { volume, .. } => Some(volume),
            Claim::Activity { volume, .. } => volume.as_deref(),
            Claim::Vm(_) | Claim::Restart(_) => None,
        }
    }

    /// True if two operations cannot hold these claims at the same time.
    #[must_use]
    pub fn excludes(&self, other: &Claim) -> bool {
        let (Claim::Path { path, access, .. }, Claim::Path { path: other_path, access: other_access, .. }) =
            (self, other)
        else {
            return self == other || self.vm().is_some_and(|vm| other.vm() == Some(vm));
        };
        let is_below = |inner: &str, outer: &str| Path::new(inner).starts_with(outer);
        self.volume() == other.volume()
            && match (access, other_access) {
                (Access::Read, Access::Read) => false,
                (Access::Read, Access::Create) => is_below(path, other_path),
                (Access::Create, Access::Read) => is_below(other_path, path),
                _ => is_below(path, other_path) || is_below(other_path, path),
            }
    }

    /// True if a snapshot of this path would hold incomplete contents, or a link in the place of the file that it names.
    #[must_use]
    pub fn spoils_snapshot(&self, of_volume: &str, of_path: &str) -> bool {
        let Claim::Path { volume, path, access } = self else { return false };
        match access {
            Access::Read | Access::Create => false,
            Access::Remove => volume == of_volume && path == of_path,
            Access::Replace => self.excludes(&Claim::path(of_volume, of_path, Access::Read)),
        }
    }
}

impl fmt::Display for Claim {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Claim::Vm(name) | Claim::Restart(name) => write!(f, "VM {name}"),
            Claim::Path { volume, path, .. } => write!(f, "/{path} on {volume}"),
            Claim::Activity { name, volume: Some(volume) } => write!(f, "the {name} of {volume}"),
            Claim::Activity { name, volume: None } => f.write_str(name),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::Access::{Create, Read, Remove, Replace};
    use super::*;

    #[test]
    fn paths_exclude_each_other_by_containment_and_access() {
        for (one, other, excludes) in [
            (("A", "d/f", Read), ("A", "d/f", Read), false),
            (("A", "d/f", Read), ("A", "d/f", Create), true),
            (("A", "d", Read), ("A", "d/f", Create), false),
            (("A", "d", Read), ("A", "d/f", Replace), true),
            (("A", "", Replace), ("A", "d/f", Create), true),
            (("A", "d/f", Remove), ("A", "d/f2", Remove), false),
            (("A", "d/f", Replace), ("B", "d/f", Replace), false),
        ] {
            let [one, other] = [one, other].map(|(volume, path, access)| Claim::path(volume, path, access));
            assert_eq!([one.excludes(&other), other.excludes(&one)], [excludes; 2], "{one:?} {other:?}");
        }
    }

    #[test]
    fn only_incomplete_or_vanishing_files_spoil_a_snapshot() {
        let spoils = |access, of| Claim::path("A", "d/f", access).spoils_snapshot("A", of);
        assert!(spoils(Replace, "") && spoils(Replace, "d/f") && spoils(Remove, "d/f"));
        assert!(!spoils(Remove, "d") && !spoils(Create, "d") && !spoils(Replace, "e"));
    }
}
