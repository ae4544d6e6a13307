//! Writes rows as CSV. The header needs the fields of all rows, so the rows wait in a temporary file.

use std::{
    collections::HashMap,
    fmt::Display,
    fs::File,
    io::{BufRead as _, BufReader, BufWriter, Seek as _, Write as _},
};

use purlin_command::{CommandResult, Failure, files};
use purlin_tables::ColumnType;

use super::WriteLine;
use crate::commands::{
    cell,
    json::{self, Fields},
};

/// The most columns that spreadsheets open.
const COLUMNS_MAX: usize = 16_384;

pub(in crate::commands) struct CsvWriter {
    spool: BufWriter<File>,
    columns: Vec<Column>,
    positions: HashMap<String, usize>,
    rows: u64,
}

#[derive(Default)]
struct Column {
    name: String,
    rows: u64,
    /// Whether a value is a number, a boolean, an array or an object.
    has_literal: bool,
    has_plain_text: bool,
    is_key: bool,
}

impl CsvWriter {
    pub(in crate::commands) fn new() -> Result<Self, Failure> {
        let spool = BufWriter::new(files::temporary().map_err(spool_failed)?);
        Ok(Self { spool, columns: Vec::new(), positions: HashMap::new(), rows: 0 })
    }

    pub(in crate::commands) fn push(&mut self, row: &str) -> CommandResult {
        for (name, value) in parse(row)?.0 {
            let column = self.column(&name)?;
            column.rows += 1;
            if !value.starts_with('"') {
                column.has_literal |= value != "null";
            } else if !column.has_plain_text {
                let is_plain =
                    |text: String| cell::is_plain_text(&text) && !cell::needs_mark(&text);
                column.has_plain_text = json::text_of(value).is_some_and(is_plain);
            }
        }
        self.rows += 1;
        writeln!(self.spool, "{row}").map_err(spool_failed)
    }

    fn column(&mut self, name: &str) -> Result<&mut Column, Failure> {
        if !self.positions.contains_key(name) {
            if self.columns.len() == COLUMNS_MAX {
                let text =
                    format!("the rows exceed limit {COLUMNS_MAX} fields: use --format jsonl");
                return Err(Failure::NotDone(text));
            }
            self.positions.insert(name.to_owned(), self.columns.len());
            self.columns.push(Column { name: name.to_owned(), ..Column::default() });
        }
        Ok(&mut self.columns[self.positions[name]])
    }

    /// Says what an import of the file would not restore.
    pub(super) fn note(&self) -> Option<String> {
        let name = cell::shown(&self.columns.iter().find(|it| it.rows < self.rows)?.name);
        Some(format!("some rows lack a field, such as {name}: an import reads it as null"))
    }

    /// Writes the header and the rows. Without rows, the header has the fields of `key`.
    pub(in crate::commands) async fn finish(
        mut self,
        key: &[String],
        separator: &str,
        has_bom: bool,
        write_line: WriteLine<'_>,
    ) -> CommandResult {
        if self.rows == 0 {
            key.iter().try_for_each(|field| self.column(field).map(drop))?;
        }
        self.columns.iter_mut().for_each(|it| it.is_key = key.contains(&it.name));
        let names = self.columns.iter().map(|it| text_cell(&it.name, cell::needs_mark(&it.name)));
        let bom = if has_bom { "\u{feff}" } else { "" };
        write_line(&format!("{bom}{}", names.collect::<Vec<_>>().join(separator)))?;
        let mut spool = self.spool.into_inner().map_err(spool_failed)?;
        spool.rewind().map_err(spool_failed)?;
        for (number, row) in BufReader::new(spool).lines().enumerate() {
            let mut cells = vec![String::new(); self.columns.len()];
            for (name, value) in parse(&row.map_err(spool_failed)?)?.0 {
                let at = self.positions[&name];
                cells[at] = self.columns[at].cell(value)?;
            }
            write_line(&cells.join(separator))?;
            // Lets the caller handle Ctrl-C.
            if number % 4_096 == 4_095 {
                tokio::task::yield_now().await;
            }
        }
        Ok(())
    }
}

impl Column {
    fn cell(&self, value: &str) -> Result<String, Failure> {
        if !value.starts_with('"') {
            return Ok(literal_cell(value));
        }
        let text = json::text_of(value).ok_or_else(|| {
            let name = cell::shown(&self.name);
            Failure::NotDone(format!(
                "field {name} has text that is not Unicode: use --format jsonl"
            ))
        })?;
        // One cell of plain text makes import read its whole column as text.
        let looks_typed = !self.has_plain_text && cell::literal(&text).is_some();
        let is_marked = self.has_literal || looks_typed || cell::needs_mark(&text);
        // Without quotes, import would refuse the row as a repeated header, or a later one as the totals.
        if !is_marked && self.is_key && (text == self.name || cell::is_numeric(&text)) {
            return Ok(in_quotes(&text));
        }
        Ok(text_cell(&text, is_marked))
    }
}

fn literal_cell(json: &str) -> String {
    match ColumnType::of(json) {
        Some(ColumnType::Number) if !cell::is_number(json) => json.replace(['e', 'E'], "e+"),
        _ if json == "null" => String::new(),
        _ => quoted(json),
    }
}

fn text_cell(text: &str, is_marked: bool) -> String {
    if is_marked { quoted(&format!("'{text}")) } else { quoted(text) }
}

// `csv::Writer` would not quote the spaces around a value, which import removes.
fn quoted(cell: &str) -> String {
    match cell.contains([',', ';', '\t', '|', '"', '\r', '\n']) || cell.trim() != cell {
        true => in_quotes(cell),
        false => cell.to_owned(),
    }
}

fn in_quotes(cell: &str) -> String {
    format!("\"{}\"", cell.replace('"', "\"\""))
}

fn parse(row: &str) -> Result<Fields<'_>, Failure> {
    Fields::parse(row).map_err(|error| Failure::NotDone(format!("invalid row: {error}")))
}

fn spool_failed(error: impl Display) -> Failure {
    Failure::NotDone(format!("cannot use a temporary file: {error}; choose its folder with TMPDIR"))
}
