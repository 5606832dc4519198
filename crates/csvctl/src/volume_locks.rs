//! `csvctl volume locks`: who holds locks on files of a volume.

use crate::admin;
use crate::output::table;
use crate::volume::{only_volume, split_path};
use anyhow::{Context, bail};
use csv_types::admin::{Answer, LockRow, Request};
use csv_types::config::LocalConfig;
use std::os::unix::fs::MetadataExt;
use std::path::PathBuf;

/// Prints the locks, and on stderr which nodes did not say what they hold.
pub(crate) fn run(
    config: &LocalConfig,
    path: Option<PathBuf>,
    volume: Option<String>,
    json: bool,
) -> anyhow::Result<()> {
    let db = admin::database(config)?;
    let (volume, inode) = match path {
        None => (only_volume(&db, volume)?, None),
        Some(path) => {
            let names: Vec<&str> = db.volumes.keys().map(String::as_str).collect();
            let (volume, below) = split_path(&config.mount_dir, &names, &path, volume)?;
            let file = config.mount_dir.join(&volume).join(below);
            let found = file.metadata().with_context(|| format!("cannot access {}", file.display()))?;
            (volume, Some(found.ino()))
        }
    };
    let Answer::Locks { mut rows, silent } = admin::ask(config, &Request::Locks { volume })? else {
        bail!("unexpected response from csvd (expected locks); csvctl and csvd must be the same version");
    };
    rows.retain(|row| inode.is_none_or(|inode| inode == row.inode));
    rows.sort_by(|a, b| (&a.file, a.waits, a.start, &a.node).cmp(&(&b.file, b.waits, b.start, &b.node)));
    if json {
        println!("{}", serde_json::to_string_pretty(&rows)?);
    } else {
        print!("{}", lock_table(&rows));
    }
    for node in silent {
        eprintln!("note: the list omits the locks of this node: {node}");
    }
    Ok(())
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
