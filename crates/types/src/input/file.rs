//! Text files as editors and Windows save them.

/// The bytes are not UTF-8.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum EncodingError {
    #[error("the text is encoded as {0}; save it as UTF-8")]
    Wide(&'static str),
    #[error("line {0} is not UTF-8, but damaged or in an encoding such as Windows-1252; save it as UTF-8")]
    NotUtf8(usize),
}

impl From<EncodingError> for std::io::Error {
    fn from(error: EncodingError) -> std::io::Error {
        std::io::Error::new(std::io::ErrorKind::InvalidData, error)
    }
}

const BOM: char = '\u{feff}';

/// The text without a byte order mark, and with Unix line ends.
///
/// # Errors
/// It has another encoding than UTF-8.
pub fn decode(bytes: &[u8]) -> Result<String, EncodingError> {
    match bytes {
        [0xff, 0xfe, 0, 0, ..] | [0, 0, 0xfe, 0xff, ..] => return Err(EncodingError::Wide("UTF-32")),
        [0xff, 0xfe, ..]
        | [0xfe, 0xff, ..]
        | [1..=0x7f, 0, 1..=0x7f, 0, ..]
        | [0, 1..=0x7f, 0, 1..=0x7f, ..] => {
            return Err(EncodingError::Wide("UTF-16"));
        }
        _ => {}
    }
    let text = std::str::from_utf8(bytes).map_err(|error| {
        EncodingError::NotUtf8(bytes[..error.valid_up_to()].split(|byte| *byte == b'\n').count())
    })?;
    // Files that were joined, such as the certificates of a chain, have a mark each.
    Ok(text.trim_start_matches(BOM).replace("\r\n", "\n").replace("\n\u{feff}", "\n"))
}

/// A token without the white space and byte order mark that were pasted with it.
#[must_use]
pub fn trim(text: &str) -> &str {
    text.trim_matches(|c: char| c.is_whitespace() || c == BOM)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn marks_and_line_ends_make_no_difference() {
        for text in ["ä\nb\n", "\u{feff}ä\r\nb\r\n", "\u{feff}ä\r\n\u{feff}b\n"] {
            assert_eq!(decode(text.as_bytes()).unwrap(), "ä\nb\n");
        }
        assert_eq!(trim("\u{feff}token \r\n"), "token");
    }

    #[test]
    fn other_encodings_are_named() {
        for bytes in [&b"\xff\xfea\0"[..], b"\xfe\xff\0a", b"a\0b\0", b"\0a\0b"] {
            assert_eq!(decode(bytes), Err(EncodingError::Wide("UTF-16")));
        }
        assert_eq!(decode(b"\xff\xfe\0\0a\0\0\0"), Err(EncodingError::Wide("UTF-32")));
        assert_eq!(decode(b"a\n# Gr\xfc\xdfe\n"), Err(EncodingError::NotUtf8(2)));
    }
}
