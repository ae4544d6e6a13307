//! Decoding of text files written by operators.
//!
//! Editors may add a byte-order mark, end lines with CR LF, leave trailing blank lines, or save as
//! UTF-16. Every text file that an operator writes is read through [`decode`]. Certificates, keys,
//! tokens, seeds, JSON and `purlin.toml` therefore accept the same encodings and report the same
//! errors.

use std::time::Duration;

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

/// Parses whole numbers with the units `d` (24 hours), `h`, `m`, `s` and `ms`, in that order, such
/// as `250ms` or `1h30m`.
#[must_use]
pub fn parse_duration(text: &str) -> Option<Duration> {
    const UNITS: [(&str, u64); 5] = [("d", 86_400), ("h", 3600), ("m", 60), ("s", 1), ("ms", 0)];
    let (mut units, mut rest, mut total) = (UNITS.iter(), text, Duration::ZERO);
    loop {
        let (digits, tail) = rest.split_at(rest.find(|c: char| !c.is_ascii_digit())?);
        let (unit, tail) =
            tail.split_at(tail.find(|c: char| c.is_ascii_digit()).unwrap_or(tail.len()));
        let number: u64 = digits.parse().ok()?;
        // The search skips the larger units, so `30m1h` and `1m1m` are refused as typos.
        total = total.checked_add(match units.find(|(name, _)| *name == unit.trim())? {
            ("ms", _) => Duration::from_millis(number),
            (_, seconds) => Duration::from_secs(number.checked_mul(*seconds)?),
        })?;
        if tail.is_empty() {
            return Some(total);
        }
        rest = tail;
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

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
