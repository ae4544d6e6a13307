//! Finds the separator and the header of a CSV file, and maps its columns to fields.
//!
//! The header is the first row that names the table's key. This tells it apart from titles.

use std::collections::BTreeMap;

use super::{
    input::Input,
    known::KnownFields,
    records::{Record, Records},
};
use crate::commands::cell::{self, shown};

/// The number of rows among which the header must be.
const SEARCHED_ROWS: usize = 100;

impl KnownFields<'_> {
    fn is_header(&self, record: &Record) -> bool {
        let has = |name: &str| record.cells.iter().any(|it| is_same_name(cell::unmarked(it), name));
        self.table.key.iter().all(|it| has(it) || it.split_once('.').is_some_and(|it| has(it.0)))
    }

    /// Returns the field of a column. An exact name in the header takes precedence over a similar one.
    fn field(&self, name: &str, header: &[String]) -> String {
        let name = cell::unmarked(name);
        let mut free = self.names.iter().filter(|it| !header.contains(it));
        match self.names.iter().any(|it| it == name) {
            true => name.to_owned(),
            false => free.find(|it| is_same_name(it, name)).map_or(name, |it| it).to_owned(),
        }
    }
}

/// Whether two names differ only in case, spaces, underscores and hyphens.
pub(super) fn is_same_name(one: &str, other: &str) -> bool {
    let letters = |name: &str| name.to_lowercase().replace([' ', '\u{a0}', '_', '-'], "");
    one == other || !letters(one).is_empty() && letters(one) == letters(other)
}

pub(super) struct Header {
    pub(super) separator: u8,
    record: Record,
    /// The field of each column. `None` if the column has no name.
    pub(super) fields: Vec<Option<String>>,
}

impl Header {
    pub(super) fn find(
        head: &str,
        separator: Option<u8>,
        known: &KnownFields<'_>,
        notes: &mut Vec<String>,
    ) -> Result<Self, String> {
        let declared = declared_separator(head);
        let separators = separator.or(declared).map_or_else(|| b",;\t|".to_vec(), |it| vec![it]);
        let width = |record: &Record| record.cells.iter().filter(|it| !it.is_empty()).count();
        let candidates = separators.iter().filter_map(|&separator| {
            let records = Records::new(head.as_bytes(), separator).take(SEARCHED_ROWS).flatten();
            // A row such as `Name,March report` above the header has at most two cells.
            let headers = records.filter(|it| known.is_header(it));
            Some((separator, headers.min_by_key(|it| 3_usize.saturating_sub(width(it)))?))
        });
        let Some((separator, record)) = candidates.rev().max_by_key(|it| width(&it.1)) else {
            let first = shown(head.trim_start().split(['\r', '\n']).next().unwrap_or_default());
            return Err(format!(
                "line 1: no header names the key {} of the table; the file begins with {first}: add or rename the column, or pass --separator",
                known.table.key.join(",")
            ));
        };
        if record.line > 1 + u64::from(declared.is_some()) {
            notes.push(format!("line {} is the header, so earlier lines are skipped", record.line));
        }
        let records = Records::new(head.as_bytes(), separator).take(SEARCHED_ROWS).flatten();
        let mut later = records.filter(|it| it.line > record.line && width(&record) <= 2);
        if let Some(Record { line, .. }) = later.find(|it| known.is_header(it)) {
            notes.push(format!(
                "warning: line {} is taken for the header, but line {line} names the key too: if that is the header, remove the lines above it",
                record.line
            ));
        }
        let field = |name: &String| (!name.is_empty()).then(|| known.field(name, &record.cells));
        let fields: Vec<_> = record.cells.iter().map(field).collect();
        let mut numbers = BTreeMap::new();
        for (number, field) in (1..).zip(&fields) {
            let Some(field) = field else { continue };
            if let Some(first) = numbers.insert(field, number) {
                let (line, field) = (record.line, shown(field));
                return Err(format!(
                    "line {line}: columns {first} and {number} are both {field}: rename one"
                ));
            }
        }
        Ok(Self { separator, record, fields })
    }

    pub(super) fn line(&self) -> u64 {
        self.record.line
    }

    /// Reads the records below the header. Each has a cell for every named column.
    pub(super) fn records<'a>(
        &'a self,
        input: &'a Input,
    ) -> Result<impl Iterator<Item = Result<Record, String>> + 'a, String> {
        let mut records = Records::new(input.text()?, self.separator);
        while records.line < self.record.line && records.next().is_some() {}
        Ok(records.map(|record| record.and_then(|it| self.check(it))))
    }

    /// Warns of a valid record that is probably another header, or rows that stray quotes have joined.
    pub(super) fn doubt(&self, Record { line, cells, .. }: &Record) -> Option<String> {
        let separators = self.fields.len().checked_sub(1).filter(|it| *it > 0)?;
        let holds_rows = |cell: &&String| {
            let breaks = cell.matches('\n').count();
            breaks > 0 && cell.matches(char::from(self.separator)).count() == breaks * separators
        };
        if let Some(cell) = cells.iter().find(holds_rows) {
            return Some(format!(
                "warning: line {line}: quotes join several lines into the cell {}: if these are rows, write each \
                 quote twice, in a cell with quotes around it",
                shown(cell)
            ));
        }
        let mut names = cells.iter().zip(&self.record.cells);
        names.all(|(cell, name)| is_same_name(cell, name)).then(|| {
            format!("warning: line {line}: the row looks like the header: remove it if it is one")
        })
    }

    fn check(&self, record: Record) -> Result<Record, String> {
        let Record { line, cells, quoted } = &record;
        let width = self.fields.iter().rposition(Option::is_some).map_or(0, |last| last + 1);
        let is_unnamed = |at: &usize| self.fields.get(*at).is_none_or(Option::is_none);
        // An export adds quotes to a row that equals the header.
        let is_data = quoted.iter().zip(&self.record.quoted).any(|(own, header)| own > header);
        // Files that were joined keep their byte order marks.
        let unmarked = cells.iter().map(|it| it.trim_start_matches('\u{feff}'));
        let cause = match (0..cells.len()).filter(is_unnamed).find(|at| !cells[*at].is_empty()) {
            Some(at) if at < self.fields.len() => {
                format!("column {} has the value {}, but no name", at + 1, shown(&cells[at]))
            }
            Some(_) => format!(
                "the row has {} cells, but the header has {width}: put quotes around a value that contains {:?}",
                cells.len(),
                char::from(self.separator)
            ),
            None if cells.len() < width => {
                format!("the row has only {} of the header's {width} cells", cells.len())
            }
            None if width > 1 && unmarked.eq(&self.record.cells) && !is_data => {
                "the header is repeated".to_owned()
            }
            None => return Ok(record),
        };
        Err(format!("line {line}: {cause}"))
    }
}

/// Reads the line `sep=;`, by which a file names its separator for Excel.
fn declared_separator(head: &str) -> Option<u8> {
    match head.strip_prefix('"').unwrap_or(head).as_bytes() {
        [b's' | b'S', b'e' | b'E', b'p' | b'P', b'=', it, ..] if it.is_ascii() => Some(*it),
        _ => None,
    }
}
