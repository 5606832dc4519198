//! Images of other hypervisors, which would run as raw disks with their own metadata as content.
//!
//! A signature only ever leads to a refusal, never to opening the image in that format: a guest can write one into its raw disk.

use super::disk::Disk;
use crate::images::Format;
use crate::images::signature::recognize;
use csv_resource_api::api::Failure;
use std::fs::File;

/// Refuses such an image, unless the disk has `format=raw`. May hang with its storage.
pub(crate) fn refuse(disk: &Disk) -> Result<(), Failure> {
    if disk.format != Format::Raw || disk.format_given {
        return Ok(());
    }
    let path = disk.path.display();
    let found = File::open(&disk.path).and_then(|mut file| recognize(&mut file));
    let found = found.map_err(|error| Failure::new(format!("the image {path} cannot be read: {error}")))?;
    let Some((name, driver)) = found else { return Ok(()) };
    Err(Failure::Config(format!(
        "the image {path} is in the format {name}, which is not supported; convert it with `csvctl \
         disk import --format {driver} {path} NEW.img` and use the new file, or set format=raw to present \
         the file to the guest as it is"
    )))
}

#[cfg(test)]
mod tests {
    use super::*;
    use csv_resource_api::testbed::sh;

    #[test]
    fn images_of_other_hypervisors_are_refused_unless_raw_is_given() {
        csv_test_support::unless_installed("qemu-img");
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("a.img").display().to_string();
        let check = |options: &str| refuse(&Disk::parse("disk", &format!("{path}{options}")).unwrap());
        for (driver, option) in [
            ("vhdx", "subformat=dynamic"),
            ("vmdk", "subformat=monolithicSparse"),
            ("vmdk", "subformat=monolithicFlat"),
            ("vpc", "subformat=dynamic"),
            ("vpc", "subformat=fixed"),
            ("vdi", "static=off"),
        ] {
            sh("qemu-img", &["create", "-q", "-f", driver, "-o", option, &path, "4M"]);
            let error = check("").unwrap_err().to_string();
            assert!(error.contains(&format!("csvctl disk import --format {driver} ")), "{option}: {error}");
            assert_eq!(check(",format=raw"), Ok(()));
        }
        std::fs::write(&path, b"raw").unwrap();
        assert_eq!(check(""), Ok(()));
    }
}
