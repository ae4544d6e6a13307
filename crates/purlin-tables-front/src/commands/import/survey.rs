//! Records what the cells of one column look like.

use crate::commands::cell::{self, Decimal};

/// The first words of the labels that spreadsheets and people give to a row of totals.
const TOTALS: &str = "total totals subtotal grand sum average summe gesamt ergebnis totaal totale suma итого 合計 合计";

/// A cell and its line.
pub(super) type Example = (u64, String);

#[derive(Default)]
pub(super) struct Survey {
    /// The cells that are numbers, booleans, arrays or objects.
    pub(super) literals: u64,
    pub(super) booleans: u64,
    /// The literals that are numbers, and how many of these are in quotes.
    pub(super) numbers: u64,
    pub(super) quoted_numbers: u64,
    /// The other cells, unless they are empty or begin with an apostrophe.
    pub(super) texts: u64,
    pub(super) first_text: Option<Example>,
    /// The number of literals above the first text.
    literals_above: u64,
    has_unquoted: bool,
    /// The last cell, as long as the cells are in the order of texts.
    last: String,
    is_unsorted: bool,
    /// Whether a cell begins with an apostrophe.
    pub(super) has_mark: bool,
    /// The first cell that has more than digits and a sign.
    pub(super) first_punctuated: Option<Example>,
    /// The first cell that is another number with each decimal mark.
    pub(super) first_ambiguous: Option<Example>,
    /// The first number whose exponent suggests a code, or digits that a spreadsheet has dropped.
    pub(super) first_exponent: Option<Example>,
    pub(super) has_comma: bool,
    pub(super) has_point: bool,
    breaks_point: bool,
    breaks_comma: bool,
}

impl Survey {
    pub(super) fn add(&mut self, line: u64, cell: &str, is_quoted: bool) {
        if cell.is_empty() {
            return;
        }
        let example = || (line, cell.to_owned());
        self.has_unquoted |= !is_quoted;
        self.is_unsorted |= *self.last > *cell;
        if !self.is_unsorted {
            cell.clone_into(&mut self.last);
        }
        if cell.starts_with('\'') {
            self.has_mark = true;
        } else if cell::literal(cell).is_none() {
            self.texts += 1;
            self.first_text.get_or_insert_with(example);
        } else {
            let is_number = cell::is_numeric(cell);
            self.literals += 1;
            self.literals_above += u64::from(self.texts == 0);
            self.booleans += u64::from(cell.starts_with(char::is_alphabetic));
            self.numbers += u64::from(is_number);
            self.quoted_numbers += u64::from(is_number && is_quoted);
        }
        let is_integer = !cell.starts_with('0') && cell.bytes().all(|it| it.is_ascii_digit());
        if is_integer || self.breaks_point && self.breaks_comma {
            return;
        }
        let [point, comma] = [Decimal::Point, Decimal::Comma].map(|it| cell::number(cell, it));
        self.breaks_point |= point.is_none();
        self.breaks_comma |= comma.is_none();
        if point.is_some() && comma.is_some() && point != comma {
            self.first_ambiguous.get_or_insert_with(example);
        }
        if point.or(comma).is_some_and(|it| has_doubtful_exponent(&it)) {
            self.first_exponent.get_or_insert_with(example);
        }
        self.has_comma |= cell.contains(',');
        self.has_point |= cell.contains('.');
        if !cell.bytes().all(|it| it.is_ascii_digit() || it == b'-') {
            self.first_punctuated.get_or_insert_with(example);
        }
    }

    /// Whether every cell is a number with this decimal mark.
    pub(super) fn fits(&self, decimal: Decimal) -> bool {
        !if decimal == Decimal::Point { self.breaks_point } else { self.breaks_comma }
    }

    /// Returns the decimal mark, if only one fits and the cells show it.
    pub(super) fn proven_decimal(&self) -> Option<Decimal> {
        match (self.fits(Decimal::Point), self.fits(Decimal::Comma)) {
            (true, false) if self.has_point || self.has_comma => Some(Decimal::Point),
            (false, true) => Some(Decimal::Comma),
            _ => None,
        }
    }

    pub(super) fn is_empty(&self) -> bool {
        self.literals + self.texts == 0 && !self.has_mark
    }

    pub(super) fn has_only_numbers(&self) -> bool {
        self.numbers > 0 && self.numbers == self.literals && self.texts == 0 && !self.has_mark
    }

    pub(super) fn has_only_booleans(&self) -> bool {
        self.is_typed() && self.booleans == self.literals && !self.has_mark
    }

    /// Whether it has literals, and an apostrophe before each text, as in the export of a field with several types.
    pub(super) fn is_typed(&self) -> bool {
        self.literals > 0 && self.texts == 0
    }

    /// Whether quotes mark its numbers as text. They mean nothing in a file that quotes every cell.
    pub(super) fn is_quoted_text(&self, file_has_unquoted_number: bool) -> bool {
        let is_selective = self.has_unquoted || file_has_unquoted_number;
        self.numbers > 0 && self.quoted_numbers == self.numbers && is_selective
    }

    /// Whether it may be the key in an export of 0.1.2, which sorts texts and puts no quotes around their digits.
    pub(super) fn may_be_exported_key(&self) -> bool {
        !self.is_unsorted && !is_totals_label(&self.last)
    }

    /// Whether a single word is above or below the literals, where a file has its units and totals.
    pub(super) fn has_stray_label(&self) -> bool {
        let has_digit = |(_, text): &Example| text.contains(|it: char| it.is_ascii_digit());
        let is_at_edge = [0, self.literals].contains(&self.literals_above);
        self.texts == 1 && self.literals > 1 && is_at_edge && !self.first_text.iter().any(has_digit)
    }
}

pub(super) fn is_totals_label(cell: &str) -> bool {
    let word = cell.split([' ', ':']).next().unwrap_or(cell).to_lowercase();
    TOTALS.split(' ').any(|it| it == word)
}

/// No program writes a number as `2E3`. A spreadsheet writes a number of 12 or more digits as `1.23457E+11`.
fn has_doubtful_exponent(number: &str) -> bool {
    let Some((digits, exponent)) = number.split_once(['e', 'E']) else { return false };
    match exponent.strip_prefix('+') {
        Some(exponent) => number.contains('E') && exponent.parse().is_ok_and(|it: u32| it >= 11),
        None => !digits.contains('.') && !exponent.starts_with('-'),
    }
}
