//! The report as one HTML file that needs nothing else: facts, a bar chart per job (inline SVG), the whole table.

use crate::jobs::{Job, ModeName};
use crate::report::{Outcome, Row, memory, number};
use clap::ValueEnum as _;
use std::fmt::Write as _;

const STYLE: &str = "body{font:15px/1.45 system-ui,sans-serif;margin:2rem auto;max-width:64rem;color:#222;background:#fff}\
h1{font-size:1.5rem}h2{font-size:1.05rem;margin:1.6rem 0 .3rem}table{border-collapse:collapse;font-variant-numeric:tabular-nums}\
td,th{padding:.2rem .6rem;text-align:right;border-bottom:1px solid #ddd}td:nth-child(-n+3),th:nth-child(-n+3){text-align:left}\
svg text{font:12px system-ui,sans-serif;fill:#222}dt{font-weight:600;float:left;width:8rem}dd{margin-left:8.5rem}";

const BAR_HEIGHT: usize = 22;
const BAR_LEFT: f64 = 170.0;
const BAR_WIDTH: f64 = 480.0;

/// What `make bench-guests` has measured: for each job, the operations per second of each way to do it.
pub(crate) type InGuests = std::collections::BTreeMap<String, Vec<(String, f64)>>;

struct Bar {
    label: String,
    rate: f64,
    /// The rate in words.
    text: String,
    colour: &'static str,
}

/// The whole page.
pub(crate) fn page(outcome: &Outcome, guests: &InGuests) -> String {
    let mut html = String::new();
    html.push_str("<!doctype html><html lang=\"en\"><head><meta charset=\"utf-8\">");
    let _ = write!(html, "<title>csvfs benchmark</title><style>{STYLE}</style></head><body>");
    html.push_str("<h1>csvfs benchmark</h1>");
    facts(outcome, &mut html);
    let mut jobs: Vec<Job> = outcome.rows.iter().map(|row| row.job).collect();
    jobs.dedup();
    for job in jobs {
        let rows: Vec<&Row> = outcome.rows.iter().filter(|row| row.job == job).collect();
        chart(job, &rows, &mut html);
    }
    table(outcome, &mut html);
    for (job, ways) in guests {
        let bar = |(way, rate): &(String, f64)| Bar {
            label: way.clone(),
            rate: *rate,
            text: format!("{rate:.1}/s"),
            colour: colour(ModeName::Direct),
        };
        let what = "Virtual machines with a SCSI disk between them; without KVM their processors decide";
        draw(&format!("In guests: {job}"), what, &ways.iter().map(bar).collect::<Vec<_>>(), &mut html);
    }
    html.push_str("</body></html>\n");
    html
}

fn facts(outcome: &Outcome, html: &mut String) {
    let facts = &outcome.facts;
    let entries = [
        ("Kernel", facts.kernel.clone()),
        ("Processors", format!("{} x {}", facts.cpus, facts.cpu_model)),
        ("LUN", facts.lun.clone()),
        ("Measured on", format!("{} MiB in one piece", facts.region_bytes >> 20)),
        ("Rounds", format!("{} of {} s, interleaved; medians", facts.rounds, facts.runtime_s)),
    ];
    html.push_str("<dl>");
    for (name, value) in entries {
        let _ = write!(html, "<dt>{name}</dt><dd>{}</dd>", escape(&value));
    }
    html.push_str("</dl>");
}

fn chart(job: Job, rows: &[&Row], html: &mut String) {
    let what = job.to_possible_value().and_then(|value| value.get_help().map(ToString::to_string));
    let bar = |row: &&Row| {
        let rate = match row.bw_bytes_per_s {
            Some(bw) if row.iops > 0.0 && bw / row.iops > 65_536.0 => {
                format!("{:.0} MiB/s", bw / 1_048_576.0)
            }
            Some(_) => format!("{:.0} IOPS", row.iops),
            None if job.is_program() => format!("{:.2} s", row.p50_us / 1e6),
            None => format!("{:.0} ops/s", row.iops),
        };
        let ratio = row.ratio_to_raw.map_or(String::new(), |ratio| format!(", {:.0}% of raw", ratio * 100.0));
        let ratio = row.time_to_local_xfs.map_or(ratio, |times| format!(", {times:.1} times local XFS"));
        let text = rate + &ratio + if row.is_noisy { " (noisy)" } else { "" };
        Bar { label: row.mode.to_string(), rate: row.iops, text, colour: colour(row.mode) }
    };
    let bars: Vec<Bar> = rows.iter().map(bar).collect();
    draw(&job.to_string(), &what.unwrap_or_default().replace('`', ""), &bars, html);
}

fn draw(title: &str, what: &str, bars: &[Bar], html: &mut String) {
    let most = bars.iter().map(|bar| bar.rate).fold(0.0, f64::max);
    let (title, what, height) = (escape(title), escape(what), bars.len() * BAR_HEIGHT);
    let _ = write!(
        html,
        "<h2>{title}</h2><p>{what}. A longer bar is faster.</p><svg role=\"img\" aria-label=\"{title}\" width=\"860\" height=\"{height}\" viewBox=\"0 0 860 {height}\">"
    );
    for (at, Bar { label, rate, text, colour }) in bars.iter().enumerate() {
        let top = at * BAR_HEIGHT;
        let width = if most > 0.0 { rate / most * BAR_WIDTH } else { 0.0 };
        let line = top + BAR_HEIGHT - 7;
        let _ = write!(
            html,
            "<text x=\"{}\" y=\"{line}\" text-anchor=\"end\">{}</text><rect x=\"{BAR_LEFT}\" y=\"{}\" width=\"{width:.1}\" \
             height=\"{}\" fill=\"{colour}\"/><text x=\"{:.1}\" y=\"{line}\">{text}</text>",
            BAR_LEFT - 8.0,
            escape(label),
            top + 2,
            BAR_HEIGHT - 5,
            BAR_LEFT + width + 8.0,
        );
    }
    html.push_str("</svg>");
}

fn table(outcome: &Outcome, html: &mut String) {
    html.push_str(
        "<h2>All figures</h2><table><tr><th>job</th><th>mode</th><th>node</th><th>IOPS</th><th>min</th><th>max</th>\
         <th>MiB/s</th><th>p50 &micro;s</th><th>p99 &micro;s</th><th>/ raw</th><th>/ coordinator</th><th>/ SMB</th><th>/ control port</th><th>CPU &micro;s/IO</th></tr>",
    );
    for row in &outcome.rows {
        let bw = row.bw_bytes_per_s.map_or("-".into(), |bw| format!("{:.1}", bw / 1_048_576.0));
        let _ = write!(
            html,
            "<tr><td>{}</td><td>{}</td><td>{}</td><td>{:.0}</td><td>{:.0}</td><td>{:.0}</td><td>{bw}</td><td>{:.0}</td>\
             <td>{:.0}</td><td>{}</td><td>{}</td><td>{}</td><td>{}</td><td>{:.1}</td></tr>",
            row.job,
            row.mode,
            escape(&row.node),
            row.iops,
            row.iops_min,
            row.iops_max,
            row.p50_us,
            row.p99_us,
            number(row.ratio_to_raw),
            number(row.ratio_to_coordinator),
            number(row.ratio_to_smb),
            number(row.ratio_to_control_port),
            row.cpu_us_per_io,
        );
    }
    html.push_str("</table>");
    for (row, bytes) in memory(outcome) {
        let _ = write!(
            html,
            "<p>Memory: csvfs on {} ({}) grows by {bytes} bytes per open file.</p>",
            escape(&row.node),
            row.mode
        );
    }
}

fn colour(mode: ModeName) -> &'static str {
    match mode {
        ModeName::Raw => "#7f8c8d",
        ModeName::Coordinator => "#8e6bbf",
        ModeName::Direct => "#2e86c1",
        ModeName::BlockRedirected => "#e08e2b",
        ModeName::FsRedirected => "#c0504d",
        ModeName::BlockBySmb => "#edc08a",
        ModeName::FsBySmb => "#dc9f9d",
        ModeName::SmbLibrary => "#bfa36b",
        ModeName::ControlBySmb => "#4f9d8b",
        ModeName::Glusterfs => "#444444",
        ModeName::Local | ModeName::LocalXfs => "#a8a8a8",
    }
}

fn escape(text: &str) -> String {
    text.replace('&', "&amp;").replace('<', "&lt;").replace('>', "&gt;").replace('"', "&quot;")
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::report::tests::outcome;

    #[test]
    fn page_is_self_contained_and_escaped() {
        let html = page(&outcome(), &InGuests::new());
        assert_eq!(html.matches("<svg").count(), 2);
        assert_eq!(html.matches("<tr>").count(), 1 + 6);
        assert!(html.contains("&lt;model&gt;") && !html.contains("<model>"));
        for outside in ["http://", "https://", "<script", "<link", "@import", "src="] {
            assert!(!html.contains(outside), "{outside}");
        }
        assert!(html.contains("91% of raw"), "{html}");
    }
}
