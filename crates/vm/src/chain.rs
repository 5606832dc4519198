//! The other files in which a disk image keeps data. A snapshot captures backing files, and refuses every other layout.

use crate::files::{Location, Locator, machine_images};
use crate::images::{Format, qcow2, signature};
use crate::vm_copy::Renames;
use csv_types::groups::DOMAIN;
use std::collections::BTreeMap;
use std::io::Read;
use std::path::{Path, PathBuf};

const BACKING_FILES_MAX: usize = 64;
/// The formats that QEMU reads from one file.
const SELF_CONTAINED: [&str; 5] = ["raw", "vdi", "vpc", "vhdx", "luks"];

type Properties = BTreeMap<String, String>;
/// The backing files of each image that has some, nearest first and without symbolic links, by the image's configured path.
pub type Chains = BTreeMap<String, Vec<String>>;

/// What a VM's configuration says about one image.
#[derive(Debug, Default)]
struct Declared {
    format: String,
    /// Those that a libvirt definition names. They take precedence over the headers.
    other_files: Vec<PathBuf>,
}

/// The backing file that a qcow2 image names.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Backing {
    /// Relative to the image's directory, or absolute.
    pub name: PathBuf,
    pub is_qcow2: bool,
}

fn head(image: &Path) -> Result<Vec<u8>, String> {
    let mut head = Vec::new();
    let read =
        std::fs::File::open(image).and_then(|file| file.take(qcow2::HEADER_BYTES).read_to_end(&mut head));
    read.map(|_| head).map_err(|error| format!("cannot be read: {error}"))
}

/// Reads the header of a qcow2 image.
///
/// # Errors
/// The end of a sentence about the image: it cannot be read, has a data file, or has a backing file of another format.
pub fn backing_of(image: &Path) -> Result<Option<Backing>, String> {
    let head = head(image)?;
    let base = if head.starts_with(&qcow2::MAGIC) { qcow2::base(&head)? } else { None };
    Ok(base.map(|base| Backing { name: base.name.into(), is_qcow2: base.format == Format::Qcow2 }))
}

/// True if a built-in VM opens the image at this configured path as qcow2.
#[must_use]
pub fn is_qcow2(kind: &str, properties: &Properties, configured: &str) -> bool {
    machine_images(kind, properties).iter().any(|image| image.is_qcow2 && image.path == Path::new(configured))
}

/// True for a disk of a built-in VM that is not declared to be raw or qcow2.
fn lacks_format(kind: &str, properties: &Properties, configured: &str) -> bool {
    let is_it = |(key, value): (&String, &String)| {
        !value.contains("format=")
            && machine_images(kind, &[(key.clone(), value.clone())].into())
                .iter()
                .any(|image| image.path == Path::new(configured))
    };
    properties.iter().any(is_it)
}

fn declared_in(definition: &str) -> BTreeMap<String, Declared> {
    let Ok(document) = roxmltree::Document::parse(definition) else { return BTreeMap::new() };
    let disk = |disk: roxmltree::Node<'_, '_>| {
        let child = |name: &str| disk.children().find(|child| child.has_tag_name(name));
        let source = child("source")?;
        let others = disk.descendants().filter(|node| node.has_tag_name("source") && *node != source);
        let declared = Declared {
            format: child("driver").and_then(|driver| driver.attribute("type")).unwrap_or("raw").to_owned(),
            other_files: others
                .map(|node| node.attribute("file").unwrap_or("a network or block device").into())
                .collect(),
        };
        Some((source.attribute("file")?.to_owned(), declared))
    };
    document.descendants().filter(|node| node.has_tag_name("disk")).filter_map(disk).collect()
}

/// The chains of those images in `files` that a VM writes. `live_disks` are open in a libvirt guest, perhaps without being in its
/// definition.
///
/// # Errors
/// A snapshot would lack some of the guest's data.
pub fn chains(
    locator: &Locator<'_>,
    kind: &str,
    properties: &Properties,
    files: &Renames,
    live_disks: &[PathBuf],
) -> Result<Chains, String> {
    let mut declared = declared_in(&locator.definition(kind, properties).unwrap_or_default());
    let mut chains = Chains::new();
    for (configured, real) in files {
        let mut known = declared.remove(configured).unwrap_or_default();
        let may_be_overlay =
            kind == DOMAIN && known.format.is_empty() && live_disks.contains(&configured.into());
        if may_be_overlay || is_qcow2(kind, properties, configured) {
            known.format = "qcow2".to_owned();
        } else if lacks_format(kind, properties, configured) {
            // A cold start refuses such an image too, unless it is declared raw.
            let found = std::fs::File::open(real).and_then(|mut file| signature::recognize(&mut file));
            known.format = found
                .map_err(|error| format!("{configured} cannot be read: {error}"))?
                .map_or("", |(_, driver)| driver)
                .to_owned();
        }
        let chain = chain_of(locator, configured.as_ref(), real.as_ref(), &known)
            .map_err(|why| format!("{configured} {why}"))?;
        chains.extend((!chain.is_empty()).then(|| (configured.clone(), chain)));
    }
    Ok(chains)
}

fn chain_of(
    locator: &Locator<'_>,
    configured: &Path,
    real: &Path,
    declared: &Declared,
) -> Result<Vec<String>, String> {
    const CONVERT: &str = "convert it to one raw or qcow2 file with `qemu-img convert`";
    let (mut chain, mut named) = (Vec::new(), configured.to_owned());
    let mut next = match declared.format.as_str() {
        "qcow2" => backing_of(real)?,
        "vmdk" if is_whole_vmdk(&head(real)?) => None,
        format if format.is_empty() || SELF_CONTAINED.contains(&format) => None,
        format => {
            return Err(format!("is a {format} image that may keep its data in other files; {CONVERT}"));
        }
    };
    while let Some(Backing { name, is_qcow2 }) = next {
        named = named.with_file_name("").join(name);
        let Location::OnVolume(file) = locator.locate(&named) else {
            return Err(format!(
                "needs the backing file {}, which is missing or on no available volume",
                named.display()
            ));
        };
        if chain.len() == BACKING_FILES_MAX {
            return Err(format!("has more than {BACKING_FILES_MAX} backing files; {CONVERT}"));
        }
        let needs = |why| format!("needs {}, which {why}", named.display());
        next = if is_qcow2 { backing_of(&file).map_err(needs)? } else { None };
        chain.push(file.display().to_string());
    }
    let is_captured = |file: &&PathBuf| matches!(locator.locate(file), Location::OnVolume(real) if chain.contains(&real.display().to_string()));
    match declared.other_files.iter().find(|file| !is_captured(file)) {
        Some(file) => Err(format!(
            "uses {} according to the definition, but not to its header; {CONVERT}",
            file.display()
        )),
        None => Ok(chain),
    }
}

/// A sparse extent with a capacity has its descriptor embedded, and QEMU reads no other extent.
fn is_whole_vmdk(head: &[u8]) -> bool {
    let has_parent = String::from_utf8_lossy(head).contains("parentFileNameHint");
    head.starts_with(b"KDMV") && head.get(12..20).is_some_and(|capacity| capacity != [0; 8]) && !has_parent
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_image_with_data_outside_the_snapshot_is_refused() {
        let (dir, volumes) = (tempfile::tempdir().unwrap(), BTreeMap::new());
        let (locator, image) = (Locator::new(Path::new("/none"), &volumes, &|_| {}), dir.path().join("a"));
        let chain = |format: &str, bytes: &[u8], other_files: &[&str]| {
            std::fs::write(&image, bytes).unwrap();
            let other_files = other_files.iter().map(PathBuf::from).collect();
            chain_of(&locator, &image, &image, &Declared { format: format.into(), other_files })
        };
        let overlay = qcow2::header("base", Some("raw"), 0);
        assert_eq!(chain("raw", &overlay, &[]), Ok(Vec::new()), "a raw disk's header is the guest's data");
        assert_eq!(chain("vmdk", b"KDMV\x01\0\0\0\0\0\0\0\x01\0\0\0\0\0\0\0", &[]), Ok(Vec::new()));
        for (refused, why) in [
            (chain("qcow2", &overlay, &[]), "on no available volume"),
            (chain("qcow2", &qcow2::header("base", Some("raw"), 4), &[]), "data_file"),
            (chain("vmdk", b"# Disk DescriptorFile", &[]), "other files"),
            (chain("qed", b"QED", &[]), "other files"),
            (chain("raw", b"", &["/b"]), "according to the definition"),
        ] {
            assert!(refused.as_ref().unwrap_err().contains(why), "{refused:?}");
        }
    }
}
