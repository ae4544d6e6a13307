//! Finds the separator and the header of a CSV file, and maps its columns to fields.
//!
//! The header is the first row that names the table's key. This tells it apart from titles.

use std::collections::{BTreeMap, BTreeSet};

use purlin_api::tables::{RawJson, TableReport};

use super::{
    input::Input,
    records::{Record, Records},
};
use crate::commands::{
    cell::{self, shown},
    json::Fields,
};

/// The number of rows among which the header must be.
const SEARCHED_ROWS: usize = 100;

/// What the table's definition and a sample of its rows say about the fields.
pub(super) struct KnownFields<'a> {
    key: &'a [String],
    /// The fields of the key and the indexes, and then those of the sample.
    names: Vec<String>,
    sample: Vec<Fields<'a>>,
}

impl<'a> KnownFields<'a> {
    pub(super) fn new(table: &'a TableReport, sample: &'a [RawJson]) -> Self {
        let defined = table.key.iter().chain(table.indexes.iter().flat_map(|it| &it.fields));
        let sample: Vec<_> = sample.iter().filter_map(|row| Fields::parse(row).ok()).collect();
        let stored: BTreeSet<_> = sample.iter().flat_map(|it| &it.0).map(|it| &it.0).collect();
        let names = defined.cloned().chain(stored.into_iter().cloned()).collect();
        Self { key: &table.key, names, sample }
    }

    pub(super) fn is_key(&self, field: &str) -> bool {
        self.key.iter().any(|it| it == field)
    }

    /// Whether the sample has values of `field`, and all of them pass `test`.
    pub(super) fn all_stored(&self, field: &str, test: fn(&str) -> bool) -> bool {
        let values = self.sample.iter().filter_map(|row| row.get(field));
        let mut values = values.filter(|it| *it != "null").peekable();
        values.peek().is_some() && values.all(test)
    }

    fn is_header(&self, record: &Record) -> bool {
        let has = |name: &str| record.cells.iter().any(|it| is_same_name(cell::unmarked(it), name));
        self.key.iter().all(|it| has(it) || it.split_once('.').is_some_and(|it| has(it.0)))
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
                known.key.join(",")
            ));
        };
        if record.line > 1 + u64::from(declared.is_some()) {
            notes.push(format!("line {} is the header, so earlier lines are skipped", record.line));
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

    fn check(&self, record: Record) -> Result<Record, String> {
        let Record { line, cells } = &record;
        let width = self.fields.iter().rposition(Option::is_some).map_or(0, |last| last + 1);
        let is_unnamed = |at: &usize| self.fields.get(*at).is_none_or(Option::is_none);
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
            None if width > 1 && *cells == self.record.cells => "the header is repeated".to_owned(),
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
