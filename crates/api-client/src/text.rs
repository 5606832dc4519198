//! What people read and type: tables and times.

use jiff::Timestamp;

/// Columns as wide as their widest cell; the first row is the head.
pub fn table(rows: &[Vec<String>]) -> String {
    let escaped = |row: &Vec<String>| row.iter().map(|cell| csv_types::input::one_line(cell)).collect();
    let rows: Vec<Vec<String>> = rows.iter().map(escaped).collect();
    let columns = rows.iter().map(Vec::len).max().unwrap_or(0);
    let cell_chars = |row: &Vec<String>, i: usize| row.get(i).map_or(0, |cell| cell.chars().count());
    let widths: Vec<usize> =
        (0..columns).map(|i| rows.iter().map(|row| cell_chars(row, i)).max().unwrap_or(0)).collect();
    let mut text = String::new();
    for row in rows {
        let mut line = String::new();
        for (cell, width) in row.iter().zip(&widths) {
            line += &format!("{cell:width$}  ");
        }
        text += line.trim_end();
        text.push('\n');
    }
    text
}

/// RFC 3339 in UTC, from milliseconds since the Unix epoch; with milliseconds only where they are not zero.
pub fn rfc3339(unix_ms: u64) -> String {
    let time = unix_ms.try_into().ok().and_then(|ms| Timestamp::from_millisecond(ms).ok());
    let digits = if unix_ms.is_multiple_of(1000) { 0 } else { 3 };
    format!("{:.digits$}", time.unwrap_or(Timestamp::MAX))
}

/// The word by which JSON names a variant without fields.
pub fn word(variant: impl serde::Serialize) -> String {
    serde_json::to_value(variant).ok().and_then(|word| word.as_str().map(str::to_owned)).unwrap_or_default()
}

/// Reads `KEY=VALUE`.
pub fn key_value(text: &str) -> Result<(String, String), String> {
    let (key, value) = text.split_once('=').ok_or("it must be KEY=VALUE")?;
    if key.is_empty() {
        return Err("it must be KEY=VALUE, and there is no key before \"=\"".to_owned());
    }
    Ok((key.to_owned(), value.to_owned()))
}

/// What stands in a table for nothing.
pub fn dash(text: String) -> String {
    if text.is_empty() { "-".to_owned() } else { text }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn times_agree_with_known_ones() {
        for (unix_ms, text) in [
            (0, "1970-01-01T00:00:00Z"),
            (951_782_400_000, "2000-02-29T00:00:00Z"),
            (1_709_251_199_999, "2024-02-29T23:59:59.999Z"),
            (4_102_444_800_000, "2100-01-01T00:00:00Z"),
        ] {
            assert_eq!(rfc3339(unix_ms), text);
        }
    }

    #[test]
    fn table_lines_up() {
        let rows = [vec!["A".into(), "B".into()], vec!["long".into(), "x".into()]];
        assert_eq!(table(&rows), "A     B\nlong  x\n");
    }

    #[test]
    fn a_cell_cannot_forge_a_row() {
        assert_eq!(table(&[vec!["a\nb\x1b".into(), "c".into()]]), "a\\nb\\u001b  c\n");
    }
}
