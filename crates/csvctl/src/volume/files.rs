//! `csvctl volume map` and `locks`.

use super::select;
use crate::api::{Api, path};
use crate::output::table;
use anyhow::Context;
use csv_api_client::model::{Extent, Locks, Volume};
use csv_api_client::rest::segment;
use csv_types::admin::LockRow;
use csv_types::mount_point;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

pub(super) fn map(api: &Api, file: &Path, volume: Option<String>) -> anyhow::Result<()> {
    let (volume, below) = select::locate(api, file, volume)?;
    let extents = api.get(&path("volumes", &volume, &format!("/extents?path={}", segment(&below))))?;
    let cells = |Extent(of)| [of.file_offset.to_string(), of.lun_offset.to_string(), of.len.to_string()];
    api.print(extents, ["FILE OFFSET", "LUN OFFSET", "LENGTH"], cells)
}

pub(super) fn locks(api: &Api, file: Option<PathBuf>, volume: Option<String>) -> anyhow::Result<()> {
    let (volume, below) = select::locate(api, file.as_deref().unwrap_or(Path::new("")), volume)?;
    let Locks { mut locks, silent } = api.get(&path("volumes", &volume, "/locks"))?;
    match (file.map(|_| below), &api.local) {
        (Some(file), Some(config)) => {
            let file = mount_point::of(&config.mount_dir, &volume).join(file);
            let inode = file.metadata().with_context(|| format!("cannot access {}", file.display()))?.ino();
            locks.retain(|row| row.inode == inode);
        }
        (Some(file), None) => {
            let Volume { name, renamed_to, old_names, .. } = api.get(&path("volumes", &volume, ""))?;
            let ends: Vec<PathBuf> = [name]
                .iter()
                .chain(&renamed_to)
                .chain(&old_names)
                .map(|name| Path::new(name).join(&file))
                .collect();
            locks.retain(|row| ends.iter().any(|end| Path::new(&row.file).ends_with(end)));
        }
        (None, _) => {}
    }
    silent.iter().for_each(|node| eprintln!("note: the list omits the locks of this node: {node}"));
    api.show(&locks, || lock_table(&locks))
}

fn lock_table(rows: &[LockRow]) -> String {
    let head = ["FILE", "NODE", "PID", "PROCESS", "KIND", "MODE", "BYTES", "STATE"];
    let mut cells = vec![head.map(str::to_owned).to_vec()];
    for row in rows {
        let bytes = match (row.flock, row.start, row.end) {
            (true, ..) | (false, 0, None) => "all".to_owned(),
            (false, start, end) => format!("{start}-{}", end.map_or_else(String::new, |end| end.to_string())),
        };
        cells.push(vec![
            row.file.clone(),
            row.node.clone(),
            row.pid.to_string(),
            if row.program.is_empty() { "(ended)".to_owned() } else { row.program.clone() },
            if row.flock { "flock" } else { "fcntl" }.to_owned(),
            if row.exclusive { "exclusive" } else { "shared" }.to_owned(),
            bytes,
            if row.waits { "waits" } else { "holds" }.to_owned(),
        ]);
    }
    table(&cells)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_table_names_the_holder() {
        let held = LockRow {
            file: "/ClusterStorage/Volume1/disk.img".into(),
            inode: 12,
            node: "n1".into(),
            pid: 4711,
            program: "qemu-system-x86".into(),
            flock: false,
            exclusive: false,
            start: 100,
            end: Some(103),
            waits: false,
        };
        let waiting =
            LockRow { flock: true, exclusive: true, waits: true, program: String::new(), ..held.clone() };
        let text = lock_table(&[held, waiting]);
        let words =
            |line: usize| text.lines().nth(line).unwrap().split_whitespace().skip(1).collect::<Vec<_>>();
        assert_eq!(words(1), ["n1", "4711", "qemu-system-x86", "fcntl", "shared", "100-103", "holds"]);
        assert_eq!(words(2), ["n1", "4711", "(ended)", "flock", "exclusive", "all", "waits"]);
    }
}
