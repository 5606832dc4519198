//! The TPM in a definition. An element in `<metadata>` names the state file, from the moment that the file exists.

use crate::libvirt::xml::{Edits, TPM_STATE, escaped, parse, tpm_state_of};
use roxmltree::Node;
use std::path::{Path, PathBuf};

const NAMESPACE: &str = "urn:csvfs:tpm:1";

fn children<'a, 'input>(node: Node<'a, 'input>, name: &'a str) -> impl Iterator<Item = Node<'a, 'input>> {
    node.children().filter(move |child| child.has_tag_name(name))
}

fn devices<'a, 'input>(root: Node<'a, 'input>) -> impl Iterator<Item = Node<'a, 'input>> {
    children(root, "devices").flat_map(|devices| children(devices, "tpm"))
}

/// What a definition states about its TPM.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Tpm {
    /// Whether the guest has a TPM at its next start.
    pub is_present: bool,
    /// The state file. It is kept when the device is removed.
    pub recorded: Option<PathBuf>,
}

impl Tpm {
    /// Fails if the cluster cannot take the state to another node.
    pub(crate) fn read(root: Node<'_, '_>) -> Result<Tpm, &'static str> {
        for device in devices(root) {
            let backend = children(device, "backend").find(|node| node.attribute("type") == Some("emulator"));
            let backend = backend.ok_or(
                "its TPM is a device or process of this node; use <backend type='emulator' version='2.0'/>",
            )?;
            if backend.attribute("version") != Some("2.0") {
                return Err(
                    "its TPM is not version 2.0; suspend disk encryption in the guest, then set version='2.0'",
                );
            }
            if children(backend, "source").next().is_some() {
                return Err("its TPM has a <source>; while the guest is off, move the state to \
                            /var/lib/libvirt/swtpm/UUID/tpm2/tpm2-00.permall and remove that element");
            }
        }
        let recorded = root.descendants().find_map(tpm_state_of).map(PathBuf::from);
        Ok(Tpm { is_present: devices(root).next().is_some(), recorded })
    }

    /// Where the state belongs, if the guest has or had a TPM.
    pub(crate) fn file(&self, definition: &Path) -> Option<PathBuf> {
        self.recorded.clone().or_else(|| self.is_present.then(|| default_file(definition)))
    }
}

pub(super) fn default_file(definition: &Path) -> PathBuf {
    let mut file = definition.to_owned();
    if file.extension().is_some_and(|extension| extension == "xml") {
        file.set_extension("");
    }
    file.as_mut_os_string().push(".tpm");
    file
}

/// The definition with `file` as its state file. It also keeps libvirt from deleting the working copy when the guest stops.
pub(crate) fn with_state(text: &str, file: Option<&Path>) -> Result<String, String> {
    let (document, mut edits) = (parse(text)?, Edits::default());
    let root = document.root_element();
    for backend in devices(root).flat_map(|device| children(device, "backend")) {
        let after_name = backend.range().start + "<backend".len();
        match backend.attribute_node("persistent_state") {
            Some(old) => edits.replace(old.range_value(), "yes"),
            None => edits.replace(after_name..after_name, " persistent_state='yes'"),
        }
    }
    if root.descendants().find_map(tpm_state_of).map(Path::new) != file {
        let element = file.map_or_else(String::new, |file| {
            format!(
                "<csvfs:{TPM_STATE} xmlns:csvfs='{NAMESPACE}' file='{}'/>",
                escaped(&file.to_string_lossy())
            )
        });
        match children(root, "metadata").next() {
            Some(metadata) => edits.set(metadata, &[TPM_STATE], &element),
            None => edits.append(root, &format!("<metadata>{element}</metadata>")),
        }
    }
    Ok(edits.apply(text))
}

/// A definition from libvirt, with the state file of the `stored` one: libvirt's copy may lack it or name an earlier one.
pub(crate) fn keep_state(text: &str, stored: &str) -> Result<String, String> {
    let Ok(stored) = parse(stored) else { return Ok(text.to_owned()) };
    with_state(text, stored.descendants().find_map(tpm_state_of).map(Path::new))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{libvirt, vm_copy};
    use csv_resource_api::testbed::properties;

    const DOMAIN: &str =
        "<domain><devices><tpm><backend type='emulator' version='2.0'/></tpm></devices></domain>";

    fn read(text: &str) -> Result<Tpm, &'static str> {
        Tpm::read(parse(text).unwrap().root_element())
    }

    #[test]
    fn a_tpm_that_cannot_leave_its_node_is_refused() {
        for (old, new, why) in [
            ("emulator", "passthrough", "of this node"),
            ("2.0", "1.2", "not version 2.0"),
            ("/>", "><source type='dir' path='/a'/></backend>", "<source>"),
        ] {
            assert!(read(&DOMAIN.replace(old, new)).unwrap_err().contains(why), "{new}");
        }
    }

    #[test]
    fn the_state_file_follows_edits_moves_and_clones() {
        let recorded = |text: Result<String, String>| read(&text.unwrap()).unwrap().recorded.unwrap();
        let stored = with_state(DOMAIN, Some("/V/a&b".as_ref())).unwrap();
        assert!(stored.contains("persistent_state='yes'"));
        assert_eq!(keep_state(&stored, &stored).unwrap(), stored);
        for edited in [DOMAIN, "<domain><metadata/></domain>", &stored.replace("/V/", "/old/")] {
            assert_eq!(recorded(keep_state(edited, &stored)), Path::new("/V/a&b"));
        }
        assert_eq!(libvirt::devices(&stored).unwrap().disks[0].name, "tpm");
        assert_eq!(recorded(libvirt::moved(&stored, "/V/a&b".as_ref(), "/W/a".as_ref())), Path::new("/W/a"));
        let renames = properties(&[("/V/a&b", "/V/c")]);
        assert_eq!(recorded(vm_copy::clone_definition(&stored, "c", &renames)), Path::new("/V/c"));
    }
}
