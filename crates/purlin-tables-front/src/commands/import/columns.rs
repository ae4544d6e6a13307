//! Infers the type of each column of a CSV file from all its cells, and converts records to rows.
//!
//! A column has numbers only if every cell is one, so `12` stays text beside `007`. A number keeps its
//! digits.

use purlin_command::splitter::Object;

use super::{
    Rows,
    header::{Header, KnownFields, is_same_name},
    input::Input,
    records::Record,
};
use crate::commands::{
    args::{ColumnType, CsvOptions},
    cell::{self, Decimal, shown},
    json,
};

/// How the records of a file become rows.
pub(super) struct Layout {
    header: Header,
    /// The columns that have a name.
    columns: Vec<Column>,
}

struct Column {
    at: usize,
    field: String,
    is_key: bool,
    declared: Option<ColumnType>,
    kind: Kind,
    /// The name of the field as JSON.
    name: String,
}

#[derive(Clone, Copy)]
enum Kind {
    Text,
    /// Numbers, booleans, arrays and objects, and text that is marked with an apostrophe.
    Literal,
    Number(Option<Decimal>),
}

/// What the cells of one column look like. A `(u64, String)` is a cell with its line.
#[derive(Default)]
struct Survey {
    literals: u64,
    texts: u64,
    first_text: Option<(u64, String)>,
    /// The number of literals above the first text.
    literals_above: u64,
    has_mark: bool,
    /// The first number that has more than digits.
    first_punctuated: Option<(u64, String)>,
    has_comma: bool,
    breaks_point: bool,
    breaks_comma: bool,
}

impl Layout {
    pub(super) fn detect(
        input: &Input,
        options: &CsvOptions,
        known: &KnownFields<'_>,
        notes: &mut Vec<String>,
    ) -> Result<Self, String> {
        let header = Header::find(&input.head, options.separator, known, notes)?;
        let named = header.fields.iter().enumerate().filter_map(|(at, field)| {
            let (field, name, kind) = (field.clone()?, json::string(field.as_ref()?), Kind::Text);
            Some(Column { at, is_key: known.is_key(&field), field, declared: None, kind, name })
        });
        let mut columns: Vec<_> = named.collect();
        for (name, declared) in &options.types {
            let similar = columns.iter_mut().filter(|it| is_same_name(&it.field, name));
            let column = similar.min_by_key(|it| it.field != *name).ok_or_else(|| {
                format!("line {}: --type names {}, which is no column", header.line(), shown(name))
            })?;
            column.declared = Some(*declared);
        }
        let mut surveys: Vec<_> = columns.iter().map(|_| Survey::default()).collect();
        for record in header.records(input)? {
            let Record { line, cells } = record?;
            columns
                .iter()
                .zip(&mut surveys)
                .for_each(|(it, survey)| survey.add(line, &cells[it.at]));
        }
        // Spreadsheets separate cells with semicolons where the comma is the decimal mark.
        let proves_comma = |(column, it): (&Column, &Survey)| {
            let is_text = column.declared == Some(ColumnType::Text);
            !is_text && it.has_comma && it.fits(Decimal::Comma) && !it.fits(Decimal::Point)
        };
        let is_comma = header.separator == b';' && columns.iter().zip(&surveys).any(proves_comma);
        let decimal = options.decimal.or_else(|| is_comma.then_some(Decimal::Comma));
        for (column, survey) in columns.iter_mut().zip(&surveys) {
            column.kind = match column.declared {
                Some(ColumnType::Text) => Kind::Text,
                Some(ColumnType::Number) => Kind::Number(decimal),
                None => column.infer(survey, decimal, options, known, notes)?,
            };
        }
        Ok(Self { header, columns })
    }

    pub(super) fn rows<'a>(&'a self, input: &'a Input) -> Result<Rows<'a>, String> {
        Ok(Box::new(self.header.records(input)?.map(|record| self.row(&record?))))
    }

    fn row(&self, Record { line, cells }: &Record) -> Result<Object, String> {
        let mut text = String::new();
        for column in &self.columns {
            let value =
                column.value(&cells[column.at]).map_err(|why| format!("line {line}: {why}"))?;
            text.extend([if text.is_empty() { "{" } else { "," }, &column.name, ":", &value]);
        }
        Ok(Object { line: *line, text: text + "}" })
    }
}

impl Survey {
    fn add(&mut self, line: u64, cell: &str) {
        if cell.is_empty() {
            return;
        }
        let example = || (line, cell.to_owned());
        if cell.starts_with('\'') {
            self.has_mark = true;
        } else if cell::literal(cell).is_some() {
            self.literals += 1;
            self.literals_above += u64::from(self.texts == 0);
        } else {
            self.texts += 1;
            self.first_text.get_or_insert_with(example);
        }
        let is_integer = !cell.starts_with('0') && cell.bytes().all(|it| it.is_ascii_digit());
        if is_integer || self.breaks_point && self.breaks_comma {
            return;
        }
        self.breaks_point |= cell::number(cell, Decimal::Point).is_none();
        self.breaks_comma |= cell::number(cell, Decimal::Comma).is_none();
        self.has_comma |= cell.contains(',');
        if !cell.bytes().all(|it| it.is_ascii_digit() || it == b'-') {
            self.first_punctuated.get_or_insert_with(example);
        }
    }

    fn fits(&self, decimal: Decimal) -> bool {
        !if decimal == Decimal::Point { self.breaks_point } else { self.breaks_comma }
    }
}

impl Column {
    fn infer(
        &self,
        survey: &Survey,
        decimal: Option<Decimal>,
        options: &CsvOptions,
        known: &KnownFields<'_>,
        notes: &mut Vec<String>,
    ) -> Result<Kind, String> {
        let (field, is_typed) = (&self.field, survey.texts == 0 && survey.literals > 0);
        let about = |(line, cell): &(u64, String)| {
            format!("line {line}: column {} has {}", shown(field), shown(cell))
        };
        let as_text = format!("--type {}", shown(&format!("{field}=text")));
        // As a number, the key 12 would not replace the stored row "12".
        if known.all_stored(field, |it| it.starts_with('"')) && !(is_typed && survey.has_mark) {
            return Ok(Kind::Text);
        }
        if let Some(example) = &survey.first_punctuated {
            let is_certain = options.decimal.is_some() || survey.has_comma;
            match decimal.filter(|it| survey.fits(*it)) {
                Some(Decimal::Point) if is_typed => {}
                Some(decimal) if is_certain => {
                    let number = cell::number(&example.1, decimal).unwrap_or_default();
                    notes.push(format!(
                        "{}, which is read as {number}; see {as_text}",
                        about(example)
                    ));
                    return Ok(Kind::Number(Some(decimal)));
                }
                Some(_) if is_typed && example.1.contains('.') => {
                    return Err(format!(
                        "{}, but other columns have decimal commas: pass --decimal comma, --decimal point or {as_text}",
                        about(example)
                    ));
                }
                None if survey.has_comma && !(survey.breaks_point && survey.breaks_comma) => {
                    let hint = "for numbers, pass --decimal comma or --decimal point";
                    notes.push(format!("{}, so it is read as text; {hint}", about(example)));
                    return Ok(Kind::Text);
                }
                _ => {}
            }
        }
        let Some(text) = &survey.first_text else {
            return Ok(if is_typed { Kind::Literal } else { Kind::Text });
        };
        let is_label = !text.1.contains(|it: char| it.is_ascii_digit());
        // Units are in the first row, and totals are in the last.
        let is_at_edge = [0, survey.literals].contains(&survey.literals_above);
        let is_stray = survey.texts == 1 && survey.literals > 1 && is_at_edge && is_label;
        if self.is_key && (is_stray || known.all_stored(field, cell::is_number)) {
            return Err(format!(
                "{}, but the other keys are numbers: remove the row if it holds totals or units, or pass {as_text}",
                about(text)
            ));
        }
        if survey.literals > survey.texts {
            notes.push(format!("{}, so all its values are read as text", about(text)));
        }
        Ok(Kind::Text)
    }

    /// Returns the JSON of a cell.
    fn value(&self, cell: &str) -> Result<String, String> {
        let field = || shown(&self.field);
        Ok(match self.kind {
            _ if cell.is_empty() && self.is_key => {
                return Err(format!("the key {} is empty", field()));
            }
            _ if cell.is_empty() && self.declared != Some(ColumnType::Text) => "null".to_owned(),
            Kind::Text => json::string(cell::unmarked(cell)),
            Kind::Literal => match cell::literal(cell) {
                Some(json) => json::on_one_line(json),
                None => json::string(cell.strip_prefix('\'').unwrap_or(cell)),
            },
            Kind::Number(None) if cell::is_number(cell) => cell.to_owned(),
            Kind::Number(decimal) => {
                decimal.and_then(|it| cell::number(cell, it)).ok_or_else(|| {
                    format!(
                        "column {} has {}, which is no number; see --decimal",
                        field(),
                        shown(cell)
                    )
                })?
            }
        })
    }
}
