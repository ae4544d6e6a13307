//! Formats the names, times and untrusted text in a report.

use std::time::Duration;

use jiff::civil::Date;
use purlin_core::{
    WallTime,
    text::{self, Nearness},
};

pub(crate) const DAY_MS: u64 = 86_400_000;
const UNIX_EPOCH: Date = Date::constant(1970, 1, 1);
const LINE_CHARS_MAX: usize = 400;
const NAMES_MAX: usize = 8;

/// Parses `YYYY-MM-DD` as the start of that day in UTC.
#[must_use]
pub fn parse_date(text: &str) -> Option<WallTime> {
    let mut parts = text.trim().splitn(3, '-');
    let (year, month, day) = (parts.next()?, parts.next()?, parts.next()?);
    let date = Date::new(year.parse().ok()?, month.parse().ok()?, day.parse().ok()?).ok()?;
    date.duration_since(UNIX_EPOCH).as_millis().try_into().ok().map(WallTime::from_millis)
}

pub(crate) fn date(at: WallTime) -> Date {
    UNIX_EPOCH.saturating_add(Duration::from_millis(at.as_millis()))
}

pub(crate) fn duration(ms: u64) -> String {
    match ms {
        0..2_000 => format!("{ms} ms"),
        2_000..120_000 => format!("{} s", ms / 1_000),
        120_000..7_200_000 => format!("{} min", ms / 60_000),
        7_200_000..172_800_000 => format!("{} h", ms / 3_600_000),
        _ => format!("{} days", ms / DAY_MS),
    }
}

/// Lists the first few names and counts the rest.
pub(crate) fn names(names: &[&str]) -> String {
    match names.split_at_checked(NAMES_MAX) {
        Some((first, rest @ [_, ..])) => format!("{} and {} more", first.join(", "), rest.len()),
        _ => names.join(", "),
    }
}

/// Shortens `text`, and replaces the characters that are unsafe in a terminal or invalid in XML.
#[must_use]
pub fn one_line(text: &str) -> String {
    let mut chars = text.chars().map(|c| match c {
        '\u{2028}'..='\u{202e}' | '\u{2066}'..='\u{2069}' | '\u{fffe}' | '\u{ffff}' => ' ',
        c if c.is_control() => ' ',
        c => c,
    });
    let mut line: String = chars.by_ref().take(LINE_CHARS_MAX).collect();
    line.extend(chars.next().map(|_| '…'));
    line
}

/// Quotes `text` if a shell would not read it as one literal word.
pub(crate) fn shell_word(text: &str) -> String {
    let is_literal = |c: char| c.is_ascii_alphanumeric() || "-_./:,".contains(c);
    if !text.is_empty() && text.chars().all(is_literal) {
        return text.to_owned();
    }
    format!("'{}'", text.replace('\'', "'\\''"))
}

/// Returns the candidate that is most similar to `word`.
pub(crate) fn nearest<'a>(word: &str, candidates: &[&'a str]) -> &'a str {
    text::nearest(word, candidates.iter().copied(), Nearness::Edits(usize::MAX)).unwrap_or_default()
}

/// Groups the second item of each pair by the first. The largest group comes first.
pub(crate) fn grouped<'a>(pairs: &[(&'a str, &'a str)]) -> Vec<(&'a str, Vec<&'a str>)> {
    let mut groups: Vec<(&str, Vec<&str>)> = Vec::new();
    for &(key, item) in pairs {
        match groups.iter_mut().find(|group| group.0 == key) {
            Some(group) => group.1.push(item),
            None => groups.push((key, vec![item])),
        }
    }
    if let Some(largest) = (0..groups.len()).rev().max_by_key(|&index| groups[index].1.len()) {
        groups[..=largest].rotate_right(1);
    }
    groups
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn dates_cover_the_years_1970_to_9999() {
        for text in ["1970-01-01", "2028-02-29", "9999-12-31"] {
            let last_ms = parse_date(text).unwrap().as_millis() + DAY_MS - 1;
            assert_eq!(date(WallTime::from_millis(last_ms)).to_string(), text);
        }
        assert_eq!(date(WallTime::from_millis(u64::MAX)).to_string(), "9999-12-31");
        assert_eq!(["1969-12-31", "2027-02-29", "10000-01-01"].map(parse_date), [None; 3]);
    }
}
