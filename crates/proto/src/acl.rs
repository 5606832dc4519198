//! POSIX ACLs in the form of their extended attributes.

const ACCESS_ACL: &[u8] = b"system.posix_acl_access";

/// The permissions that an extended attribute stands for, if it is an access ACL with only the three entries that repeat a mode.
#[must_use]
pub fn mode_of_acl(name: &[u8], value: &[u8]) -> Option<u32> {
    const VERSION: [u8; 4] = 2_u32.to_le_bytes();
    /// `ACL_USER_OBJ`, `ACL_GROUP_OBJ` and `ACL_OTHER`.
    const TAGS: [u8; 3] = [0x01, 0x04, 0x20];
    let entries = value.strip_prefix(&VERSION).filter(|entries| name == ACCESS_ACL && entries.len() == 24)?;
    entries.chunks(8).zip(TAGS).try_fold(0, |mode, (entry, tag)| {
        (entry[..2] == [tag, 0] && entry[2] < 8 && entry[3] == 0).then(|| mode << 3 | u32::from(entry[2]))
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_an_acl_that_repeats_the_mode_is_a_chmod() {
        let mode = |name: &[u8], entries: &[(u8, u8)]| {
            let entries =
                entries.iter().flat_map(|(tag, permissions)| [*tag, 0, *permissions, 0, 255, 255, 255, 255]);
            let value = Vec::from_iter([2, 0, 0, 0].into_iter().chain(entries));
            mode_of_acl(name, &value)
        };
        assert_eq!(mode(ACCESS_ACL, &[(1, 7), (4, 5), (0x20, 0)]), Some(0o750));
        assert_eq!(mode(ACCESS_ACL, &[(1, 7), (4, 5), (0x10, 5), (0x20, 0)]), None);
        assert_eq!(mode(b"user.copy", &[(1, 7), (4, 5), (0x20, 0)]), None);
    }
}
