//! Text that operators read and write: files, durations, misspelt names and hexadecimal digits.
//!
//! Editors may add a byte-order mark, end lines with CR LF, leave trailing blank lines, or save as
//! UTF-16. Every text file that an operator writes is read through [`decode`]. Certificates, keys,
//! tokens, seeds, JSON and `purlin.toml` therefore accept the same encodings and report the same
//! errors.

mod duration;

use data_encoding::{HEXLOWER, HEXLOWER_PERMISSIVE};

pub use self::duration::parse_duration;

/// The UTF-8 byte-order mark.
const BYTE_ORDER_MARK: &[u8] = b"\xef\xbb\xbf";

/// The reason why a file is not valid text. It never quotes the content, which may be a secret.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum TextError {
    /// The file starts with a UTF-16 or UTF-32 byte-order mark, or with the zero bytes typical of
    /// those encodings.
    #[error("the file is UTF-16 or UTF-32 text; save it as UTF-8")]
    Wide,
    /// The file contains a byte that is not valid UTF-8.
    #[error("the file is not valid UTF-8 at byte {at}")]
    NotUtf8 {
        /// The offset of that byte in the file.
        at: usize,
    },
}

/// Decodes a text file. Strips the byte-order mark and trailing whitespace, and ends each line with
/// one LF.
///
/// Line numbers are preserved.
///
/// ```
/// # mod purlin { pub use purlin_core as core; }
/// use purlin::core::text::{TextError, decode};
/// assert_eq!(decode(b"\xef\xbb\xbfone\r\ntwo\r\n\r\n"), Ok("one\ntwo\n".to_owned()));
/// assert_eq!(decode(b"\xff\xfeo\0n\0e\0"), Err(TextError::Wide));
/// ```
///
/// # Errors
/// [`TextError`], which never quotes the content.
pub fn decode(bytes: &[u8]) -> Result<String, TextError> {
    if is_wide(bytes) {
        return Err(TextError::Wide);
    }
    let (skipped, content) = match bytes.strip_prefix(BYTE_ORDER_MARK) {
        Some(content) => (BYTE_ORDER_MARK.len(), content),
        None => (0, bytes),
    };
    let text = std::str::from_utf8(content)
        .map_err(|error| TextError::NotUtf8 { at: skipped + error.valid_up_to() })?;
    let text = text.trim_end();
    if text.is_empty() {
        return Ok(String::new());
    }
    let mut lines = text.replace("\r\n", "\n");
    lines.push('\n');
    Ok(lines)
}

/// Detects UTF-16 and UTF-32 by a byte-order mark, or by a zero in every other one of the first 16
/// bytes.
fn is_wide(bytes: &[u8]) -> bool {
    let head = &bytes[..bytes.len().min(16)];
    let zeros =
        |from: usize| head.len() > 1 && head.iter().skip(from).step_by(2).all(|byte| *byte == 0);
    head.starts_with(b"\xff\xfe") || head.starts_with(b"\xfe\xff") || zeros(0) || zeros(1)
}

/// Whether `text` looks like a key or token rather than a path or an address. Messages must not
/// quote such text.
#[must_use]
pub fn looks_secret(text: &str) -> bool {
    let is_encoded = |byte: u8| byte.is_ascii_alphanumeric() || b"+=".contains(&byte);
    text.contains("-----BEGIN")
        || text.split_whitespace().any(|word| word.len() >= 32 && word.bytes().all(is_encoded))
}

/// How near a known name must be to count as the intended one.
#[derive(Debug, Clone, Copy)]
#[non_exhaustive]
pub enum Nearness {
    /// A Jaro-Winkler similarity above this value, between 0 and 1. It favours a common prefix, so
    /// it also finds abbreviated and extended names. The last of equally similar names is chosen.
    Similarity(f64),
    /// At most this many inserted, deleted, replaced or swapped characters. The first of equally
    /// distant names is chosen.
    Edits(usize),
}

/// Returns the name in `known` that is nearest to the misspelt `word`, if it is near enough.
///
/// ```
/// # use purlin_core::text::{Nearness, nearest};
/// assert_eq!(nearest("timout", ["tries", "timeout"], Nearness::Edits(2)), Some("timeout"));
/// ```
pub fn nearest<T: AsRef<str>>(
    word: &str,
    known: impl IntoIterator<Item = T>,
    nearness: Nearness,
) -> Option<T> {
    nearest_by(word, known, |name| name.as_ref().to_owned(), nearness)
}

/// Like [`nearest`], but compares `word` with the `spelling` of each item.
pub fn nearest_by<T>(
    word: &str,
    known: impl IntoIterator<Item = T>,
    spelling: impl Fn(&T) -> String,
    nearness: Nearness,
) -> Option<T> {
    let known = known.into_iter();
    match nearness {
        Nearness::Similarity(min) => known
            .map(|item| (strsim::jaro_winkler(word, &spelling(&item)), item))
            .filter(|(similarity, _)| *similarity > min)
            .max_by(|(one, _), (other, _)| one.total_cmp(other))
            .map(|(_, item)| item),
        Nearness::Edits(max) => known
            .map(|item| (strsim::osa_distance(word, &spelling(&item)), item))
            .filter(|(edits, _)| *edits <= max)
            .min_by_key(|(edits, _)| *edits)
            .map(|(_, item)| item),
    }
}

/// Writes `bytes` as lower-case hexadecimal digits.
#[must_use]
pub fn hex(bytes: &[u8]) -> String {
    HEXLOWER.encode(bytes)
}

/// Parses pairs of hexadecimal digits in either case.
#[must_use]
pub fn parse_hex(text: &str) -> Option<Vec<u8>> {
    HEXLOWER_PERMISSIVE.decode(text.as_bytes()).ok()
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use proptest::prelude::*;

    use super::*;

    #[test]
    fn only_a_near_name_is_suggested() {
        let known = ["timeout", "tries", "queue"];
        for nearness in [Nearness::Similarity(0.85), Nearness::Edits(1)] {
            assert_eq!(nearest("tiemout", known, nearness), Some("timeout"));
            assert_eq!(nearest("priority", known, nearness), None);
        }
    }

    #[test]
    fn hexadecimal_text_is_whole_pairs_of_digits_in_either_case() {
        assert_eq!(parse_hex("0aFf").as_deref().map(hex).as_deref(), Some("0aff"));
        for text in ["a", "+a", "0g", "0a ", "é"] {
            assert_eq!(parse_hex(text), None, "{text}");
        }
    }

    #[test]
    fn a_duration_is_the_sum_of_its_parts_in_falling_units() {
        for (text, millis) in
            [("0s", 0), ("5 m", 300_000), ("1h30m", 5_400_000), ("1m 5ms", 60_005)]
        {
            assert_eq!(parse_duration(text), Some(Duration::from_millis(millis)), "{text}");
        }
        for text in ["", "5", "h", "1h30", "30m1h", "1m1m", "1.5h", "-1s", "999999999999999999d"] {
            assert_eq!(parse_duration(text), None, "{text}");
        }
    }

    #[test]
    fn line_endings_or_a_byte_order_mark_do_not_change_the_text() {
        let saved =
            ["a\nb", "a\nb\n", "a\r\nb\r\n", "\u{feff}a\nb\n\n \n", "\u{feff}a\r\nb\r\n\r\n"];
        for text in saved {
            assert_eq!(decode(text.as_bytes()).as_deref(), Ok("a\nb\n"), "{text:?}");
        }
        for empty in ["", "\n", "\u{feff}", " \r\n\r\n"] {
            assert_eq!(decode(empty.as_bytes()).as_deref(), Ok(""), "{empty:?}");
        }
    }

    #[test]
    fn utf_16_is_rejected_with_or_without_a_byte_order_mark() {
        for bytes in
            [&b"\xff\xfea\0"[..], b"\xfe\xff\0a", b"\xff\xfe\0\0a\0\0\0", b"a\0b\0", b"\0a\0b"]
        {
            let message = decode(bytes).unwrap_err().to_string();
            assert!(
                message.contains("UTF-16") && message.contains("save it as UTF-8"),
                "{message}"
            );
        }
    }

    #[test]
    fn an_encoding_error_reports_the_offset_without_the_content() {
        let refused = decode(b"\xef\xbb\xbfsecret gr\xfcn").unwrap_err();
        assert_eq!(refused, TextError::NotUtf8 { at: 12 });
        assert!(!format!("{refused} {refused:?}").contains("secret"));
    }

    proptest! {
        #[test]
        fn decoding_twice_changes_nothing_more(text in "(a|b|\u{feff}| |\n|\r\n){0,30}") {
            let once = decode(text.as_bytes()).unwrap();
            // A second byte-order mark counts as content, so the first decoding keeps it.
            prop_assume!(!once.starts_with('\u{feff}'));
            prop_assert_eq!(decode(once.as_bytes()).unwrap(), once);
        }
    }
}
