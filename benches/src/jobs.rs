//! The fixed vocabulary of the benchmark: modes, jobs, and what fio is told for each.

use serde::Serialize;
use std::fmt;

/// A way to the data.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, PartialOrd, Ord, clap::ValueEnum, Serialize)]
#[serde(rename_all = "kebab-case")]
pub(crate) enum ModeName {
    /// The LUN itself, below every file system.
    Raw,
    /// Through the volume on the node that coordinates it.
    Coordinator,
    /// Through the volume on a node with a path to the LUN.
    Direct,
    /// Through the volume on a node without a path to the LUN.
    BlockRedirected,
    /// Through the volume on the direct node while it is redirected on request.
    FsRedirected,
    /// As block-redirected, over SMB.
    BlockBySmb,
    /// As fs-redirected, over SMB.
    FsBySmb,
    /// libsmbclient alone, in a loop, against the same smbd.
    SmbLibrary,
    /// Metadata through the volume on the direct node while the control protocol goes by SMB.
    ControlBySmb,
    /// A peer: GlusterFS by its FUSE client, with one brick on a disk like the LUN.
    Glusterfs,
    /// Metadata on ext4 alone, on a disk like the LUN, with a sync for each file that is made or removed.
    Local,
    /// The image jobs on XFS alone, on a disk like the LUN.
    LocalXfs,
}

/// A load.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, PartialOrd, Ord, clap::ValueEnum, Serialize)]
#[serde(rename_all = "kebab-case")]
pub(crate) enum Job {
    /// 4 KiB random reads, one at a time.
    #[value(name = "randread-qd1")]
    #[serde(rename = "randread-qd1")]
    RandreadQd1,
    /// 4 KiB random overwrites, one at a time.
    #[value(name = "randwrite-qd1")]
    #[serde(rename = "randwrite-qd1")]
    RandwriteQd1,
    /// 4 KiB random reads, 32 in flight.
    #[value(name = "randread-qd32")]
    #[serde(rename = "randread-qd32")]
    RandreadQd32,
    /// 4 KiB random overwrites, 32 in flight.
    #[value(name = "randwrite-qd32")]
    #[serde(rename = "randwrite-qd32")]
    RandwriteQd32,
    /// 1 MiB sequential reads, 8 in flight.
    #[value(name = "seqread-1m")]
    #[serde(rename = "seqread-1m")]
    Seqread1m,
    /// 1 MiB sequential overwrites, 8 in flight.
    #[value(name = "seqwrite-1m")]
    #[serde(rename = "seqwrite-1m")]
    Seqwrite1m,
    /// First writes that extend a new file, 1 MiB, 8 in flight.
    #[value(name = "alloc-seqwrite-1m")]
    #[serde(rename = "alloc-seqwrite-1m")]
    AllocSeqwrite1m,
    /// The same first writes until they are durable, on the raw LUN too.
    AllocSynced,
    /// Create and close empty files in one directory.
    Create,
    /// stat of each of those files, once.
    Stat,
    /// stat of those files in turn, for a second.
    StatAgain,
    /// stat of one of those files, for a second.
    StatOne,
    /// Unlink of known files.
    Unlink,
    /// Create and close empty files in 16 threads, each in a directory of its own.
    #[value(name = "create-16")]
    #[serde(rename = "create-16")]
    Create16,
    /// New files of 300 KiB, written in pieces of 4 KiB.
    SmallFile,
    /// `ls -l` of a large directory, for the second time.
    LsAgain,
    /// `git clone` of a repository.
    GitClone,
    /// 1,500 scattered first writes of 4 KiB to a qcow2 image, 16 in flight.
    Qcow2Scattered,
    /// The same writes to a sparse raw image.
    SparseScattered,
    /// The same writes to a raw image that was allocated with fallocate.
    FallocatedScattered,
    /// 256 sequential first writes of 1 MiB to a qcow2 image, 4 in flight.
    Qcow2Sequential,
    /// The same writes to a sparse raw image.
    SparseSequential,
    /// `cp` and `sync` of a qcow2 image that holds 256 MiB.
    CopyImage,
}

/// What fio is told about a job.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Shape {
    pub(crate) rw: &'static str,
    pub(crate) block_bytes: u64,
    pub(crate) depth: u32,
    pub(crate) write: bool,
}

impl Job {
    /// Every job, in the order of the report.
    pub(crate) const ALL: [Job; 23] = [
        Job::RandreadQd1,
        Job::RandwriteQd1,
        Job::RandreadQd32,
        Job::RandwriteQd32,
        Job::Seqread1m,
        Job::Seqwrite1m,
        Job::AllocSeqwrite1m,
        Job::AllocSynced,
        Job::Create,
        Job::Stat,
        Job::StatAgain,
        Job::StatOne,
        Job::Unlink,
        Job::Create16,
        Job::SmallFile,
        Job::LsAgain,
        Job::GitClone,
        Job::Qcow2Scattered,
        Job::SparseScattered,
        Job::FallocatedScattered,
        Job::Qcow2Sequential,
        Job::SparseSequential,
        Job::CopyImage,
    ];

    /// These work on the same files, in this order.
    pub(crate) const ON_FILES: [Job; 5] = [Job::Create, Job::Stat, Job::StatAgain, Job::StatOne, Job::Unlink];

    /// Is it one run of a program, of which people want to know the time and not a rate?
    pub(crate) fn is_program(self) -> bool {
        matches!(self, Job::LsAgain | Job::GitClone) || self.is_on_image()
    }

    /// True for the jobs of [`crate::images`], which come last.
    pub(crate) fn is_on_image(self) -> bool {
        self >= Job::Qcow2Scattered
    }

    /// False for a metadata or image job that is not measured in this mode.
    pub(crate) fn runs_in(self, mode: ModeName) -> bool {
        match mode {
            ModeName::Coordinator | ModeName::Direct | ModeName::Glusterfs => true,
            ModeName::LocalXfs => self.is_on_image(),
            ModeName::BlockBySmb | ModeName::FsBySmb => self.shape().is_some(),
            ModeName::Raw
            | ModeName::BlockRedirected
            | ModeName::FsRedirected
            | ModeName::SmbLibrary
            | ModeName::ControlBySmb
            | ModeName::Local => !self.is_on_image(),
        }
    }

    /// Does it write a new file, once?
    pub(crate) fn allocates(self) -> bool {
        matches!(self, Job::AllocSeqwrite1m | Job::AllocSynced)
    }

    /// The fio side of the job; `None` for the metadata jobs.
    pub(crate) fn shape(self) -> Option<Shape> {
        let shape = |rw, block_bytes, depth, write| Some(Shape { rw, block_bytes, depth, write });
        match self {
            Job::RandreadQd1 => shape("randread", 4096, 1, false),
            Job::RandwriteQd1 => shape("randwrite", 4096, 1, true),
            Job::RandreadQd32 => shape("randread", 4096, 32, false),
            Job::RandwriteQd32 => shape("randwrite", 4096, 32, true),
            Job::Seqread1m => shape("read", 1 << 20, 8, false),
            Job::Seqwrite1m | Job::AllocSeqwrite1m | Job::AllocSynced => shape("write", 1 << 20, 8, true),
            Job::Create
            | Job::Stat
            | Job::StatAgain
            | Job::StatOne
            | Job::Unlink
            | Job::Create16
            | Job::SmallFile
            | Job::LsAgain
            | Job::GitClone
            | Job::Qcow2Scattered
            | Job::SparseScattered
            | Job::FallocatedScattered
            | Job::Qcow2Sequential
            | Job::SparseSequential
            | Job::CopyImage => None,
        }
    }
}

fn value_name<T: clap::ValueEnum>(value: &T) -> String {
    value.to_possible_value().map(|v| v.get_name().to_owned()).unwrap_or_default()
}

impl fmt::Display for Job {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(&value_name(self))
    }
}

impl fmt::Display for ModeName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(&value_name(self))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use clap::ValueEnum as _;

    #[test]
    fn names_on_the_command_line_and_in_json_are_the_same() {
        for job in Job::ALL {
            assert_eq!(serde_json::to_value(job).unwrap(), job.to_string());
        }
        assert_eq!(Job::value_variants(), Job::ALL);
        for mode in ModeName::value_variants() {
            assert_eq!(serde_json::to_value(mode).unwrap(), mode.to_string());
        }
        assert_eq!(Job::AllocSeqwrite1m.to_string(), "alloc-seqwrite-1m");
    }
}
