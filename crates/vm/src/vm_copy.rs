//! What a snapshot of a VM must hold, and how a clone differs from its original. For built-in VMs and libvirt guests.

use super::files::{Location, Locator};
use super::libvirt::Definition;
use super::libvirt::xml::{TPM_STATE, escaped, nvram_of};
use super::qemu;
use csv_types::groups::{DOMAIN, TEMPLATE};
use roxmltree::{Document, Node};
use std::collections::BTreeMap;
use std::ops::Range;
use std::path::{Path, PathBuf};
use uuid::Uuid;

type Properties = BTreeMap<String, String>;
/// New paths, by the paths that the original's configuration has.
pub type Renames = BTreeMap<String, String>;

/// The properties that may be stored with a snapshot.
#[must_use]
pub fn without_secrets(mut properties: Properties) -> Properties {
    properties.remove(qemu::SECRET);
    properties
}

/// The files that hold a VM's state: for each path in its configuration and in `live_disks`, the path without symbolic links.
///
/// # Errors
/// A file is missing or on no volume.
pub fn state_files(
    locator: &Locator<'_>,
    mount_dir: &Path,
    kind: &str,
    properties: &Properties,
    live_disks: Vec<PathBuf>,
) -> Result<Renames, String> {
    let (required, variables) = state_paths(locator, mount_dir, kind, properties)?;
    // The variables exist only from the first start on.
    let variables = variables.into_iter().find(|path| locator.locate(path) != Location::Missing);
    let mut files = Renames::new();
    for path in required.into_iter().chain(live_disks).chain(variables) {
        let why = match locator.locate(&path) {
            Location::OnVolume(real) => {
                files.insert(path.display().to_string(), real.display().to_string());
                continue;
            }
            Location::Local(_) => "is on no cluster volume",
            Location::Missing => "does not exist",
            Location::Unknown => "is on a volume that is unavailable",
        };
        return Err(format!("{} {why}", path.display()));
    }
    if files.is_empty() { Err("it has no writable disk".to_owned()) } else { Ok(files) }
}

/// True if a VM has no disk yet, or one that does not exist.
#[must_use]
pub fn lacks_files(locator: &Locator<'_>, mount_dir: &Path, kind: &str, properties: &Properties) -> bool {
    let required = state_paths(locator, mount_dir, kind, properties).map(|(required, _)| required);
    required
        .is_ok_and(|all| all.is_empty() || all.iter().any(|path| locator.locate(path) == Location::Missing))
}

/// The files that a VM needs and writes, and the places of its UEFI variables.
fn state_paths(
    locator: &Locator<'_>,
    mount_dir: &Path,
    kind: &str,
    properties: &Properties,
) -> Result<(Vec<PathBuf>, Vec<PathBuf>), String> {
    Ok(if kind == DOMAIN {
        let text = locator.definition(kind, properties).ok_or("its definition cannot be read")?;
        let Definition { disks: mut files, tpm, .. } = Definition::read(&text, mount_dir)?;
        files.extend(tpm.recorded);
        files.extend(properties.get("definition").map(PathBuf::from));
        let document = Document::parse(&text).map_err(|error| error.to_string())?;
        (files, document.descendants().filter_map(nvram_of).map(PathBuf::from).collect())
    } else {
        qemu::state_files(properties)?
    })
}

/// As [`state_files`], for a VM whose files may be lost: only those that exist on a volume.
///
/// # Errors
/// The path of a file on a volume that is unavailable.
pub fn existing_files(
    locator: &Locator<'_>,
    mount_dir: &Path,
    kind: &str,
    properties: &Properties,
) -> Result<Renames, PathBuf> {
    let (files, unavailable) = reachable_files(locator, mount_dir, kind, properties);
    unavailable.into_iter().next().map_or(Ok(files), Err)
}

/// As [`existing_files`], and apart from those the paths that lead to a volume that is unavailable.
#[must_use]
pub fn reachable_files(
    locator: &Locator<'_>,
    mount_dir: &Path,
    kind: &str,
    properties: &Properties,
) -> (Renames, Vec<PathBuf>) {
    let mut unavailable = Vec::new();
    let (required, variables) = state_paths(locator, mount_dir, kind, properties).unwrap_or_default();
    let variables = variables.into_iter().find(|path| locator.locate(path) != Location::Missing);
    let definition = properties.get("definition").filter(|_| kind == DOMAIN).map(PathBuf::from);
    let mut files = Renames::new();
    for path in required.into_iter().chain(variables).chain(definition) {
        match locator.locate(&path) {
            Location::OnVolume(real) => {
                drop(files.insert(path.display().to_string(), real.display().to_string()))
            }
            Location::Local(_) | Location::Missing => {}
            Location::Unknown => unavailable.push(path),
        }
    }
    (files, unavailable)
}

/// The paths at which the VM `name` may have a saved state.
#[must_use]
pub fn saved_files(name: &str, kind: &str, properties: &Properties) -> Vec<PathBuf> {
    let (_, states) = qemu::kept_files(name, properties).filter(|_| kind != DOMAIN).unwrap_or_default();
    // The earlier paths may belong to another VM by now.
    states.into_iter().take(1).flat_map(|state| [qemu::metadata_path(&state), state]).collect()
}

/// The path for the clone of a file: in the same directory, named after the new VM.
#[must_use]
pub fn clone_path(path: &str, original: &str, clone: &str) -> String {
    let (dir, file) = path.rsplit_once('/').unwrap_or(("", path));
    match file.strip_prefix(original).filter(|rest| !rest.starts_with(char::is_alphanumeric)) {
        Some(rest) => format!("{dir}/{clone}{rest}"),
        None => format!("{dir}/{clone}-{file}"),
    }
}

/// The properties after a restore, which has put each file of the snapshot at its path in `renames`.
#[must_use]
pub fn restored_properties(kind: &str, properties: &Properties, renames: &Renames) -> Properties {
    if kind == DOMAIN { renamed(properties, renames) } else { qemu::restored_properties(properties, renames) }
}

/// The definition of the same libvirt guest, under this name and with these paths.
///
/// # Errors
/// It is not XML.
pub fn relocated_definition(text: &str, name: Option<&str>, renames: &Renames) -> Result<String, String> {
    let document =
        Document::parse(text).map_err(|error| format!("the definition is not valid XML: {error}"))?;
    let (root, mut edits) = (document.root_element(), Vec::new());
    for node in root.descendants().filter(Node::is_element) {
        let content = match node.tag_name().name() {
            "name" if node.parent() == Some(root) => name.map(str::to_owned),
            "nvram" => node.text().and_then(|path| renames.get(path.trim())).cloned(),
            _ => None,
        };
        edits.extend(node.first_child().filter(Node::is_text).map(|child| child.range()).zip(content));
        let file = node
            .attribute_node("file")
            .filter(|_| node.has_tag_name("source") || node.has_tag_name(TPM_STATE));
        edits.extend(file.and_then(|file| Some((file.range_value(), renames.get(file.value())?.clone()))));
    }
    Ok(edited(text, edits))
}

/// Gives a built-in VM a new generation ID, if it has one.
#[must_use]
pub fn with_new_generation_id(mut properties: Properties) -> Properties {
    properties.entry(qemu::GENERATION_ID.to_owned()).and_modify(|id| *id = Uuid::new_v4().to_string());
    properties
}

/// Gives a definition a new generation ID, which tells the guest that it has gone back in time.
#[must_use]
pub fn with_new_generation(text: &str) -> String {
    let Ok(document) = Document::parse(text) else { return text.to_owned() };
    let ids = document.root_element().children().filter(|node| node.has_tag_name("genid"));
    edited(
        text,
        ids.filter_map(|node| Some((node.first_child()?.range(), Uuid::new_v4().to_string()))).collect(),
    )
}

/// Removes the records of where a built-in VM's files were before.
pub fn without_history(properties: &mut Properties) {
    properties.retain(|key, _| !qemu::EARLIER_PATHS.contains(&key.as_str()));
}

/// The properties that need consent if they come from outside the cluster, because they can run a program on a node or reach files
/// other than `files`. A libvirt definition can do both.
#[must_use]
pub fn privileged(kind: &str, properties: &Properties, files: &Renames, mount_dir: &Path) -> Vec<String> {
    if kind == DOMAIN {
        vec!["definition".to_owned()]
    } else {
        qemu::privileged(properties, files, mount_dir)
    }
}

/// The properties of a clone, which is no template. A built-in VM's UUID and default MAC addresses follow from its name.
#[must_use]
pub fn clone_properties(kind: &str, properties: &Properties, renames: &Renames) -> Properties {
    let mut clone = if kind == DOMAIN {
        renamed(properties, renames)
    } else {
        qemu::clone_properties(properties, renames)
    };
    clone.remove(TEMPLATE);
    clone
}

fn renamed(properties: &Properties, renames: &Renames) -> Properties {
    let renamed =
        |(key, value): (&String, &String)| (key.clone(), renames.get(value).unwrap_or(value).clone());
    properties.iter().map(renamed).collect()
}

/// The definition of a clone of a libvirt guest, with a new UUID and new MAC addresses.
///
/// # Errors
/// It is not XML.
pub fn clone_definition(text: &str, name: &str, renames: &Renames) -> Result<String, String> {
    let document =
        Document::parse(text).map_err(|error| format!("the definition is not valid XML: {error}"))?;
    let (root, uuid) = (document.root_element(), Uuid::new_v4().to_string());
    let original = root.children().find(|node| node.has_tag_name("name")).and_then(|node| node.text());
    let original = original.unwrap_or_default();
    let mut edits: Vec<(Range<usize>, String)> = Vec::new();
    for node in root.descendants().filter(Node::is_element) {
        let (tag, is_top) = (node.tag_name().name(), node.parent() == Some(root));
        let content = match tag {
            "name" if is_top => Some(name.to_owned()),
            "uuid" if is_top => Some(uuid.clone()),
            "entry" if node.attribute("name") == Some("uuid") => Some(uuid.clone()),
            "genid" => Some(Uuid::new_v4().to_string()),
            "nvram" => node.text().and_then(|path| renames.get(path.trim())).cloned(),
            _ => None,
        };
        edits.extend(node.first_child().filter(Node::is_text).map(|child| child.range()).zip(content));
        for attribute in node.attributes() {
            let value = match (tag, attribute.name()) {
                ("source" | TPM_STATE, "file") => renames.get(attribute.value()).cloned(),
                ("source", "path") | ("log", "file")
                    if tag == "log"
                        || node.attribute("mode") == Some("bind")
                        || node.parent().is_some_and(|device| device.attribute("type") == Some("file")) =>
                {
                    Some(clone_path(attribute.value(), original, name))
                }
                ("graphics" | "listen", "socket") => Some(clone_path(attribute.value(), original, name)),
                ("mac", "address") => {
                    let [a, b, c, ..] = Uuid::new_v4().into_bytes();
                    Some(format!("52:54:00:{a:02x}:{b:02x}:{c:02x}"))
                }
                _ => None,
            };
            edits.extend(value.map(|value| (attribute.range_value(), value)));
        }
    }
    Ok(edited(text, edits))
}

pub(crate) fn edited(text: &str, mut edits: Vec<(Range<usize>, String)>) -> String {
    edits.sort_by_key(|(range, _)| std::cmp::Reverse(range.start));
    let mut text = text.to_owned();
    for (range, value) in edits {
        text.replace_range(range, &escaped(&value));
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;
    use csv_resource_api::testbed::properties;
    use csv_types::groups::MACHINE;

    #[test]
    fn a_restored_or_cloned_vm_gets_a_new_generation_id_if_it_has_one() {
        let plain = Properties::from([("disk".into(), "/a".into())]);
        let mut with_id = plain.clone();
        with_id.insert(qemu::GENERATION_ID.into(), Uuid::new_v4().to_string());
        for convert in [restored_properties, clone_properties] {
            let convert = |properties| convert(csv_types::groups::MACHINE, properties, &Renames::new());
            assert_eq!(convert(&plain), plain);
            assert_ne!(convert(&with_id)[qemu::GENERATION_ID], with_id[qemu::GENERATION_ID]);
        }
    }

    #[test]
    fn files_are_named_after_the_clone() {
        let cloned = ["/v/web.img", "/v/web-data.img.nvram", "/v/webshop.img"]
            .map(|path| clone_path(path, "web", "new"));
        assert_eq!(cloned, ["/v/new.img", "/v/new-data.img.nvram", "/v/new-webshop.img"]);
    }

    #[test]
    fn a_built_in_clone_shares_nothing_that_must_be_unique() {
        let original = properties(&[
            ("disk", "/v/a,,b.img,bus=scsi"),
            ("disk1", "/v/cd.iso,readonly=on"),
            ("nic", "tap,mac=52:54:00:00:00:01,bridge=br0"),
            ("firmware", "uefi"),
            ("previous_nvram", "[\"/v/old.nvram\"]"),
            ("serial", "file:/v/log"),
            ("vnc", "0.0.0.0:1"),
        ]);
        let renames = properties(&[("/v/a,b.img", "/v/c,d.img"), ("/v/old.nvram", "/v/c-old.nvram")]);
        let expected = properties(&[
            ("disk", "/v/c,,d.img,bus=scsi"),
            ("disk1", "/v/cd.iso,readonly=on"),
            ("nic", "tap,bridge=br0"),
            ("firmware", "uefi"),
            ("nvram", "/v/c-old.nvram"),
            ("vnc", qemu::PRIVATE_SOCKET),
        ]);
        assert_eq!(clone_properties(MACHINE, &original, &renames), expected);
        let in_place = renames.keys().map(|path| (path.clone(), path.clone())).collect();
        assert_eq!(restored_properties(MACHINE, &original, &in_place)["nvram"], "/v/old.nvram");
        let moved = properties(&[("/v/a,b.img", "/w/a,b.img"), ("/v/a,b.img.nvram", "/v/a,b.img.nvram")]);
        let restored = restored_properties(MACHINE, &original, &moved);
        assert!(restored["disk"].starts_with("/w/a,,b.img") && restored["nvram"] == "/v/a,b.img.nvram");
        assert_eq!(
            restored_properties(MACHINE, &original, &properties(&[("/v/a,b.img.nvram", "/v/a,b.img.nvram")])),
            original
        );
    }

    #[test]
    fn a_libvirt_clone_has_its_own_identity_and_files() {
        let uuid = "11111111-2222-3333-4444-555555555555";
        let text = format!(
            "<domain><name>web</name><uuid>{uuid}</uuid><memory>1024</memory><os><nvram>/c/V/web.fd</nvram></os><devices>\
             <disk><source file='/c/V/web.img'/><backingStore><source file='/c/V/base.img'/></backingStore></disk>\
             <serial type='file'><source path='/c/V/web.log'/></serial>\
             <interface><mac address='52:54:00:aa:bb:cc'/></interface></devices></domain>"
        );
        let renames = properties(&[("/c/V/web.img", "/c/V/a&b.img"), ("/c/V/web.fd", "/c/V/a&b.fd")]);
        let clone = clone_definition(&text, "a&b", &renames).unwrap();
        let read = Definition::read(&clone, Path::new("/c")).unwrap();
        assert_eq!((read.name.as_str(), read.disks), ("a&b", vec![PathBuf::from("/c/V/a&b.img")]));
        assert!(clone.contains("/c/V/base.img") && clone.contains("a&amp;b.fd"), "{clone}");
        assert!(clone.contains("/c/V/a&amp;b.log"), "{clone}");
        assert!(!clone.contains(uuid) && !clone.contains("aa:bb:cc"), "{clone}");
    }

    #[test]
    fn a_restore_renews_the_generation() {
        let text = "<domain><genid>old</genid><devices><interface type='user'><mac/></interface><disk/></devices></domain>";
        assert!(
            !with_new_generation(text).contains("old") && with_new_generation(text).len() == text.len() + 33
        );
    }

    #[test]
    fn what_reaches_beyond_the_guest_needs_consent() {
        let files = Renames::from([("/V/a.img".into(), "/V/a.img".into())]);
        let needs = |key: &str, value: &str| {
            let all = [("disk", "/V/a.img"), ("nic", "user"), (key, value)]
                .map(|(key, value)| (key.to_owned(), value.to_owned()));
            privileged("VirtualMachine", &all.into(), &files, Path::new("/V")).contains(&key.to_owned())
        };
        for (key, value) in [
            ("cpus", "2"),
            ("firmware", "uefi"),
            ("disk1", "/V/x.iso,bus=sata,readonly=on"),
            ("disk1", "none,bus=sata"),
        ] {
            assert!(!needs(key, value), "{key}={value}");
        }
        for (key, value) in [
            ("qemu", "/bin/sh"),
            ("QEMU", "/bin/sh"),
            ("extra_args", "-x"),
            ("user", "root"),
            ("serial", "file:/etc/x"),
            ("nvram", "/V/b"),
            ("kernel", "/k"),
            ("disk1", "/V/other.img"),
            ("disk1", "/V/x.iso"),
            ("disk1", "/V/../x.iso,readonly=on"),
            ("disk1", "/V/x.iso,readonly=on,format=qcow2"),
        ] {
            assert!(needs(key, value), "{key}={value}");
        }
    }
}
