//! Keywords, switches and addresses, and the escaping of users' text for output.

/// The spellings of a switch that is on.
pub const ON: [&str; 5] = ["on", "true", "yes", "enabled", "1"];
/// The spellings of a switch that is off.
pub const OFF: [&str; 5] = ["off", "false", "no", "disabled", "0"];

/// The form in which keywords are compared.
#[must_use]
pub fn keyword(text: &str) -> String {
    super::trim(text).to_lowercase()
}

/// Reads a switch.
///
/// # Errors
/// The text is in neither [`ON`] nor [`OFF`].
pub fn switch(text: &str) -> Result<bool, String> {
    match keyword(text).as_str() {
        word if ON.contains(&word) => Ok(true),
        word if OFF.contains(&word) => Ok(false),
        _ => Err("expected on or off, true or false, or yes or no".to_owned()),
    }
}

/// Rewrites a MAC address with colons. It may have colons, dashes, a dot after every four digits, or no separator.
#[must_use]
pub fn mac_address(text: &str) -> Option<String> {
    let groups: Vec<&str> = text.trim().split([':', '-', '.']).collect();
    let digits = groups.concat();
    let is_valid = [1, 3, 6].contains(&groups.len())
        && groups.iter().all(|group| group.len() * groups.len() == 12)
        && digits.bytes().all(|byte| byte.is_ascii_hexdigit());
    is_valid.then(|| [0, 2, 4, 6, 8, 10].map(|at| &digits[at..at + 2]).join(":"))
}

/// Splits a list of mail addresses at commas and semicolons outside quotes, and bare addresses also at spaces.
pub fn mail_addresses(list: &str) -> impl Iterator<Item = &str> {
    let mut is_quoted = false;
    let entries = list.split(move |c| {
        is_quoted ^= c == '"';
        !is_quoted && [',', ';'].contains(&c)
    });
    let addresses = entries.flat_map(|entry| {
        let is_bare = !entry.contains(['<', '"']);
        entry.split(move |c| is_bare && c == ' ')
    });
    addresses.map(super::trim).filter(|address| !address.is_empty())
}

/// Escapes all control characters, for a table cell, log line or mail header.
#[must_use]
pub fn one_line(text: &str) -> String {
    printable(text).replace('\n', "\\n").replace('\t', " ")
}

/// Escapes control characters other than line feed and tab. The escapes are those of JSON, so a JSON text keeps its value.
#[must_use]
pub fn printable(text: &str) -> String {
    let mut escaped = String::with_capacity(text.len());
    for c in text.chars() {
        let reorders = matches!(c, '\u{202a}'..='\u{202e}' | '\u{2066}'..='\u{2069}');
        if reorders || c.is_control() && !matches!(c, '\n' | '\t') {
            escaped += &format!("\\u{:04x}", u32::from(c));
        } else {
            escaped.push(c);
        }
    }
    escaped
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn switches_ignore_case() {
        assert_eq!(
            ["True", "ON", " yes\r", "No"].map(|text| switch(text).unwrap()),
            [true, true, true, false]
        );
        assert!(switch("maybe").is_err() && switch("").is_err());
    }

    #[test]
    fn mac_addresses_get_colons() {
        for text in ["00:15:5D:01:02:03", "00-15-5D-01-02-03", "0015.5D01.0203", "00155D010203"] {
            assert_eq!(mac_address(text).unwrap(), "00:15:5D:01:02:03");
        }
        for text in ["", "0:015:5D:01:02:03", "00-15-5D-01-02", "00155D01020G", "0ä55D0102030"] {
            assert_eq!(mac_address(text), None, "{text}");
        }
    }

    #[test]
    fn mail_lists_keep_display_names() {
        let found: Vec<_> = mail_addresses("a@x, b@x c@x; \"Ops, night\" <d@x>;On call <e@x>;").collect();
        assert_eq!(found, ["a@x", "b@x", "c@x", "\"Ops, night\" <d@x>", "On call <e@x>"]);
    }

    #[test]
    fn control_characters_are_escaped_and_json_keeps_its_value() {
        let text = "ä\x1b[2J\r\n\u{9b}\u{202e}";
        assert_eq!(one_line(text), "ä\\u001b[2J\\u000d\\n\\u009b\\u202e");
        let json = printable(&serde_json::to_string_pretty(&[text]).unwrap());
        assert_eq!(serde_json::from_str::<[String; 1]>(&json).unwrap(), [text]);
    }
}
