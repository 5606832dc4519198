//! What people and programs read: plain tables, times, progress.

pub(crate) use csv_api_client::text::{dash, rfc3339, table};
pub(crate) use csv_node_tools::terminal::{Bar, during, size};
use serde_json::Value;

/// Ends the program without a word when nobody reads its output any more, as in `csvctl events | head`; `println!` panics then.
/// SIGPIPE would also end it when a socket to csvd breaks, of which the user has to be told.
pub(crate) fn end_with_the_reader() {
    /// Shells report this status of a program that SIGPIPE has ended.
    const STATUS: i32 = 141;
    let report = std::panic::take_hook();
    std::panic::set_hook(Box::new(move |panic| {
        let text = panic.payload().downcast_ref::<String>();
        if text.is_some_and(|text| text.starts_with("failed printing to stdout: Broken pipe")) {
            std::process::exit(STATUS);
        }
        report(panic);
    }));
}

/// Prints the result of a command: `fields` with `--json`, otherwise `text`.
pub(crate) fn result(json: bool, fields: &serde_json::Value, text: &str) {
    if json { println!("{fields:#}") } else { println!("{text}") }
}

/// As [`result`], for the commands whose JSON is a single line.
pub(crate) fn line(json: bool, fields: &Value, text: &str) {
    if json { println!("{fields}") } else { println!("{text}") }
}

pub(crate) fn json(value: &impl serde::Serialize) -> anyhow::Result<()> {
    println!("{}", serde_json::to_string_pretty(value)?);
    Ok(())
}

/// The fields of two JSON objects.
pub(crate) fn merged(mut object: Value, more: Value) -> Value {
    if let (Value::Object(object), Value::Object(more)) = (&mut object, more) {
        object.extend(more);
    }
    object
}

pub(crate) fn columns<const N: usize>(
    head: [&str; N],
    rows: impl IntoIterator<Item = [String; N]>,
) -> String {
    table(&std::iter::once(head.map(str::to_owned)).chain(rows).map(Vec::from).collect::<Vec<_>>())
}

/// Labelled values. Empty ones are left out.
pub(crate) fn facts<'a>(pairs: impl IntoIterator<Item = (&'a str, String)>) -> String {
    let rows = pairs.into_iter().filter(|(_, value)| !value.is_empty());
    table(&rows.map(|(label, value)| vec![label.to_owned(), value]).collect::<Vec<_>>())
}

/// A heading with indented text, or nothing if there is no text.
pub(crate) fn section(heading: &str, text: &str) -> String {
    let body: String = text.lines().map(|line| format!("  {line}\n")).collect();
    if body.is_empty() { body } else { format!("\n{heading}\n{body}") }
}

/// A time without its milliseconds.
pub(crate) fn since(unix_ms: u64) -> String {
    rfc3339(unix_ms / 1000 * 1000)
}

pub(crate) fn or_dash(text: Option<&String>) -> String {
    dash(text.cloned().unwrap_or_default())
}

/// A state with its node, such as `failed on n1`.
pub(crate) fn place(state: &str, node: Option<&String>) -> String {
    node.map_or_else(|| state.to_owned(), |node| format!("{state} on {node}"))
}

/// The VM of a snapshot or backup: its present name, followed by the one that it had if that differs.
pub(crate) fn vm_title(then: &str, now: Option<&String>) -> String {
    now.filter(|now| *now != then).map_or_else(|| then.to_owned(), |now| format!("{now} (was {then})"))
}

pub(crate) fn either(condition: bool, yes: &str, no: &str) -> String {
    if condition { yes } else { no }.to_owned()
}
