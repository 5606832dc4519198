//! The formats of user data that cloud-init, Cloudbase-Init, Talos and Ignition read from a seed.

use super::yaml::{self, Node};
use super::{Fault, jinja, mime};
use base64::prelude::{BASE64_STANDARD, Engine};
use serde_json::Value;
use std::io::Read;

/// After decompression.
pub(super) const BYTES_MAX: usize = 512 << 10;
/// cloud-init searches that far for `MIME-Version:`.
const MIME_HEADER_BYTES: usize = 4096;
/// How gzip starts in base64.
const COMPRESSED: &str = "H4sI";
const JINJA: &str = "## template: jinja";
/// The first line of a document and its MIME type. A longer header comes before one that it starts with.
const HEADERS: [(&str, &str); 8] = [
    ("#cloud-config-archive", "text/cloud-config-archive"),
    ("#cloud-config-jsonp", "text/cloud-config-jsonp"),
    ("#cloud-config", "text/cloud-config"),
    ("#cloud-boothook", "text/cloud-boothook"),
    ("#part-handler", "text/part-handler"),
    ("#include", "text/x-include-url"),
    ("#!", "text/x-shellscript"),
    (JINJA, "text/jinja2"),
];
/// The types of compressed parts, after `application/`.
const GZIP_TYPES: [&str; 8] = [
    "gzip",
    "gzip-compressed",
    "gzipped",
    "x-compress",
    "x-compressed",
    "x-gunzip",
    "x-gzip",
    "x-gzip-compressed",
];
const NO_HEADER: &str = "it must start with #cloud-config, #! or another header that the guest knows";

/// The value of the property for a gzip file, which is not text. `None` for any other file.
#[must_use]
pub fn compressed_user_data(file: &[u8]) -> Option<String> {
    file.starts_with(b"\x1f\x8b").then(|| BASE64_STANDARD.encode(file))
}

fn inflate(gzip: &[u8]) -> Result<Vec<u8>, Fault> {
    let mut bytes = Vec::new();
    match flate2::read::MultiGzDecoder::new(gzip).take(BYTES_MAX as u64 + 1).read_to_end(&mut bytes) {
        Ok(0..=BYTES_MAX) => Ok(bytes),
        Ok(_) => Err(Fault::new(format!(
            "it has more than {BYTES_MAX} bytes when decompressed; #include the rest"
        ))),
        Err(_) => Err(Fault::new("its gzip data is damaged or incomplete; compress it again")),
    }
}

/// The text that was typed or compressed.
fn expanded(typed: &str) -> Result<String, Fault> {
    if !csv_types::input::trim(typed).starts_with(COMPRESSED) {
        return Ok(super::unix_text(typed));
    }
    let gzip = BASE64_STANDARD.decode(String::from_iter(csv_types::input::trim(typed).split_whitespace()));
    let bytes = inflate(&gzip.unwrap_or_else(|_| COMPRESSED.into()))?;
    let text = csv_types::input::decode(&bytes).map_err(|error| Fault::new(error.to_string()))?;
    Ok(super::unix_text(&text))
}

/// The text for the guest. It is not compressed, because only cloud-init would read that, and only without a byte order mark.
pub(super) fn for_guest(typed: &str) -> Result<String, Fault> {
    Ok(format!("{}\n", expanded(typed)?.trim()))
}

fn type_by_header(text: &str) -> Option<&'static str> {
    let text = text.trim_start();
    let starts =
        |header: &str| text.get(..header.len()).is_some_and(|start| start.eq_ignore_ascii_case(header));
    HEADERS.iter().find(|(header, _)| starts(header)).map(|(_, kind)| *kind)
}

fn is_for_cloudbase_init(text: &str) -> bool {
    let words = Vec::from_iter(text.split_whitespace().take(2).map(str::to_ascii_lowercase));
    let has_block = |tag| {
        text.split_once(&format!("<{tag}>")).is_some_and(|(_, rest)| rest.contains(&format!("</{tag}>")))
    };
    words == ["rem", "cmd"]
        || words.first().is_some_and(|first| ["#ps1", "#ps1_sysnative", "#ps1_x86"].contains(&first.as_str()))
        || text.trim_start().starts_with("-----BEGIN CERTIFICATE-----")
        // A cloud-config document without its header may hold a web page.
        || text.trim_start().starts_with('<') && (has_block("powershell") || has_block("script"))
}

/// Their parsers differ from cloud-init's, so only the key that names the format is checked.
fn is_for_talos_or_ignition(text: &str) -> bool {
    let names_talos = |line: &str| {
        line.split_once(':').is_some_and(|(key, value)| {
            let value = value.split('#').next().unwrap_or_default().trim().trim_matches(['"', '\'']);
            ["version", "apiVersion"].contains(&key) && value == "v1alpha1"
        })
    };
    text.lines().any(names_talos)
        || serde_json::from_str::<Value>(text)
            .is_ok_and(|json| json["ignition"]["version"].is_string() || json["version"] == "v1alpha1")
}

fn check_config(text: &str) -> Result<(), Fault> {
    match yaml::load(text)? {
        Some(root) if root.map().is_none() => {
            Err(root.fault("#cloud-config takes lines of the form KEY: VALUE"))
        }
        Some(_) | None => Ok(()),
    }
}

fn check_patch(text: &str) -> Result<(), Fault> {
    let json = text.replacen(HEADERS[1].0, "", 1);
    let patch = serde_json::from_str::<Vec<Value>>(&json);
    let patch = patch.map_err(|error| Fault::at(error.line(), "#cloud-config-jsonp takes a JSON list"))?;
    let is_complete = patch.iter().all(|step| step["op"].is_string() && step["path"].is_string());
    if is_complete { Ok(()) } else { Err(Fault::new("each step of a JSON patch needs op and path")) }
}

fn check_template(text: &str) -> Result<(), Fault> {
    let (first, body) = text.split_once('\n').unwrap_or((text, ""));
    let first = first.to_ascii_lowercase();
    let engine = first.strip_prefix("##").and_then(|rest| rest.trim_start().strip_prefix("template:"));
    if engine.map(str::trim) != Some("jinja") {
        return Err(Fault::at(1, format!("the first line of a template must be \"{JINJA}\"")));
    }
    let outline = jinja::outline(&format!("\n{body}"))?;
    match type_by_header(body) {
        Some("text/cloud-config") => outline.as_deref().map_or(Ok(()), check_config),
        Some("text/x-shellscript" | "text/cloud-boothook" | "text/cloud-config-jsonp") => Ok(()),
        // A tag may produce the header.
        None if body.trim_start().starts_with('{') => Ok(()),
        Some(_) | None => {
            Err(Fault::at(2, "a template must continue with #cloud-config, #! or #cloud-boothook"))
        }
    }
}

/// Checks the parts of user data in their order.
#[derive(Default)]
struct Parts {
    /// A part handler, which may be in an included file, can take parts of any type.
    has_handler: bool,
    /// What compressed parts have expanded to.
    inflated: usize,
}

impl Parts {
    fn check(&mut self, kind: &str, text: &str) -> Result<(), Fault> {
        match kind {
            "text/cloud-config" => check_config(text),
            "text/cloud-config-jsonp" => check_patch(text),
            "text/cloud-config-archive" => self.check_archive(text),
            "text/jinja2" => check_template(text),
            "text/part-handler" | "text/x-include-url" | "text/x-include-once-url" => {
                self.has_handler = true;
                Ok(())
            }
            "text/cloud-boothook"
            | "text/x-shellscript"
            | "text/x-shellscript-per-boot"
            | "text/x-shellscript-per-instance"
            | "text/x-shellscript-per-once"
            | "text/x-cfninitdata" => Ok(()),
            _ if self.has_handler || text.trim().is_empty() => Ok(()),
            "text/plain" | "text/x-not-multipart" => Err(Fault::new(NO_HEADER)),
            _ => Err(Fault::new(
                "its type is unknown; use one such as text/cloud-config or text/x-shellscript",
            )),
        }
    }

    fn check_entry(&mut self, entry: &Node) -> Result<(), Fault> {
        let content = entry.text().or_else(|| entry.text_of("content"));
        let content = content.ok_or_else(|| Fault::new("it needs the key content, with a text"))?;
        let kind = entry.text_of("type").or_else(|| type_by_header(content)).unwrap_or("text/cloud-config");
        if kind == "text/cloud-config-archive" || kind.starts_with("text/x-include") {
            return Err(Fault::new("an archive cannot hold an archive or #include; use a MIME message"));
        }
        self.check(&kind.to_ascii_lowercase(), content)
    }

    fn check_archive(&mut self, text: &str) -> Result<(), Fault> {
        let Some(root) = yaml::load(text)? else { return Ok(()) };
        let entries = root.list().ok_or_else(|| root.fault("#cloud-config-archive takes a list"))?;
        let mut seen = std::collections::BTreeSet::new();
        // Aliases may repeat a long text many times.
        let mut new = entries.iter().zip(1..).filter(|(entry, _)| {
            seen.insert((
                entry.text().or_else(|| entry.text_of("content")).map(str::as_ptr),
                entry.text_of("type"),
            ))
        });
        new.try_for_each(|(entry, number)| self.check_entry(entry).map_err(|fault| fault.in_part(number)))
    }

    fn check_mime_part(&mut self, part: mime::Part) -> Result<(), Fault> {
        let mut kind = part.kind.as_str();
        check_unencoded(&part.encoded)?;
        let mut body = part.body.ok_or_else(|| Fault::new("its base64 is damaged"))?;
        if kind.strip_prefix("application/").is_some_and(|name| GZIP_TYPES.contains(&name)) {
            (body, kind) = (inflate(&body)?, "text/plain");
            check_unencoded(&String::from_utf8_lossy(&body))?;
            self.inflated += body.len();
            if self.inflated > BYTES_MAX {
                return Err(Fault::new(format!("the compressed parts have more than {BYTES_MAX} bytes")));
            }
        }
        let text = String::from_utf8_lossy(&body);
        if ["text/plain", "text/x-not-multipart", "text/x-shellscript"].contains(&kind) {
            kind = type_by_header(&text).unwrap_or(kind);
        }
        self.check(kind, &text)
    }

    fn check_mime(&mut self, text: &str) -> Result<(), Fault> {
        let mut parts = mime::parts(text)?.into_iter().zip(1..);
        parts.try_for_each(|(part, number)| self.check_mime_part(part).map_err(|fault| fault.in_part(number)))
    }
}

/// In a MIME message, cloud-init turns these characters into bytes that it then cannot decode.
fn check_unencoded(text: &str) -> Result<(), Fault> {
    if text.contains(|c| ('\u{80}'..='\u{ff}').contains(&c)) {
        return Err(Fault::new(
            "it has accented characters, which a MIME part can have only in base64 and without gzip; create it with `cloud-init devel make-mime`",
        ));
    }
    Ok(())
}

pub(super) fn check(typed: &str, is_windows: bool) -> Result<(), Fault> {
    let whole = expanded(typed)?;
    let text = whole.trim();
    let start =
        String::from_utf8_lossy(&text.as_bytes()[..text.len().min(MIME_HEADER_BYTES)]).to_ascii_lowercase();
    let (has_version, is_multipart) =
        (start.contains("mime-version:"), start.starts_with("content-type: multipart"));
    let has_headers = text.lines().next().is_some_and(mime::is_header);
    // Cloudbase-Init needs no version.
    if has_version && has_headers || is_multipart && is_windows {
        return Parts::default().check_mime(text);
    }
    match type_by_header(text) {
        Some(kind) => {
            has_version.then(|| check_unencoded(text)).transpose()?;
            let skipped = whole[..whole.len() - whole.trim_start().len()].matches('\n').count();
            Parts::default().check(kind, text).map_err(|fault| fault.after_lines(skipped))
        }
        None if is_for_cloudbase_init(text) || is_for_talos_or_ignition(text) => Ok(()),
        None if start.starts_with("content-type:") => {
            Err(Fault::new("it needs the header \"MIME-Version: 1.0\""))
        }
        None => Err(Fault::new(NO_HEADER)),
    }
}
