//! Finds the tags of a Jinja template, and the mistakes for which Jinja refuses it whatever its variables are.
//!
//! Only the guest has the variables, so expressions are not evaluated.

use super::Fault;

/// Statements that need an end tag.
const BLOCKS: [&str; 8] = ["if", "for", "macro", "call", "filter", "with", "block", "autoescape"];
const STATEMENTS: [&str; 7] = ["set", "do", "print", "include", "import", "from", "extends"];
const RAW_ADVICE: &str = "put text that is not Jinja between {% raw %} and {% endraw %}";

/// Splits `text` into the code of a tag and what follows `end`. `None` if Jinja cannot read the code.
fn split_tag<'a>(text: &'a str, end: &str) -> Option<(&'a str, &'a str)> {
    let (mut chars, mut depth) = (text.char_indices(), 0_usize);
    while let Some((at, c)) = chars.next() {
        if let Some(rest) = text[at..].strip_prefix(end).filter(|_| depth == 0) {
            let code = text[..at].trim_matches(['-', '+']).trim();
            return (!code.is_empty() && !code.starts_with('.')).then_some((code, rest));
        }
        match c {
            '"' | '\'' => loop {
                match chars.next()?.1 {
                    '\\' => drop(chars.next()),
                    next if next == c => break,
                    _ => {}
                }
            },
            '(' | '[' | '{' => depth += 1,
            ')' | ']' | '}' => depth = depth.checked_sub(1)?,
            '$' | '?' | '&' | '#' | '`' | '@' | '\\' | '^' => return None,
            _ => {}
        }
    }
    None
}

/// What follows the end of a raw block.
fn after_raw(text: &str) -> Option<&str> {
    text.match_indices("{%").find_map(|(at, _)| {
        let rest = text[at + 2..].trim_start_matches(['-', '+']).trim_start().strip_prefix("endraw")?;
        rest.trim_start().trim_start_matches(['-', '+']).strip_prefix("%}")
    })
}

/// Updates the blocks that are open, with their lines. Returns whether the statement may stand there.
fn nest<'a>(open: &mut Vec<(&'a str, usize)>, code: &'a str, line: usize) -> bool {
    let name = code.split(|c: char| !c.is_alphanumeric() && c != '_').next().unwrap_or_default();
    let is_set_block = name == "set" && !code.split('|').next().is_some_and(|target| target.contains('='));
    match (name, open.last().map(|(name, _)| *name)) {
        _ if BLOCKS.contains(&name) || is_set_block => open.push((name, line)),
        ("elif", Some("if")) | ("else", Some("if" | "for")) => {}
        (_, Some(inner)) if name.strip_prefix("end") == Some(inner) => drop(open.pop()),
        _ => return STATEMENTS.contains(&name),
    }
    true
}

/// Returns the text with a word for each expression, unless its tags could change the structure of a document.
pub(super) fn outline(template: &str) -> Result<Option<String>, Fault> {
    let (mut rest, mut line, mut open) = (template, 1, Vec::new());
    let (mut outline, mut is_fixed) = (String::new(), true);
    while let Some(at) = rest.as_bytes().windows(2).position(|pair| matches!(pair, b"{{" | b"{%" | b"{#")) {
        let (text, start, inner) = (&rest[..at], &rest[at..at + 2], &rest[at + 2..]);
        line += text.matches('\n').count();
        outline.push_str(text);
        let invalid = || Fault::at(line, format!("\"{start}\" starts no valid Jinja tag; {RAW_ADVICE}"));
        rest = match start {
            "{#" => inner.split_once("#}").ok_or_else(invalid)?.1,
            "{{" => split_tag(inner, "}}").ok_or_else(invalid)?.1,
            _ => match split_tag(inner, "%}").ok_or_else(invalid)? {
                ("raw", rest) => after_raw(rest).ok_or_else(invalid)?,
                (code, rest) => nest(&mut open, code, line).then_some(rest).ok_or_else(invalid)?,
            },
        };
        let tag = &inner[..inner.len() - rest.len()];
        let starts_line = outline.trim_end_matches([' ', '\t']).ends_with('\n') || outline.is_empty();
        is_fixed &= start == "{{"
            && !starts_line
            && !tag.starts_with('-')
            && !tag.ends_with("-}}")
            && !tag.contains('\n');
        line += tag.matches('\n').count();
        outline.push('x');
    }
    match open.pop() {
        Some((name, line)) => Err(Fault::at(line, format!("a Jinja block has no {{% end{name} %}}"))),
        None => Ok(is_fixed.then(|| outline + rest)),
    }
}
