//! Where a qcow2 image stores the clusters of its disk. The image may be in use or come from outside, so nothing in it is trusted,
//! and the result may be out of date. The offsets are those of QEMU's docs/interop/qcow2.

use std::fs::File;
use std::io;
use std::ops::Range;
use std::os::unix::fs::FileExt;

const OFFSET_MASK: u64 = 0x00ff_ffff_ffff_fe00;
const COMPRESSED: u64 = 1 << 62;
const READS_AS_ZEROS: u64 = 1;
/// An external data file, or subclusters.
const OTHER_LAYOUTS: u64 = 1 << 2 | 1 << 4;
/// QEMU's own limit.
const TABLES_MAX: u64 = 4 << 20;
/// About 100 MiB of memory.
const RUNS_MAX: usize = 1 << 22;

/// Clusters that follow each other both on the disk and in the file.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Run {
    pub(crate) guest: u64,
    /// `None` if they are compressed.
    pub(crate) host: Option<u64>,
    pub(crate) len: u64,
}

#[derive(Debug)]
pub(crate) struct Clusters<'a> {
    file: &'a File,
    cluster_bytes: u64,
    /// The offset and the number of entries of the L1 table.
    tables: (u64, u64),
}

fn entries(file: &File, at: u64, count: u64) -> io::Result<Vec<u64>> {
    let mut bytes = vec![0; usize::try_from(count * 8).map_err(io::Error::other)?];
    file.read_exact_at(&mut bytes, at)?;
    Ok(bytes.as_chunks::<8>().0.iter().copied().map(u64::from_be_bytes).collect())
}

impl<'a> Clusters<'a> {
    /// `None` unless it is a qcow2 image with the usual layout.
    pub(crate) fn of(file: &'a File) -> Option<Clusters<'a>> {
        let header = entries(file, 0, 10).ok()?;
        let (version, cluster_bits, count) =
            (header[0] & 0xffff_ffff, header[2] & 0xffff_ffff, header[4] & 0xffff_ffff);
        let is_usual = header[0].to_be_bytes().starts_with(b"QFI\xfb")
            && (version == 2 || version == 3 && header[9] & OTHER_LAYOUTS == 0)
            && (12..=21).contains(&cluster_bits)
            && count <= TABLES_MAX;
        is_usual.then(|| Clusters {
            file,
            cluster_bytes: 1 << cluster_bits,
            tables: (header[5] & OFFSET_MASK, count),
        })
    }

    /// The clusters with data that overlap `range` of the disk, in order.
    pub(crate) fn runs(&self, range: Range<u64>) -> io::Result<Vec<Run>> {
        let (size, per_table, mut runs) = (self.cluster_bytes, self.cluster_bytes / 8, Vec::<Run>::new());
        let wanted = range.start / size..range.end.div_ceil(size).min(self.tables.1 * per_table);
        if wanted.is_empty() {
            return Ok(runs);
        }
        let tables = wanted.start / per_table..wanted.end.div_ceil(per_table);
        let offsets = entries(self.file, self.tables.0 + tables.start * 8, tables.end - tables.start)?;
        for (table, offset) in tables.zip(offsets).filter(|(_, offset)| offset & OFFSET_MASK != 0) {
            let own = wanted.start.max(table * per_table)..wanted.end.min((table + 1) * per_table);
            let found =
                entries(self.file, (offset & OFFSET_MASK) + own.start % per_table * 8, own.end - own.start)?;
            for (cluster, entry) in own.zip(found) {
                let host = (entry & COMPRESSED == 0).then_some(entry & OFFSET_MASK);
                if host.is_some_and(|host| host == 0 || entry & READS_AS_ZEROS != 0) {
                    continue;
                }
                match runs.last_mut() {
                    Some(last)
                        if last.guest + last.len == cluster * size
                            && last.host.map(|at| at + last.len) == host =>
                    {
                        last.len += size
                    }
                    _ => runs.push(Run { guest: cluster * size, host, len: size }),
                }
            }
            if runs.len() > RUNS_MAX {
                return Err(io::Error::other(format!("the image has more than {RUNS_MAX} fragments")));
            }
        }
        Ok(runs)
    }
}

#[cfg(test)]
pub(crate) mod tests {
    use super::*;
    use std::path::Path;
    use std::process::Command;

    /// A disk of 2 GiB, after these commands of qemu-io.
    pub(crate) fn image(path: &Path, commands: &[&str]) -> File {
        let created =
            Command::new("qemu-img").args(["create", "-q", "-f", "qcow2"]).arg(path).arg("2G").status();
        let written = Command::new("qemu-io")
            .args(commands.iter().flat_map(|command| ["-c", command]))
            .arg(path)
            .output();
        assert!(created.unwrap().success() && written.unwrap().status.success());
        File::open(path).unwrap()
    }

    #[test]
    fn the_data_is_where_the_runs_say() {
        let dir = tempfile::tempdir().unwrap();
        let commands = ["write -P 2 1G 128k", "write -P 1 64k 128k", "write -z 128k 64k", "write -c 1M 64k"];
        let file = image(&dir.path().join("a"), &commands);
        let first_byte = |at| entries(&file, at, 1).unwrap()[0] & 0xff;
        let found = |range| {
            let runs = Clusters::of(&file).unwrap().runs(range).unwrap();
            Vec::from_iter(runs.iter().map(|run| (run.guest >> 10, run.len >> 10, run.host.map(first_byte))))
        };
        assert_eq!(found(0..u64::MAX), [(64, 64, Some(1)), (1024, 64, None), (1 << 20, 128, Some(2))]);
        assert_eq!(found((1 << 30) + 70_000..(1 << 30) + 70_001), [((1 << 20) + 64, 64, Some(2))]);
        assert!(found(1 << 40..1 << 41).is_empty() && Clusters::of(&tempfile::tempfile().unwrap()).is_none());
    }
}
