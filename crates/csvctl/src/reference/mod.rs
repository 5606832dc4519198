//! Generates `docs/reference/` from the code, and fails when a committed page is out of date. `CSV_TEST_UPDATE=1`
//! rewrites the pages. The metrics page is generated in `csv-api-server`.

mod commands;
mod configuration;
mod examples;

use csv_api_server::simulated::db::EventKind;
use csv_api_server::simulated::db::settings::Settings;
use std::path::{Path, PathBuf};

fn repository() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("../..")
}

/// Compares a page of the reference with the text that the code yields.
fn assert_current(name: &str, body: &str) {
    let path = repository().join("docs/reference").join(name);
    let generated = format!("<!-- Generated from the code by `make reference`. Do not edit. -->\n\n{body}");
    if std::env::var_os("CSV_TEST_UPDATE").is_some() {
        std::fs::write(&path, &generated).unwrap();
    }
    let committed = std::fs::read_to_string(&path).unwrap();
    assert!(committed == generated, "docs/reference/{name} is out of date; run `make reference`");
}

/// Turns plain text with optional code spans into one line of Markdown that ends in a period.
fn sentence(text: &str) -> String {
    let (mut escaped, mut in_code) = (String::new(), false);
    for character in text.split_whitespace().collect::<Vec<_>>().join(" ").chars() {
        in_code ^= character == '`';
        if !in_code && "<[*".contains(character) {
            escaped.push('\\');
        }
        escaped.push(character);
    }
    if !escaped.is_empty() && !escaped.ends_with('.') {
        escaped.push('.');
    }
    escaped
}

fn row(cells: &[&str]) -> String {
    let cells: Vec<String> = cells.iter().map(|cell| cell.replace('|', "\\|")).collect();
    format!("| {} |\n", cells.join(" | "))
}

fn table(headers: &[&str]) -> String {
    row(headers) + &row(&vec!["---"; headers.len()])
}

#[test]
fn help_texts_cannot_break_the_markdown() {
    assert_eq!(sentence("Use <disk> or\n[a], `<b>`"), "Use \\<disk> or \\[a], `<b>`.");
    assert_eq!(row(&["`on|off`", ""]), "| `on\\|off` |  |\n");
}

#[test]
fn the_settings_page_is_current() {
    let mut page = String::from(
        "# Cluster settings\n\n\
         Settings apply to the whole cluster. `csvctl cluster settings KEY VALUE` changes one;\n\
         [Change a setting](../cluster.md#change-a-setting) explains when a change takes effect.\n\n",
    );
    page += &table(&["Setting", "Default", "Values", "Description"]);
    for entry in Settings::default().entries() {
        let values = format!("{} {}", entry.takes.replace('_', ""), entry.unit);
        page += &row(&[&format!("`{}`", entry.key), &entry.default, values.trim(), &sentence(&entry.help)]);
    }
    assert_current("settings.md", &page);
}

/// The topic of each thousand of event numbers, from 1000 on.
const EVENT_TOPICS: [&str; 7] = [
    "Nodes",
    "Quorum and cluster",
    "Volumes",
    "Fencing",
    "Groups and resources",
    "Storage and paths",
    "API and audit trail",
];

#[test]
fn the_events_page_is_current() {
    let mut page = String::from(
        "# Cluster events\n\n\
         Event numbers are stable and never reused; message texts may change. [Event logs](../events.md) explains\n\
         the log format. [Other events](local-events.md) stay in a node's local log.\n",
    );
    let mut kinds = EventKind::ALL.to_vec();
    kinds.sort_by_key(|kind| kind.id());
    for kinds in kinds.chunk_by(|a, b| a.id() / 1000 == b.id() / 1000) {
        page += &format!("\n## {}\n\n", EVENT_TOPICS[kinds[0].id() as usize / 1000 - 1]);
        page += &table(&["Number", "Kind", "Level", "Description"]);
        for kind in kinds {
            let level = format!("{:?}", kind.level()).to_lowercase();
            let mut text = sentence(kind.text());
            text[..1].make_ascii_uppercase();
            page += &row(&[&kind.id().to_string(), &format!("{kind:?}"), &level, &text]);
        }
    }
    assert_current("events.md", &page);
}
