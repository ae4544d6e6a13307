//! Sanitizes untrusted text for a terminal.
//!
//! A terminal executes escape sequences, so a stored value could clear the screen, rename the
//! window or write to the user's clipboard. All text for a terminal passes through [`clean`] or
//! [`clean_line`]. Output to a file or a pipe is unchanged.

use std::{borrow::Cow, fmt::Write as _};

use unicode_width::UnicodeWidthStr as _;

/// The replacement for an unsafe character.
const REPLACEMENT: char = '\u{fffd}';

const RESET: &str = "\u{1b}[0m";

/// Sanitizes part of a line: removes colours and replaces control characters, including newlines.
pub fn clean(text: &str) -> Cow<'_, str> {
    if !text.contains(is_harmful) {
        return Cow::Borrowed(text);
    }
    let mut cleaned = String::with_capacity(text.len());
    let mut rest = text;
    while let Some(at) = rest.find(is_harmful) {
        cleaned.push_str(&rest[..at]);
        rest = &rest[at..];
        let colour = colour_bytes(rest);
        if colour == 0 {
            cleaned.push(if rest.starts_with('\t') { ' ' } else { REPLACEMENT });
        }
        rest = &rest[colour.max(first_bytes(rest))..];
    }
    cleaned.push_str(rest);
    Cow::Owned(cleaned)
}

/// Sanitizes whole lines: replaces control characters, but keeps tabs, line endings and colours.
/// Colours are reset at the end, so that they cannot hide later output.
pub fn clean_line(text: &str) -> Cow<'_, str> {
    let is_shown = |c| matches!(c, '\t' | '\n');
    if !text.contains(|c| is_harmful(c) && !is_shown(c)) {
        return Cow::Borrowed(text);
    }
    let mut cleaned = String::with_capacity(text.len());
    let mut rest = text;
    while let Some(at) = rest.find(is_harmful) {
        cleaned.push_str(&rest[..at]);
        rest = &rest[at..];
        let kept = match colour_bytes(rest) {
            0 if rest.starts_with("\r\n") => 2,
            0 if rest.starts_with(is_shown) => 1,
            bytes => bytes,
        };
        cleaned.push_str(&rest[..kept]);
        if kept == 0 {
            cleaned.push(REPLACEMENT);
        }
        rest = &rest[kept.max(first_bytes(rest))..];
    }
    cleaned.push_str(rest);
    if cleaned.rfind('\u{1b}').is_some_and(|at| !cleaned[at..].starts_with(RESET)) {
        cleaned.push_str(RESET);
    }
    Cow::Owned(cleaned)
}

/// Escapes the characters that JSON allows but a terminal interprets. The document's value is
/// unchanged.
#[must_use]
pub fn clean_json(text: &str) -> Cow<'_, str> {
    let is_raw = |c: char| is_harmful(c) && c != '\n';
    if !text.contains(is_raw) {
        return Cow::Borrowed(text);
    }
    let mut cleaned = String::with_capacity(text.len());
    for c in text.chars() {
        if is_raw(c) {
            write!(cleaned, "\\u{:04x}", u32::from(c)).expect("writing to a String cannot fail");
        } else {
            cleaned.push(c);
        }
    }
    Cow::Owned(cleaned)
}

/// How many columns `text` takes on a terminal.
#[must_use]
pub fn width(text: &str) -> usize {
    text.width()
}

/// Whether `c` is a control character or changes the direction of bidirectional text.
fn is_harmful(c: char) -> bool {
    c.is_control() || matches!(c, '\u{202a}'..='\u{202e}' | '\u{2066}'..='\u{2069}')
}

fn first_bytes(text: &str) -> usize {
    text.chars().next().map_or(0, char::len_utf8)
}

/// Returns the length of the colour sequence (`ESC [ 1 ; 31 m`) at the start of `text`, or 0.
fn colour_bytes(text: &str) -> usize {
    let Some(parameters) = text.strip_prefix("\u{1b}[") else { return 0 };
    let end = parameters.find(|c: char| !c.is_ascii_digit() && !matches!(c, ';' | ':'));
    match end {
        Some(end) if parameters[end..].starts_with('m') => "\u{1b}[".len() + end + 1,
        _ => 0,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Sequences that clear the screen, write to the clipboard and set the title, then a sequence
    /// with a C1 control character and an unfinished sequence.
    const HOSTILE: [&str; 5] =
        ["\u{1b}[2J", "\u{1b}]52;c;aGk=\u{7}", "\u{1b}]0;root\u{1b}\\", "\u{9b}2J", "\u{1b}[31"];

    #[test]
    fn a_line_keeps_only_colour_sequences() {
        let text = "a\tb\u{1b}[1;31mred\u{1b}[0m\0\u{7}\r\nend\n";
        assert_eq!(clean_line(text), "a\tb\u{1b}[1;31mred\u{1b}[0m\u{fffd}\u{fffd}\r\nend\n");
        for hostile in HOSTILE {
            let cleaned = clean_line(hostile);
            assert!(!cleaned.contains(char::is_control), "{cleaned:?}");
        }
    }

    #[test]
    fn a_piece_of_a_line_has_no_control_character_at_all() {
        assert_eq!(clean("a\tb\u{1b}[31mred\u{1b}[0m\n\u{202e}x"), "a bred\u{fffd}\u{fffd}x");
        for hostile in HOSTILE {
            assert!(!clean(hostile).contains(char::is_control), "{hostile:?}");
        }
        assert!(matches!(clean("grün 日本"), Cow::Borrowed(_)));
    }

    #[test]
    fn a_json_document_stays_the_same_document() {
        let value = serde_json::json!({ "key": "a\u{9b}2J\u{7f}\u{202e}\u{1b}ü" });
        let text = format!("{value}\n");
        let cleaned = clean_json(&text);
        assert!(!cleaned.trim_end().contains(is_harmful), "{cleaned:?}");
        assert_eq!(serde_json::from_str::<serde_json::Value>(&cleaned).unwrap(), value);
    }

    #[test]
    fn width_counts_terminal_columns() {
        for (text, columns) in
            [("abc", 3), ("日本", 4), ("u\u{308}", 1), ("é", 1), ("🦀", 2), ("", 0)]
        {
            assert_eq!(width(text), columns, "{text}");
        }
    }

    #[test]
    fn a_colour_ends_with_the_text_that_set_it() {
        assert_eq!(clean_line("a\u{1b}[8mb"), "a\u{1b}[8mb\u{1b}[0m");
    }
}
