//! Decoding of user-edited text files (configurations, certificates, keys), and resolution of
//! symbolic links.

use std::fs;
use std::io::{self, Read};
use std::path::{Path, PathBuf};

use serde::de::DeserializeOwned;

/// Reads `input` to its end. A pipe or a device may have no end, so the size is limited.
///
/// # Errors
/// The input is unreadable, or has more than `max_bytes`.
pub fn read_at_most(input: impl Read, max_bytes: u64) -> io::Result<Vec<u8>> {
    let mut bytes = Vec::new();
    input.take(max_bytes.saturating_add(1)).read_to_end(&mut bytes)?;
    if bytes.len() as u64 > max_bytes {
        return Err(io::Error::new(io::ErrorKind::InvalidData, format!("it has more than {max_bytes} bytes")));
    }
    Ok(bytes)
}

/// Reads a configuration file.
///
/// # Errors
/// The file is unreadable, or far larger than any configuration.
pub fn read_config(path: &Path) -> io::Result<Vec<u8>> {
    read_at_most(fs::File::open(path)?, 16 << 20)
}

/// Decodes a UTF-8 file, and removes a byte order mark.
///
/// # Errors
/// The bytes are not UTF-8. The error holds the line number, from 1, and a message.
pub fn decode(bytes: Vec<u8>) -> Result<String, (usize, String)> {
    if let Some(encoding) = wide_encoding(&bytes) {
        return Err((1, format!("the file is {encoding}; save it as UTF-8")));
    }
    let mut text = String::from_utf8(bytes).map_err(|error| {
        let (before, wrong) = error.as_bytes().split_at(error.utf8_error().valid_up_to());
        let line = 1 + before.iter().filter(|byte| **byte == b'\n').count();
        let byte = wrong.first().copied().unwrap_or_default();
        (
            line,
            format!("byte 0x{byte:02x} is not UTF-8 but of an older encoding such as Latin-1; save the file as UTF-8"),
        )
    })?;
    if text.starts_with(BYTE_ORDER_MARK) {
        text.drain(..BYTE_ORDER_MARK.len_utf8());
    }
    Ok(text)
}

const BYTE_ORDER_MARK: char = '\u{feff}';

/// `bytes` without a leading UTF-8 byte order mark.
#[must_use]
pub fn without_mark(bytes: &[u8]) -> &[u8] {
    bytes.strip_prefix(b"\xef\xbb\xbf").unwrap_or(bytes)
}

/// The JSON in a line of a JSON Lines file; `None` for a blank line. Any line may begin with a byte
/// order mark, because files get concatenated.
#[must_use]
pub fn json_line(line: &[u8]) -> Option<&[u8]> {
    Some(without_mark(line)).filter(|json| !json.trim_ascii().is_empty())
}

/// Returns advice for the user if a file failed to parse because of its encoding or its line ends.
#[must_use]
pub fn encoding_problem(bytes: &[u8]) -> Option<String> {
    if let Some(encoding) = wide_encoding(bytes) {
        return Some(format!("it looks like {encoding}; save it as UTF-8"));
    }

    let has_cr_between_objects = bytes.windows(3).any(|window| window == b"}\r{");
    has_cr_between_objects.then(|| "its lines end with CR alone; end them with LF or CRLF".to_owned())
}

/// Parses the text of a TOML file that users edit.
///
/// # Errors
/// The error holds the line number, from 1, and a message.
pub fn parse_toml<T: DeserializeOwned>(text: &str) -> Result<T, (usize, String)> {
    toml::from_str(text).map_err(|error| explain_toml(&error, text))
}

fn explain_toml(error: &toml::de::Error, text: &str) -> (usize, String) {
    let at = error.span().map_or(0, |span| span.start);
    let lines_before = text.bytes().take(at).filter(|byte| *byte == b'\n').count();
    let mut message = error.message().replace('\n', ", ");

    // Text from a web page often has a no-break space, which looks like a space.
    if text.lines().nth(lines_before).is_some_and(|line| line.contains('\u{a0}')) {
        message.push_str("; the line has a no-break space (U+00A0), so type its spaces again");
    }
    (lines_before + 1, message)
}

/// The name of the encoding if `bytes` are UTF-16 or UTF-32, which some Windows editors and shells
/// write. A file without a byte order mark is recognised by its first character, which is mostly
/// ASCII.
pub(crate) fn wide_encoding(bytes: &[u8]) -> Option<&'static str> {
    match bytes {
        [0xff, 0xfe, 0, 0, ..] | [0, 0, 0xfe, 0xff, ..] | [1..=255, 0, 0, 0, ..] | [0, 0, 0, 1..=255, ..] => {
            Some("UTF-32")
        }
        [0xff, 0xfe, ..] | [0xfe, 0xff, ..] | [1..=255, 0, ..] | [0, 1..=255, ..] => Some("UTF-16"),
        _ => None,
    }
}

/// Follows a chain of symbolic links. Yields `path` itself, then the target of each link in turn.
pub fn linked_paths(path: &Path) -> impl Iterator<Item = PathBuf> + use<> {
    let next = |link: &PathBuf| Some(link.parent()?.join(fs::read_link(link).ok()?));
    std::iter::successors(Some(path.to_owned()), next).take(LINKS_MAX)
}

/// Maximum length of a chain of symbolic links, the same as in Linux. The limit also stops cycles.
const LINKS_MAX: usize = 40;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn text_is_utf8_with_or_without_a_mark() {
        for bytes in [&b"a = 1"[..], b"\xef\xbb\xbfa = 1"] {
            assert_eq!(decode(bytes.to_vec()).unwrap(), "a = 1");
        }
        assert_eq!(decode(Vec::new()).unwrap(), "");
    }

    #[test]
    fn invisible_characters_are_named() {
        assert!(encoding_problem(b"{}\r{}\r").is_some_and(|advice| advice.contains("CR alone")));
        assert_eq!(encoding_problem(b"{}\r\n{}\r\n"), None);

        let (line, why) = parse_toml::<toml::Table>("a = 1\nb\u{a0}= 2\n").unwrap_err();
        assert!(line == 2 && why.contains("no-break space"), "{line}: {why}");
        let (line, why) = parse_toml::<toml::Table>("a 1\n#\u{a0}\n").unwrap_err();
        assert!(line == 1 && !why.contains("no-break space"), "{line}: {why}");
    }

    #[test]
    fn other_encodings_are_named() {
        let wide = |order: fn(u16) -> [u8; 2], text: &str| text.encode_utf16().flat_map(order).collect::<Vec<u8>>();
        for text in ["a = 1", "\u{feff}a = 1"] {
            for order in [u16::to_le_bytes, u16::to_be_bytes] {
                assert!(decode(wide(order, text)).unwrap_err().1.contains("UTF-16"), "{text:?}");
            }
        }
        let utf32: Vec<u8> = "\u{feff}a = 1".chars().flat_map(|it| u32::from(it).to_le_bytes()).collect();
        assert!(decode(utf32).unwrap_err().1.contains("UTF-32"));
        let (line, why) = decode(b"a = 1\n# gr\xfc\xdfe\n".to_vec()).unwrap_err();
        assert!(line == 2 && why.contains("0xfc") && why.contains("Latin-1"), "{line}: {why}");
    }
}
