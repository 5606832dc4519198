//! The reference of `csv.toml`, generated from the doc comments and defaults of [`LocalConfig`].

use super::{assert_current, repository, row, sentence, table};
use csv_types::config::LocalConfig;

/// Every field with its doc comment, in the order of the source.
fn documented_keys() -> Vec<(String, String)> {
    let source = std::fs::read_to_string(repository().join("crates/types/src/config.rs")).unwrap();
    let (_, fields) = source.split_once("pub struct LocalConfig {").unwrap();
    let (mut keys, mut comment) = (Vec::new(), String::new());
    for line in fields.lines().take_while(|line| *line != "}").map(str::trim) {
        if let Some(text) = line.strip_prefix("///") {
            comment += text;
        } else if let Some((key, _)) = line.strip_prefix("pub ").and_then(|field| field.split_once(':')) {
            keys.push((key.to_owned(), std::mem::take(&mut comment)));
        }
    }
    keys
}

#[test]
fn the_configuration_page_is_current() {
    let keys = documented_keys();
    let mut defaults = toml::Table::try_from(LocalConfig::default()).unwrap();
    // The host name differs between machines, and an empty table says nothing.
    defaults.retain(|key, value| key != "node" && !value.is_table());
    let mut page = String::from(
        "# Node configuration\n\n\
         csvd reads `/etc/csv/csv.toml` when it starts. The file has one section, `[local]`. Every key is optional,\n\
         and an unknown key is an error. [Configure a node](../cluster.md#configure-a-node) has an example.\n\n",
    );
    page += &table(&["Key", "Default", "Description"]);
    for (key, comment) in &keys {
        assert!(!comment.is_empty(), "local.{key} has no doc comment");
        let default = defaults.remove(key).map(|value| format!("`{value}`")).unwrap_or_default();
        page += &row(&[&format!("`{key}`"), &default, &sentence(comment)]);
    }
    assert!(defaults.is_empty(), "keys were not found in the source of LocalConfig: {defaults:?}");
    assert_current("configuration.md", &page);
}
