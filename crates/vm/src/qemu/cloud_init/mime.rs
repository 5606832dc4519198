//! Splits a MIME message as cloud-init does, with Python's `email` package.
//!
//! Unlike other parsers, that one ends the headers at the first line that is no header, and matches only whole lines with a boundary.

use super::Fault;
use mailparse::MailHeaderMap;

const DEPTH_MAX: usize = 32;

/// A part that has no parts.
pub(super) struct Part {
    pub(super) kind: String,
    /// The body as it is in the message.
    pub(super) encoded: String,
    /// `None` if the encoding is damaged.
    pub(super) body: Option<Vec<u8>>,
}

pub(super) fn is_header(line: &str) -> bool {
    line.starts_with("From ")
        || line.split_once(':').is_some_and(|(name, _)| name.bytes().all(|byte| byte.is_ascii_graphic()))
}

fn collect(lines: &[&str], depth: usize, parts: &mut Vec<Part>) -> Result<(), Fault> {
    if depth > DEPTH_MAX {
        return Err(Fault::new(format!("it nests more than {DEPTH_MAX} MIME messages")));
    }
    let count = lines.iter().take_while(|line| is_header(line) || line.starts_with([' ', '\t'])).count();
    let (head, rest) = lines.split_at(count);
    let body = rest.strip_prefix(&[""]).unwrap_or(rest);
    let head = head.iter().skip_while(|line| !is_header(line)).filter(|line| !line.starts_with("From "));
    let head = String::from_iter(head.map(|line| format!("{line}\n")));
    let invalid = |_| Fault::new("its MIME headers are invalid");
    let head = head + "\n";
    let parsed = mailparse::parse_mail(head.as_bytes()).map_err(invalid)?;
    let encoding = parsed.headers.get_first_value("Content-Transfer-Encoding").unwrap_or_default();
    let mut content = parsed.ctype;
    if content.mimetype.matches('/').count() != 1 {
        content.mimetype = "text/plain".to_owned();
    }
    if !content.mimetype.starts_with("multipart/") {
        let encoded = body.join("\n");
        let alone = format!("Content-Transfer-Encoding: {encoding}\n\n{encoded}");
        let body = mailparse::parse_mail(alone.as_bytes()).map_err(invalid)?.get_body_raw().ok();
        parts.push(Part { kind: content.mimetype, encoded, body });
        return Ok(());
    }
    let boundary = content.params.get("boundary").map(|boundary| format!("--{}", boundary.trim_end()));
    let is_boundary = |line: &str, suffix| {
        boundary
            .as_ref()
            .is_some_and(|boundary| line.trim_end_matches([' ', '\t']).strip_prefix(boundary) == Some(suffix))
    };
    let end = body.iter().position(|line| is_boundary(line, "--")).unwrap_or(body.len());
    let mut children = body[..end].split(|line| is_boundary(line, "")).skip(1).peekable();
    children.peek().ok_or_else(|| Fault::new("no line matches its MIME boundary, so it has no parts"))?;
    children.try_for_each(|child| collect(child, depth + 1, parts))
}

/// `text` has no CR LF.
pub(super) fn parts(text: &str) -> Result<Vec<Part>, Fault> {
    let mut parts = Vec::new();
    collect(&Vec::from_iter(text.split(['\n', '\r'])), 0, &mut parts).map(|()| parts)
}
