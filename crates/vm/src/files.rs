//! Which files a resource uses, and on which cluster volumes they are.
//!
//! The properties of a resource name its files. Symbolic links, the definition of a libvirt guest and the headers of qcow2 images
//! lead to more. What a script, a unit file or an application's own configuration names is not seen here.
//!
//! A [`Locator`] reads file systems, which blocks while a volume has no coordinator: use it in a thread that may block.

use super::qemu;
use csv_resource_api::mounts::{self, VOLUME_FS};
use csv_types::groups::{DOMAIN, MACHINE};
use csv_types::mount_point;
use rustix::fs::{Mode, OFlags};
use std::collections::{BTreeMap, BTreeSet};
use std::ffi::OsStr;
use std::fs::{self, File};
use std::io::{self, ErrorKind, Read};
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::FileExt;
use std::path::{Component, Path, PathBuf};

/// As many symbolic links as the kernel follows (path_resolution(7)).
const LINKS_MAX: u32 = 40;
/// Backing files that are followed from one image.
const BACKING_FILES_MAX: usize = 64;
/// The longest name of a backing file (QEMU's docs/interop/qcow2).
const BACKING_NAME_BYTES_MAX: usize = 1023;
/// The part of a libvirt definition, or of the metadata of a saved state, that is read.
pub const DEFINITION_BYTES_MAX: u64 = 1 << 20;

type Properties = BTreeMap<String, String>;

/// Where a path leads.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Location {
    /// To a file of this node that is on no cluster volume, or would be if it existed. The path contains no links.
    Local(PathBuf),
    /// To a file on a volume. The path contains no links.
    OnVolume(PathBuf),
    /// To a name that does not exist on a mounted volume.
    Missing,
    /// Not known: a volume on the way is unavailable, or reading failed.
    Unknown,
}

/// A disk image of a VM.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Image {
    /// As configured.
    pub path: PathBuf,
    /// Its header may name a backing file. The header of any other image is the guest's data.
    pub(crate) is_qcow2: bool,
    /// The VM also starts without it.
    pub is_cd: bool,
}

/// Follows paths without touching a volume that is unavailable.
pub struct Locator<'a> {
    mount_dir: PathBuf,
    volumes: &'a BTreeMap<String, bool>,
    reached: &'a dyn Fn(&str),
    is_mounted: fn(&Path) -> bool,
    /// The mount points that were found mounted. Reading the mount table takes longer than following a path.
    mounted: std::sync::Mutex<BTreeSet<PathBuf>>,
    /// See [`Locator::remembering`].
    links: Option<std::sync::Mutex<BTreeMap<PathBuf, Link>>>,
}

/// What readlink(2) returns.
type Link = Result<PathBuf, ErrorKind>;

impl std::fmt::Debug for Locator<'_> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Locator").field("volumes", &self.volumes).finish_non_exhaustive()
    }
}

impl<'a> Locator<'a> {
    /// `volumes` has every volume of the cluster, and whether it may be read. `reached` is called with the name of each volume on
    /// the way, before that volume is read.
    #[must_use]
    pub fn new(mount_dir: &Path, volumes: &'a BTreeMap<String, bool>, reached: &'a dyn Fn(&str)) -> Self {
        let mount_dir = fs::canonicalize(mount_dir).unwrap_or_else(|_| mount_dir.to_owned());
        Locator { mount_dir, volumes, reached, is_mounted, mounted: std::sync::Mutex::default(), links: None }
    }

    /// Looks each name up only once. For one pass over many resources, whose paths share most of their components.
    #[must_use]
    pub fn remembering(self) -> Self {
        Locator { links: Some(std::sync::Mutex::default()), ..self }
    }

    fn read_link(&self, path: &Path) -> Link {
        let read = || fs::read_link(path).map_err(|error| error.kind());
        let Some(links) = &self.links else { return read() };
        links
            .lock()
            .unwrap_or_else(std::sync::PoisonError::into_inner)
            .entry(path.to_owned())
            .or_insert_with(read)
            .clone()
    }

    /// Follows an absolute path as the kernel would. After a name that does not exist, the rest is taken as it is written.
    #[must_use]
    pub fn locate(&self, path: &Path) -> Location {
        self.trace(path, &mut |_| {})
    }

    /// As [`Locator::locate`], and calls `passed` with each entry of the mount directory on the way.
    pub fn trace(&self, path: &Path, passed: &mut dyn FnMut(&str)) -> Location {
        let (mut at, mut rest) = (PathBuf::from("/"), path.to_owned());
        let (mut links, mut exists) = (0, true);
        loop {
            let mut parts = rest.components();
            let Some(part) = parts.next() else { break };
            let mut after = parts.as_path().to_owned();
            match part {
                Component::RootDir => at = PathBuf::from("/"),
                Component::ParentDir => drop(at.pop()),
                Component::CurDir | Component::Prefix(_) => {}
                Component::Normal(name) => {
                    if at == self.mount_dir {
                        passed(&name.to_string_lossy());
                    }
                    at.push(name);
                    if !self.may_enter(&at) {
                        return Location::Unknown;
                    }
                    match self.read_link(&at) {
                        Ok(target) if links < LINKS_MAX => {
                            links += 1;
                            at.pop();
                            after = target.join(after);
                        }
                        // It exists and is no link.
                        Err(ErrorKind::InvalidInput) => {}
                        Err(ErrorKind::NotFound | ErrorKind::NotADirectory) => exists = false,
                        Ok(_) | Err(_) => return Location::Unknown,
                    }
                }
            }
            rest = after;
        }
        match self.volume_of(&at) {
            None => Location::Local(at),
            Some(_) if exists => Location::OnVolume(at),
            // The volume may have been unmounted on the way.
            Some((volume, _)) if (self.is_mounted)(&mount_point::of(&self.mount_dir, volume)) => {
                Location::Missing
            }
            Some(_) => Location::Unknown,
        }
    }

    fn volume_of(&self, path: &Path) -> Option<(&'a String, &'a bool)> {
        let first = path.strip_prefix(&self.mount_dir).ok()?.iter().next()?;
        self.volumes.get_key_value(&mount_point::volume_at(&self.mount_dir, first)?)
    }

    fn may_enter(&self, path: &Path) -> bool {
        let mount_point = (path.parent() == Some(&self.mount_dir)).then(|| self.volume_of(path)).flatten();
        mount_point.is_none_or(|(volume, may_read)| {
            (self.reached)(volume);
            let mut known = self.mounted.lock().unwrap_or_else(std::sync::PoisonError::into_inner);
            *may_read && (known.contains(path) || (self.is_mounted)(path) && known.insert(path.to_owned()))
        })
    }

    /// Follows every path that a resource is known to use, except those of [`Locator::visit_saved`].
    pub fn visit(&self, kind: &str, properties: &Properties, checkpoints: &[String]) {
        drop(self.configured_paths(kind, properties, checkpoints));
    }

    /// Every path that the resource `name` is known to use, including backing files, UEFI variables and saved states.
    #[must_use]
    pub fn used_paths(
        &self,
        name: &str,
        kind: &str,
        properties: &Properties,
        checkpoints: &[String],
    ) -> BTreeSet<PathBuf> {
        let mut paths = self.configured_paths(kind, properties, checkpoints);
        if let Some(saved) = self.visit_saved(name, kind, properties) {
            paths.extend(self.configured_paths(kind, &saved, &[]));
        }
        if kind == MACHINE
            && let Some((variables, states)) = qemu::kept_files(name, properties)
        {
            paths.extend(states.iter().map(|state| qemu::metadata_path(state)));
            paths.extend(variables.into_iter().chain(states).chain(qemu::nvram_path(properties)));
        }
        paths
    }

    /// The paths that the configuration needs, unlike those at which a VM only looks for earlier files.
    #[must_use]
    pub fn configured_paths(
        &self,
        kind: &str,
        properties: &Properties,
        checkpoints: &[String],
    ) -> BTreeSet<PathBuf> {
        let mut current = properties.clone();
        current.retain(|name, _| kind != MACHINE || !qemu::EARLIER_PATHS.contains(&name.as_str()));
        let mut paths = named_paths(kind, &current, &self.mount_dir);
        paths.extend(checkpoints.iter().map(PathBuf::from).filter(|path| path.is_absolute()));
        let definition = self.definition(kind, properties).unwrap_or_default();
        if let Ok(document) = roxmltree::Document::parse(&definition) {
            for node in document.descendants().filter(roxmltree::Node::is_element) {
                let values = node.attributes().map(|attribute| attribute.value()).chain(node.text());
                paths.extend(values.map(str::trim).filter(|value| value.starts_with('/')).map(PathBuf::from));
            }
        }
        paths.iter().for_each(|path| drop(self.locate(path)));
        for image in self.images(kind, properties).into_iter().filter(|image| image.is_qcow2) {
            // Each step locates the file that the previous one named.
            let chain = std::iter::successors(Some(image.path), |path| self.backing_file(path, path).ok()?);
            paths.extend(chain.take(BACKING_FILES_MAX + 1));
        }
        paths
    }

    /// Follows the paths at which the VM `name` may have left UEFI variables or a saved state, also before an edit. Returns the
    /// properties with which it was saved, whose files a resume needs.
    #[must_use]
    pub fn visit_saved(&self, name: &str, kind: &str, properties: &Properties) -> Option<Properties> {
        let (variables, states) = (kind == MACHINE).then(|| qemu::kept_files(name, properties))??;
        variables.iter().for_each(|path| drop(self.locate(path)));
        states.iter().find_map(|state| {
            self.open(state)?;
            qemu::saved_properties(name, self.open(&qemu::metadata_path(state))?.take(DEFINITION_BYTES_MAX))
        })
    }

    /// True if the built-in VM has a saved state, and an image has changed since. Its next start then boots it.
    #[must_use]
    pub fn is_saved_state_outdated(&self, name: &str, properties: &Properties) -> bool {
        let states = qemu::kept_files(name, properties).unwrap_or_default().1;
        let stamps = states.iter().find_map(|state| {
            self.open(state)?;
            let (owner, stamps) =
                qemu::saved_images(self.open(&qemu::metadata_path(state))?.take(DEFINITION_BYTES_MAX))?;
            (owner == name).then_some(stamps)
        });
        stamps
            .iter()
            .flatten()
            .any(|stamp| self.open(&stamp.path).is_some_and(|file| stamp.is_outdated(&file)))
    }

    /// Where a built-in VM may have a saved state, or what remains of one. A path from before an edit may be another VM's by now.
    #[must_use]
    pub fn saved_state_files(&self, name: &str, properties: &Properties) -> Vec<PathBuf> {
        let is_others = |state: &PathBuf| {
            let metadata = self.open(&qemu::metadata_path(state)).map(|file| file.take(DEFINITION_BYTES_MAX));
            metadata.and_then(qemu::saved_images).is_some_and(|(owner, _)| owner != name)
        };
        let states = qemu::kept_files(name, properties).unwrap_or_default().1.into_iter().enumerate();
        let own = states.filter(|(at, state)| *at == 0 || !is_others(state));
        own.flat_map(|(_, state)| {
            [state.clone(), state.with_extension("vmstate.bad"), qemu::metadata_path(&state)]
        })
        .collect()
    }

    /// The disk images of a VM, without their backing files. Empty for other resources.
    #[must_use]
    pub fn images(&self, kind: &str, properties: &Properties) -> Vec<Image> {
        match self.definition(kind, properties) {
            Some(definition) => domain_images(&definition),
            None => machine_images(kind, properties),
        }
    }

    /// The definition of a libvirt guest, if it can be read now.
    #[must_use]
    pub fn definition(&self, kind: &str, properties: &Properties) -> Option<String> {
        let path = properties.get("definition").filter(|_| kind == DOMAIN)?;
        let mut text = String::new();
        self.open(Path::new(path))?.take(DEFINITION_BYTES_MAX).read_to_string(&mut text).ok()?;
        Some(text)
    }

    /// Opens a regular file. Devices and pipes are not opened.
    fn open(&self, path: &Path) -> Option<File> {
        let (Location::Local(path) | Location::OnVolume(path)) = self.locate(path) else { return None };
        fs::metadata(&path).ok().filter(fs::Metadata::is_file)?;
        let flags = OFlags::RDONLY | OFlags::NONBLOCK | OFlags::NOFOLLOW | OFlags::CLOEXEC;
        rustix::fs::open(&path, flags, Mode::empty()).ok().map(File::from)
    }

    /// The backing files of each qcow2 image of a VM, nearest first. An image in `copies` is read from that other path.
    ///
    /// # Errors
    /// The file that cannot be read, so that the answer is unknown.
    pub fn backing_files(
        &self,
        kind: &str,
        properties: &Properties,
        copies: &Properties,
    ) -> Result<BTreeMap<PathBuf, Vec<PathBuf>>, PathBuf> {
        let copy = |path: &Path| {
            path.to_str().and_then(|path| copies.get(path)).map_or(path.to_owned(), PathBuf::from)
        };
        let images = match properties.get("definition").filter(|_| kind == DOMAIN) {
            Some(path) => {
                let (path, mut text) = (copy(path.as_ref()), String::new());
                if let Some(file) = self.open_known(&path)? {
                    file.take(DEFINITION_BYTES_MAX).read_to_string(&mut text).map_err(|_| path)?;
                }
                domain_images(&text)
            }
            None => machine_images(kind, properties),
        };
        let mut chains = BTreeMap::new();
        for Image { path, .. } in images.into_iter().filter(|image| image.is_qcow2) {
            let (mut chain, mut next) = (Vec::new(), self.backing_file(&copy(&path), &path)?);
            while let Some(file) = next.filter(|_| chain.len() < BACKING_FILES_MAX) {
                next = self.backing_file(&file, &file)?;
                chain.push(file);
            }
            chains.insert(path, chain);
        }
        Ok(chains)
    }

    /// `None` if there is no such regular file. The error is the path that cannot be examined.
    fn open_known(&self, path: &Path) -> Result<Option<File>, PathBuf> {
        match self.locate(path) {
            Location::Missing => Ok(None),
            Location::Local(_) => Ok(self.open(path)),
            Location::OnVolume(real) if real.metadata().is_ok_and(|found| !found.is_file()) => Ok(None),
            Location::OnVolume(_) => self.open(path).map(Some).ok_or_else(|| path.to_owned()),
            Location::Unknown => Err(path.to_owned()),
        }
    }

    /// A relative name in the header of `image` counts from the directory of `named`.
    fn backing_file(&self, image: &Path, named: &Path) -> Result<Option<PathBuf>, PathBuf> {
        let Some(file) = self.open_known(image)? else { return Ok(None) };
        match backing_name(&file) {
            Ok(name) => Ok(name.map(|name| named.with_file_name("").join(name))),
            Err(error) if [ErrorKind::UnexpectedEof, ErrorKind::InvalidInput].contains(&error.kind()) => {
                Ok(None)
            }
            Err(_) => Err(image.to_owned()),
        }
    }
}

fn backing_name(image: &File) -> io::Result<Option<PathBuf>> {
    let mut header = [0; 20];
    image.read_exact_at(&mut header, 0)?;
    let number = |bytes: &[u8]| bytes.iter().fold(0, |sum, byte| sum << 8 | u64::from(*byte));
    let (offset, bytes) =
        (number(&header[8..16]), usize::try_from(number(&header[16..])).unwrap_or(usize::MAX));
    if !header.starts_with(b"QFI\xfb") || offset == 0 || bytes > BACKING_NAME_BYTES_MAX {
        return Ok(None);
    }
    let mut name = vec![0; bytes];
    image.read_exact_at(&mut name, offset)?;
    Ok(Some(OsStr::from_bytes(&name).into()))
}

/// False if the properties show that a resource has no image with a backing file.
#[must_use]
pub fn may_have_backing_files(kind: &str, properties: &Properties) -> bool {
    kind == DOMAIN || machine_images(kind, properties).iter().any(|image| image.is_qcow2)
}

fn is_mounted(point: &Path) -> bool {
    mounts::at(point).is_ok_and(|mount| mount.is_some_and(|mount| mount.fs == VOLUME_FS))
}

/// Checks that a volume is mounted and answers. Blocks while it has no coordinator.
///
/// # Errors
/// `NotFound` when it is not mounted; else the error of listing its root directory.
pub fn probe_volume(mount_dir: &Path, volume: &str) -> io::Result<()> {
    let point = mount_point::of(&fs::canonicalize(mount_dir)?, volume);
    if !is_mounted(&point) {
        return Err(io::Error::new(ErrorKind::NotFound, "it is not mounted"));
    }
    fs::read_dir(&point)?.next().transpose().map(drop)
}

/// The absolute paths in the properties of a resource: whole values, and words of command lines, options and lists.
#[must_use]
pub fn named_paths(kind: &str, properties: &Properties, mount_dir: &Path) -> BTreeSet<PathBuf> {
    let mut paths: BTreeSet<PathBuf> =
        machine_images(kind, properties).into_iter().map(|image| image.path).collect();
    if let Some(volume) = properties.get("volume").filter(|_| kind == "ClusterSharedVolume") {
        paths.insert(mount_point::of(mount_dir, volume));
    }
    let is_for_guest =
        |name: &str| kind == MACHINE && (name == "cmdline" || name.starts_with(qemu::cloud_init::PREFIX));
    for (_, value) in properties.iter().filter(|(name, _)| !is_for_guest(name)) {
        let words = shell_words::split(value).unwrap_or_default();
        // These may contain blanks.
        let whole = words.iter().chain([value]).flat_map(|word| word.splitn(2, '='));
        let pieces = value.split(|c: char| c.is_whitespace() || "=:,;'\"<>|&()".contains(c));
        paths.extend(whole.chain(pieces).filter(|text| text.starts_with('/')).map(PathBuf::from));
    }
    paths
}

/// From the properties `disk`, `disk1`, ...: a path, and options after commas. A comma in the path is written twice.
pub(crate) fn machine_images(kind: &str, properties: &Properties) -> Vec<Image> {
    let is_disk =
        |name: &str| kind == MACHINE && name.trim_end_matches(|c: char| c.is_ascii_digit()) == "disk";
    let image = |value: &String| {
        let value = value.trim().replace(",,", "\0");
        let mut parts = value.split(',');
        let path = PathBuf::from(parts.next().unwrap_or_default().replace('\0', ","));
        let format = parts.filter_map(|part| part.strip_prefix("format=")).next_back();
        let is_qcow2 = format.or(path.extension().and_then(OsStr::to_str)) == Some("qcow2");
        let has = |option| value.split(',').skip(1).any(|part| part == option);
        Image { path, is_qcow2, is_cd: has("media=cdrom") || has("bus=sata") && has("readonly=on") }
    };
    let images = properties.iter().filter(|(name, _)| is_disk(name)).map(|(_, value)| image(value));
    images.filter(|image| image.path != Path::new(qemu::EMPTY_DRIVE)).collect()
}

/// The disk images that a libvirt definition names.
#[must_use]
pub fn domain_images(definition: &str) -> Vec<Image> {
    let Ok(document) = roxmltree::Document::parse(definition) else { return Vec::new() };
    let image = |disk: roxmltree::Node<'_, '_>| {
        let attribute = |element: &str, name: &str| {
            disk.children().find(|child| child.has_tag_name(element))?.attribute(name).map(str::to_owned)
        };
        let is_qcow2 = attribute("driver", "type").is_some_and(|format| format == "qcow2");
        Some(Image {
            path: attribute("source", "file")?.into(),
            is_qcow2,
            is_cd: disk.attribute("device") == Some("cdrom"),
        })
    };
    document.descendants().filter(|node| node.has_tag_name("disk")).filter_map(image).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use csv_resource_api::testbed::properties;
    use std::cell::RefCell;
    use std::os::unix::fs::symlink;

    /// Directories that stand for the volumes A and B, which are available, and Down, which is not.
    struct Tree {
        _dir: tempfile::TempDir,
        root: PathBuf,
    }

    impl Tree {
        fn new() -> Tree {
            let dir = tempfile::tempdir().unwrap();
            let root = dir.path().canonicalize().unwrap();
            ["A", "B", "Down"]
                .iter()
                .for_each(|name| fs::create_dir_all(root.join("cs").join(name)).unwrap());
            Tree { _dir: dir, root }
        }

        fn at(&self, path: &str) -> PathBuf {
            self.root.join(path)
        }

        /// The result of `ask`, and the volumes that it reached.
        fn with<T>(&self, ask: impl FnOnce(&Locator<'_>) -> T) -> (T, String) {
            let volumes = BTreeMap::from([("A".into(), true), ("B".into(), true), ("Down".into(), false)]);
            let seen = RefCell::new(BTreeSet::new());
            let reached = |name: &str| seen.borrow_mut().extend([name.to_owned()]);
            let result =
                ask(&Locator { is_mounted: |_| true, ..Locator::new(&self.at("cs"), &volumes, &reached) });
            (result, Vec::from_iter(seen.take()).join(" "))
        }

        /// The volumes of a resource with one property, in which `@` stands for the root of the tree.
        fn volumes(&self, kind: &str, name: &str, value: &str) -> String {
            let value = value.replace('@', self.root.to_str().unwrap());
            self.with(|locator| locator.visit(kind, &properties(&[(name, &value)]), &[])).1
        }
    }

    #[test]
    fn links_are_followed_into_volumes_and_out_of_them() {
        let tree = Tree::new();
        fs::write(tree.at("cs/B/x"), "").unwrap();
        symlink("cs/A", tree.at("vms")).unwrap();
        symlink("../B/x", tree.at("cs/A/across")).unwrap();
        symlink(tree.at("local"), tree.at("cs/A/out")).unwrap();
        symlink("loop", tree.at("loop")).unwrap();
        for (path, location, reached) in [
            ("vms/across", Location::OnVolume(tree.at("cs/B/x")), "A B"),
            ("vms/out", Location::Local(tree.at("local")), "A"),
            ("vms/none/x", Location::Missing, "A"),
            ("cs/Down/x", Location::Unknown, "Down"),
            ("cs/web.img", Location::Local(tree.at("cs/web.img")), ""),
            ("cs/A/../web.img", Location::Local(tree.at("cs/web.img")), "A"),
            ("loop", Location::Unknown, ""),
        ] {
            assert_eq!(
                tree.with(|locator| locator.locate(&tree.at(path))),
                (location, reached.into()),
                "{path}"
            );
        }
    }

    #[test]
    fn a_volume_that_is_not_mounted_is_reached_and_has_no_missing_files() {
        let (volumes, seen) = (BTreeMap::from([("A".into(), true)]), RefCell::new(String::new()));
        let reached = |name: &str| seen.borrow_mut().push_str(name);
        let locator = Locator::new(Path::new("/no/such/root"), &volumes, &reached);
        assert_eq!(locator.locate(Path::new("/no/such/root/A/x")), Location::Unknown);
        assert_eq!(seen.take(), "A");
        assert_eq!(probe_volume(&Tree::new().at("cs"), "A").unwrap_err().kind(), ErrorKind::NotFound);
    }

    #[test]
    fn paths_are_found_in_properties_of_any_type() {
        let tree = Tree::new();
        symlink("cs/B", tree.at("a,b c")).unwrap();
        for (kind, name, value, reached) in [
            (MACHINE, "disk2", "@/a,,b c/x.img,bus=sata", "B"),
            (MACHINE, "serial", "file:@/cs/A/log", "A"),
            (MACHINE, "cmdline", "root=@/cs/A", ""),
            ("GenericApplication", "command", "sh -c 'cd @/cs/A;exec x >@/cs/Down/log'", "A Down"),
            ("GenericApplication", "command", "x '--data=@/a,b c/d'", "B"),
            ("GenericApplication", "env1", "PATH=/bin:@/cs/B/bin", "B"),
            ("FileShare", "path", "@/a,b c", "B"),
            ("ClusterSharedVolume", "volume", "Down", "Down"),
            ("IPAddress", "address", "10.0.0.3/8", ""),
        ] {
            assert_eq!(tree.volumes(kind, name, value), reached, "{value}");
        }
    }

    #[test]
    fn definitions_and_backing_files_lead_to_other_volumes() {
        let tree = Tree::new();
        let name = b"../Down/base.img";
        let size = u32::try_from(name.len()).unwrap().to_be_bytes();
        let header = [&b"QFI\xfb\0\0\0\x03"[..], &20_u64.to_be_bytes(), &size, name].concat();
        fs::write(tree.at("cs/B/top.qcow2"), header).unwrap();
        assert_eq!(tree.volumes(MACHINE, "disk", "@/cs/B/top.qcow2"), "B Down");
        assert_eq!(tree.volumes(MACHINE, "disk", "@/cs/B/top.qcow2,format=raw"), "B");
        let top = tree.at("cs/B/top.qcow2");
        let disk = format!("<disk><driver type='qcow2'/><source file='{}'/></disk>", top.display());
        fs::write(tree.at("cs/A/vm.xml"), format!("<domain><devices>{disk}</devices></domain>")).unwrap();
        assert_eq!(tree.volumes(DOMAIN, "definition", "@/cs/A/vm.xml"), "A B Down");
    }

    #[test]
    fn earlier_paths_are_followed_separately_and_lead_to_the_saved_configuration() {
        let tree = Tree::new();
        let at = |path: &str| tree.at(path).to_str().unwrap().to_owned();
        let earlier = serde_json::json!([at("cs/B/a.vmstate")]).to_string();
        let edited = properties(&[("disk", &at("cs/A/a")), ("previous_saved_state", &earlier)]);
        assert_eq!(tree.with(|locator| locator.visit(MACHINE, &edited, &[])).1, "A");
        let saved = properties(&[("disk", &at("cs/B/a")), ("disk1", &at("cs/Down/b"))]);
        let metadata = serde_json::json!({
            "vm": "vm", "hardware": { "machine": "q35", "accelerator": "tcg", "cpu": "max", "attached": [], "properties": saved },
        });
        fs::write(at("cs/B/a.vmstate.json"), metadata.to_string()).unwrap();
        let found = |name: &str| tree.with(|locator| locator.visit_saved(name, MACHINE, &edited));
        assert_eq!(found("vm"), (None, "A B".into()), "metadata without a state");
        fs::write(at("cs/B/a.vmstate"), "memory").unwrap();
        let is_discarded = |name| {
            tree.with(|locator| locator.saved_state_files(name, &edited))
                .0
                .contains(&at("cs/B/a.vmstate").into())
        };
        assert!(is_discarded(metadata["vm"].as_str().unwrap()) && !is_discarded("another"));
        assert_eq!((found("vm").0, found("other").0), (Some(saved), None));
    }
}
