//! Attributes tell which extended attributes a file may have, by one bit for each name. `ls -l` and `cp -a` ask every file for some
//! that hardly any has; so its node can answer by itself.

use crate::Attr;

fn bit(name: &[u8]) -> u64 {
    1 << (crc32fast::hash(name) % u64::BITS)
}

impl Attr {
    /// These attributes, of a file that has extended attributes of these names and no others.
    #[must_use]
    pub fn with_xattrs(self, names: &[Vec<u8>]) -> Attr {
        Attr { xattr_bits: Some(names.iter().fold(0, |bits, name| bits | bit(name))), ..self }
    }

    /// Is it certain that getxattr(2) of this name fails with ENODATA? A name that the file system does not take has another error.
    #[must_use]
    pub fn lacks_xattr(&self, name: &[u8]) -> bool {
        let is_in = |space: &str| name.len() > space.len() && name.starts_with(space.as_bytes());
        let is_taken = ["user.", "trusted.", "security."].into_iter().any(is_in)
            || matches!(name, b"system.posix_acl_access" | b"system.posix_acl_default");
        is_taken && self.xattr_bits.is_some_and(|bits| bits & bit(name) == 0)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_what_is_certainly_absent_is_lacking() {
        assert!(!Attr::default().lacks_xattr(b"user.a"), "a coordinator of a former release does not tell");
        let attr = Attr::default().with_xattrs(&[b"security.selinux".to_vec(), b"user.a".to_vec()]);
        assert!(!attr.lacks_xattr(b"user.a") && !attr.lacks_xattr(b"security.selinux"));
        assert!(attr.lacks_xattr(b"system.posix_acl_access"));
        assert!(!attr.lacks_xattr(b"nonsense.a") && !attr.lacks_xattr(b"user."));
    }
}
