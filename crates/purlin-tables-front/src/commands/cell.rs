//! The values in the cells of a CSV file, for both export and import.
//!
//! As in a spreadsheet, a leading apostrophe marks a cell as text. Import removes it only where export
//! would have added it, so `'s-Hertogenbosch` stays unchanged.

use std::borrow::Cow;

use clap::ValueEnum;
use serde_json::value::RawValue;

/// The characters with which a formula can begin. Some spreadsheets accept the full-width forms.
const FORMULA_STARTS: [char; 8] = ['=', '+', '-', '@', '＝', '＋', '－', '＠'];

/// The decimal mark of a file's numbers.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub(super) enum Decimal {
    Point,
    Comma,
}

/// Returns the JSON of a cell that holds a number, a boolean, an array or an object.
pub(super) fn literal(cell: &str) -> Option<Cow<'_, str>> {
    match cell {
        "true" | "TRUE" => Some("true".into()),
        "false" | "FALSE" => Some("false".into()),
        _ if cell.starts_with(['[', '{']) => is_json(cell).then_some(cell.into()),
        _ => Some(with_leading_zero(cell)).filter(|it| is_number(it)),
    }
}

/// Whether [`literal`] reads `cell` as a number.
pub(super) fn is_numeric(cell: &str) -> bool {
    is_number(&with_leading_zero(cell))
}

/// Completes `.097` and `-.5`, as statistics programs write them.
fn with_leading_zero(cell: &str) -> Cow<'_, str> {
    match cell.split_once('.') {
        Some((sign @ ("" | "-"), fraction)) => format!("{sign}0.{fraction}").into(),
        _ => cell.into(),
    }
}

/// Whether `cell` is a number as JSON writes it. `007`, `+49` and `.5` are not. `31e659` counts as text,
/// because no spreadsheet can hold that number. An export writes the number as `31e+659`.
pub(super) fn is_number(cell: &str) -> bool {
    cell.starts_with(|it: char| it == '-' || it.is_ascii_digit())
        && is_json(cell)
        && !(cell.contains(['e', 'E'])
            && !cell.contains('+')
            && cell.parse().is_ok_and(f64::is_infinite))
}

fn is_json(cell: &str) -> bool {
    serde_json::from_str::<&RawValue>(cell).is_ok_and(|it| it.get().len() == cell.len())
}

/// Returns the JSON of a number that may have separators between its thousands.
pub(super) fn number(cell: &str, decimal: Decimal) -> Option<String> {
    if decimal == Decimal::Point && is_number(cell) {
        return Some(cell.to_owned());
    }
    // Spreadsheets write the minus sign of Unicode in some regions.
    let cell = cell.replacen('−', "-", 1);
    let (mark, other) = match decimal {
        Decimal::Point => ('.', ','),
        Decimal::Comma => (',', '.'),
    };
    let (whole, fraction) = cell.split_at(cell.find(mark).unwrap_or(cell.len()));
    let groups: Vec<_> = whole.split([other, ' ', '\u{a0}', '\u{202f}', '\'', '’']).collect();
    let first = groups[0].trim_start_matches('-');
    let is_group = |it: &&str| it.len() == 3 && it.bytes().all(|byte| byte.is_ascii_digit());
    let is_grouped = (1..=3).contains(&first.len()) && groups[1..].iter().all(is_group);
    let json =
        with_leading_zero(&(groups.concat() + &fraction.replacen(mark, ".", 1))).into_owned();
    ((groups.len() == 1 || is_grouped) && is_number(&json)).then_some(json)
}

/// Whether `text` needs an apostrophe in any column: it is empty, a spreadsheet would evaluate it, or
/// import would remove its own apostrophe.
pub(super) fn needs_mark(text: &str) -> bool {
    let bare = text.trim_start_matches('\'');
    bare.is_empty()
        || bare.starts_with(['\t', '\r', '\n'])
        || bare.trim_start().starts_with(FORMULA_STARTS)
        || bare.len() < text.len() && literal(bare).is_some()
}

/// Returns the text of a cell in a column of text.
pub(super) fn unmarked(cell: &str) -> &str {
    cell.strip_prefix('\'').filter(|_| needs_mark(cell)).unwrap_or(cell)
}

/// Whether a cell is text in any column, so that its column holds only text.
pub(super) fn is_plain_text(cell: &str) -> bool {
    !cell.is_empty() && !cell.starts_with('\'') && literal(cell).is_none()
}

/// Shortens a value for a message, and escapes its control characters.
pub(super) fn shown(cell: &str) -> String {
    match cell.char_indices().nth(40) {
        Some((end, _)) => format!("{:?}…", &cell[..end]),
        None => format!("{cell:?}"),
    }
}
