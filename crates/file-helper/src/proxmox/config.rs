//! Parses the configuration files of Proxmox VE.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};

/// The types of content, and their default directories.
const CONTENTS: [(&str, &str); 6] = [
    ("images", "images"),
    ("iso", "template/iso"),
    ("vztmpl", "template/cache"),
    ("backup", "dump"),
    ("snippets", "snippets"),
    ("import", "import"),
];

struct Storage {
    root: PathBuf,
    /// The option `content-dirs`.
    directories: String,
}

impl Storage {
    fn directory(&self, content: &str) -> Option<PathBuf> {
        let mut own = self.directories.split(',').filter_map(|pair| pair.split_once('=')).chain(CONTENTS);
        Some(self.root.join(own.find(|(name, _)| name.trim() == content)?.1.trim().trim_matches('/')))
    }
}

/// The storages on cluster volumes: those of the plugin, and directories.
pub(super) struct Storages {
    mount_dir: PathBuf,
    by_id: BTreeMap<String, Storage>,
}

impl Storages {
    pub(super) fn parse(text: &str, mount_dir: &Path) -> Storages {
        let mut sections: Vec<(&str, &str, BTreeMap<&str, &str>)> = Vec::new();
        for line in text.lines().filter(|line| !line.trim_start().starts_with('#')) {
            if !line.starts_with(char::is_whitespace) {
                sections.extend(line.split_once(':').map(|(kind, id)| (kind, id.trim(), BTreeMap::new())));
            } else if let Some((_, _, options)) = sections.last_mut() {
                options.extend(
                    line.trim().split_once(char::is_whitespace).map(|(key, value)| (key, value.trim())),
                );
            }
        }
        let storages = sections.into_iter().filter_map(|(kind, id, options)| {
            let root = match kind {
                "csvfs" => mount_dir.join(options.get("volume")?),
                "dir" => {
                    Some(PathBuf::from(options.get("path")?)).filter(|path| path.starts_with(mount_dir))?
                }
                _ => return None,
            };
            let directories = options.get("content-dirs").copied().unwrap_or_default().to_owned();
            Some((id.to_owned(), Storage { root, directories }))
        });
        Storages { mount_dir: mount_dir.to_owned(), by_id: storages.collect() }
    }

    pub(super) fn image_directories(&self) -> BTreeSet<PathBuf> {
        self.by_id.values().filter_map(|storage| storage.directory("images")).collect()
    }

    pub(super) fn root_of(&self, volume_id: &str) -> Option<&Path> {
        Some(&self.by_id.get(volume_id.split_once(':')?.0)?.root)
    }

    /// The files of a volume ID or a path. A linked clone has its base first. Empty for anything else.
    pub(super) fn files(&self, value: &str) -> Vec<PathBuf> {
        if Path::new(value).starts_with(&self.mount_dir) {
            return vec![value.into()];
        }
        let Some((storage, name)) =
            value.split_once(':').and_then(|(id, name)| Some((self.by_id.get(id)?, name)))
        else {
            return Vec::new();
        };
        let parts = Vec::from_iter(name.split('/'));
        if parts[0].parse::<u32>().is_ok() {
            return parts
                .chunks(2)
                .filter_map(|pair| Some(storage.directory("images")?.join(pair.join("/"))))
                .collect();
        }
        Vec::from_iter(storage.directory(parts[0]).map(|directory| directory.join(parts[1..].join("/"))))
    }
}

/// A line of a guest's configuration.
#[derive(Clone, Copy)]
pub(super) struct Entry<'a> {
    pub(super) key: &'a str,
    pub(super) value: &'a str,
}

impl<'a> Entry<'a> {
    fn parse(line: &'a str) -> Option<Entry<'a>> {
        let (key, value) = line.split_once(':').filter(|_| !line.starts_with(['#', '[']))?;
        Some(Entry { key, value: value.trim() })
    }

    pub(super) fn has(self, option: &str) -> bool {
        self.value.split(',').any(|part| part == option)
    }

    /// The volume ID or path, if this is a drive or a mount point.
    pub(super) fn volume(self) -> Option<&'a str> {
        const KEYS: [&str; 10] =
            ["ide", "sata", "scsi", "virtio", "efidisk", "tpmstate", "unused", "vmstate", "rootfs", "mp"];
        let is_drive = KEYS.contains(&self.key.trim_end_matches(|c: char| c.is_ascii_digit()));
        self.value.split(',').filter(|_| is_drive).find_map(|part| match part.split_once('=') {
            Some(("file" | "volume", volume)) => Some(volume),
            Some(_) => None,
            None => Some(part),
        })
    }

    /// Everything that may be a volume ID or a path. A mount point's target is a path in the container.
    fn words(self) -> Vec<&'a str> {
        let others = self.value.split([',', ' ', '=']).filter(|_| self.key != "description");
        self.volume().map_or_else(|| others.collect(), |volume| vec![volume])
    }
}

pub(super) struct GuestConfig(pub(super) String);

impl GuestConfig {
    /// The lines before the snapshots and the pending changes.
    pub(super) fn current(&self) -> impl Iterator<Item = (&str, Option<Entry<'_>>)> {
        self.0.lines().take_while(|line| !line.starts_with('[')).map(|line| (line, Entry::parse(line)))
    }

    /// The files in which a storage with `snapshot-as-volume-chain` keeps the snapshots of an image.
    pub(super) fn chain<'a>(&'a self, image: &'a Path) -> impl Iterator<Item = PathBuf> + 'a {
        let name = image.file_name().and_then(|name| name.to_str()).filter(|name| name.ends_with(".qcow2"));
        let snapshots =
            self.0.lines().filter_map(|line| line.strip_prefix('[')?.trim_end().strip_suffix(']'));
        let snapshots = snapshots.filter(|section| *section != "PENDING" && !section.starts_with("special:"));
        snapshots.filter_map(move |snapshot| Some(image.with_file_name(format!("snap-{snapshot}-{}", name?))))
    }

    pub(super) fn files(&self, storages: &Storages) -> BTreeSet<PathBuf> {
        let words = self.0.lines().filter_map(Entry::parse).flat_map(Entry::words);
        let named: BTreeSet<PathBuf> = words.flat_map(|word| storages.files(word)).collect();
        named.iter().flat_map(|file| self.chain(file).chain([file.clone()])).collect()
    }
}

/// The guests that the nodes have last reported as stopped. A line is `KEY/ID:UPTIME:NAME:STATUS:...`.
pub(super) fn stopped(reports: &str) -> BTreeSet<u32> {
    let stopped = |line: &str| {
        let mut fields = line.split(':');
        let (key, id) = fields.next()?.split_once('/')?;
        id.parse().ok().filter(|_| key.contains("-vm") && fields.nth(2) == Some("stopped"))
    };
    reports.lines().filter_map(stopped).collect()
}
