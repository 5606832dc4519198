//! Finds images of running VMs whose names lead to other files than the ones that their guests have open.
//!
//! The `status` verb of a VM reports the inode numbers of its images, which are the same on every node.

use csv_vm::reply::GuestStatus;
use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

/// A VM whose images match its last reply is asked again after this long, since it may have opened others.
const ASK_AGAIN: Duration = Duration::from_secs(30);

/// The last reply of one VM, so that it need not be asked at every check.
#[derive(Debug, Default)]
pub(crate) struct OpenImages {
    asked: Option<Instant>,
    inodes: BTreeMap<PathBuf, u64>,
}

impl OpenImages {
    /// The replaced images. `inode` returns the number of the file that a path leads to now, if that is known. A difference counts
    /// only against a new reply.
    pub(crate) fn replaced(
        &mut self,
        now: Instant,
        inode: impl Fn(&Path) -> Option<u64>,
        status: impl FnOnce() -> Option<GuestStatus>,
    ) -> Vec<PathBuf> {
        let is_recent = self.asked.is_some_and(|at| now.duration_since(at) < ASK_AGAIN);
        if is_recent && self.differing(&inode).is_empty() {
            return Vec::new();
        }
        // Earlier releases report no numbers.
        let inodes = status().and_then(|status| status.hardware?.inodes).into_iter().flatten();
        *self = OpenImages {
            asked: Some(now),
            inodes: inodes.map(|(path, inode)| (path.into(), inode)).collect(),
        };
        self.differing(&inode)
    }

    fn differing(&self, inode: &impl Fn(&Path) -> Option<u64>) -> Vec<PathBuf> {
        let differing =
            self.inodes.iter().filter(|(path, open)| inode(path).is_some_and(|now| now != **open));
        differing.map(|(path, _)| path.clone()).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn only_a_new_reply_proves_that_an_image_was_replaced() {
        let (mut images, now) = (OpenImages::default(), Instant::now());
        let with =
            |inode: u64| move || csv_tasks::decode(json!({ "hardware": { "inodes": { "/a": inode } } })).ok();
        assert!(images.replaced(now, |_| Some(1), with(1)).is_empty());
        assert!(images.replaced(now, |_| Some(1), || panic!("nothing has changed")).is_empty());
        assert!(images.replaced(now, |_| None, || panic!("the volume does not answer")).is_empty());
        assert_eq!(images.replaced(now, |_| Some(2), with(1)), [Path::new("/a")]);
        assert!(images.replaced(now, |_| Some(2), with(2)).is_empty(), "the VM was restarted");
        assert_eq!(images.replaced(now + ASK_AGAIN, |_| Some(2), with(3)), [Path::new("/a")]);
        assert!(images.replaced(now + ASK_AGAIN, |_| Some(2), || Some(GuestStatus::default())).is_empty());
    }
}
