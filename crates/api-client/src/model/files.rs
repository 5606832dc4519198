//! Files on volumes. Every `path` is relative to the root of its volume.

use super::typed;
use serde::{Deserialize, Serialize};
use utoipa::{IntoParams, ToSchema};

/// The query that selects a file or a directory.
#[derive(Debug, Clone, Deserialize, IntoParams)]
pub struct FileQuery {
    /// Path relative to the root of the volume.
    pub path: String,
}

/// The query of a directory listing.
#[derive(Debug, Clone, Serialize, Deserialize, IntoParams)]
pub struct DirectoryQuery {
    /// Path relative to the root of the volume. The default is the root.
    pub path: Option<String>,
    /// List only names that contain this text, ignoring case.
    pub contains: Option<String>,
}

#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct Directory {
    pub absolute_path: String,
    /// Directories first, then by name.
    pub entries: Vec<FileEntry>,
    /// There are more entries than one response holds. Find the others with `contains`.
    pub truncated: bool,
    /// Nodes whose open files are missing from `open_by`.
    pub unknown_nodes: Vec<UnknownNode>,
}

#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct FileEntry {
    pub name: String,
    pub kind: FileKind,
    pub inode: u64,
    pub size_bytes: u64,
    /// The space that it occupies, which is less than its size if it is sparse.
    pub allocated_bytes: u64,
    pub modified_unix_ms: u64,
    pub open_by: Vec<FileHolder>,
    /// The VMs and other resources whose properties name it.
    pub used_by: Vec<String>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "kebab-case")]
pub enum FileKind {
    Directory,
    File,
    Link,
    /// A device, FIFO or socket, or anything whose name is not UTF-8.
    Other,
}

/// A process or a block device that has a file open.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, ToSchema)]
pub struct FileHolder {
    pub node: String,
    /// The name of the process or device.
    pub name: String,
    pub pid: Option<u32>,
    /// The name of the guest, if the process is a QEMU.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub guest: Option<String>,
    /// A resource of the cluster has started the process.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_resource: bool,
}

impl std::fmt::Display for FileHolder {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let pid = self.pid.map(|pid| format!(" (pid {pid})")).unwrap_or_default();
        write!(f, "{}{pid} on {}", self.name, self.node)
    }
}

/// A node that did not report its open files.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct UnknownNode {
    pub node: String,
    pub reason: String,
}

/// Starts an upload, or finds the unfinished one with the same path, size and source.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct NewUpload {
    /// Path relative to the root of the volume. Its directory must exist.
    pub path: String,
    pub size_bytes: u64,
    /// Up to 200 bytes that identify the content, such as its checksum. Without it, a new upload always starts.
    pub source: Option<String>,
}

#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct Upload {
    pub id: String,
    /// Empty if a crash interrupted the start of the upload. It can then only be discarded.
    pub path: String,
    pub size_bytes: u64,
    /// How many bytes are durable. Send the data from here.
    pub offset_bytes: u64,
    pub modified_unix_ms: u64,
    /// The file is durable under its name, and the upload no longer exists.
    pub complete: bool,
}

/// The query of a request that carries the data of an upload.
#[derive(Debug, Clone, Copy, Deserialize, IntoParams)]
pub struct UploadQuery {
    /// Where the body begins in the file. It must equal the upload's `offset_bytes`. The default is 0.
    pub offset_bytes: Option<u64>,
}

/// Converts a disk image to a new file. Both paths are absolute and on volumes.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct NewDiskImport {
    /// The image to convert. Its extents and backing files must be in its directory or below.
    pub source: String,
    /// The image to create: qcow2 if the name ends in .qcow2, otherwise raw.
    pub target: String,
    /// The format of the source. By default it is detected.
    #[serde(default, deserialize_with = "typed::keyword")]
    pub format: Option<ImageFormat>,
    /// Allocate space only for data. A sparse image is slower and cannot be attached.
    #[serde(default, deserialize_with = "typed::switch")]
    pub sparse: bool,
}

/// Defragments a disk image, which may be in use.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct NewDiskCompaction {
    /// The absolute path of the image.
    pub path: String,
    /// Also copy blocks that snapshots or clones share, which takes additional space.
    #[serde(default, deserialize_with = "typed::switch")]
    pub unshare: bool,
    /// Only estimate the result.
    #[serde(default, deserialize_with = "typed::switch")]
    pub dry_run: bool,
}

/// The result of a compaction, or its estimate.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct DiskCompaction {
    pub path: String,
    pub dry_run: bool,
    pub extents_before: u64,
    pub extents_after: u64,
    pub copied_bytes: u64,
    /// The additional space, for blocks that are no longer shared.
    pub unshared_bytes: u64,
}

/// The result of a disk import.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct DiskImport {
    pub target: String,
    pub target_format: ImageFormat,
    pub source_format: ImageFormat,
    /// The size that the guest sees.
    pub size_bytes: u64,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "kebab-case")]
pub enum ImageFormat {
    Raw,
    Qcow2,
    Vmdk,
    Vhdx,
    /// QEMU calls it vpc.
    #[serde(alias = "vpc")]
    Vhd,
    Vdi,
    Qed,
}

impl ImageFormat {
    pub const ALL: [ImageFormat; 7] =
        [Self::Raw, Self::Qcow2, Self::Vmdk, Self::Vhdx, Self::Vhd, Self::Vdi, Self::Qed];
}

impl std::str::FromStr for ImageFormat {
    type Err = &'static str;

    fn from_str(name: &str) -> Result<ImageFormat, &'static str> {
        serde_json::from_value(csv_types::input::keyword(name).into())
            .map_err(|_| "choose raw, qcow2, vmdk, vhdx, vhd, vdi or qed")
    }
}

impl std::fmt::Display for ImageFormat {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(&crate::text::word(self))
    }
}
