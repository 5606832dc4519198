//! The five lines of figures that `make lab` ends with: the three I/O modes against the raw LUN.

use crate::jobs::{Job, ModeName};
use crate::report::{Row, noise_note};

const JOBS: [(Job, &str); 4] = [
    (Job::RandreadQd32, "4 KiB read, QD 32"),
    (Job::RandwriteQd32, "4 KiB write, QD 32"),
    (Job::Seqread1m, "1 MiB read"),
    (Job::Seqwrite1m, "1 MiB write"),
];
const MODES: [(ModeName, &str); 4] = [
    (ModeName::Raw, "raw LUN"),
    (ModeName::Direct, "direct"),
    (ModeName::BlockRedirected, "block-redirected"),
    (ModeName::FsRedirected, "fs-redirected"),
];

pub(crate) fn table(rows: &[Row]) -> String {
    let line = |first: &str, cells: [String; 4]| {
        format!("  {first:<17}{}", cells.map(|cell| format!("{cell:>20}")).concat())
    };
    let mut lines = vec![line("I/O mode", JOBS.map(|(_, title)| title.to_owned()))];
    for (mode, name) in MODES {
        let find = |job| rows.iter().find(|row| row.job == job && row.mode == mode);
        lines.push(line(
            name,
            JOBS.map(|(job, _)| {
                find(job).and_then(|row| Some(cell(row)? + row.mark())).unwrap_or_else(|| "-".into())
            }),
        ));
    }
    lines.extend(noise_note(rows).map(|note| format!("  {note}")));
    lines.join("\n")
}

fn cell(row: &Row) -> Option<String> {
    if row.mode != ModeName::Raw {
        Some(format!("{:.0}% of raw", 100.0 * row.ratio_to_raw?))
    } else if matches!(row.job, Job::Seqread1m | Job::Seqwrite1m) {
        Some(format!("{:.0} MiB/s", row.bw_bytes_per_s? / 1_048_576.0))
    } else {
        Some(format!("{:.0} IOPS", row.iops))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::report::tests::outcome;

    #[test]
    fn modes_are_shown_against_the_raw_lun() {
        let mut rows = outcome().rows;
        rows.iter_mut().filter(|row| row.job == Job::RandreadQd1).for_each(|row| row.job = Job::RandreadQd32);
        let text = table(&rows);
        let lines: Vec<String> =
            text.lines().map(|line| line.split_whitespace().collect::<Vec<_>>().join(" ")).collect();
        let expected = [
            "raw LUN 1000 IOPS ? - - -",
            "direct 91% of raw - - -",
            "block-redirected 30% of raw ? - - -",
            "fs-redirected - - - -",
            noise_note(&rows).unwrap(),
        ];
        assert_eq!(lines[1..], expected);
    }
}
