//! Surveys the columns of a CSV file, and converts its records to rows. A number keeps its digits.

use purlin_command::splitter::Object;
use purlin_tables::ColumnType;

use super::{
    Rows,
    header::{Header, is_same_name},
    input::Input,
    kind::{Evidence, Kind, Style},
    known::{KnownFields, Origin},
    records::Record,
    survey::{Survey, is_totals_label},
};
use crate::commands::{
    args::CsvOptions,
    cell::{self, shown},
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
    expected: Option<(ColumnType, Origin)>,
    kind: Kind,
    /// The name of the field as JSON.
    name: String,
}

impl Layout {
    pub(super) fn detect(
        input: &Input,
        options: &CsvOptions,
        known: &KnownFields<'_>,
        notes: &mut Vec<String>,
    ) -> Result<Self, String> {
        let header = Header::find(&input.head, options.separator, known, notes)?;
        let columns = header.fields.iter().enumerate();
        let columns =
            columns.filter_map(|(at, field)| Some(Column::new(at, field.as_ref()?, known)));
        let mut layout = Self { columns: columns.collect(), header };
        options.types.iter().try_for_each(|(name, given)| layout.set_type(name, *given))?;
        let surveys = layout.survey(input, notes)?;
        let kinds = layout.kinds(&surveys, options, notes)?;
        layout.columns.iter_mut().zip(kinds).for_each(|(column, kind)| column.kind = kind);
        Ok(layout)
    }

    pub(super) fn rows<'a>(&'a self, input: &'a Input) -> Result<Rows<'a>, String> {
        Ok(Box::new(self.header.records(input)?.map(|record| self.row(&record?))))
    }

    /// Applies one `--type`.
    fn set_type(&mut self, name: &str, given: ColumnType) -> Result<(), String> {
        let about = format!("line {}: --type names {}", self.header.line(), shown(name));
        let similar = self.columns.iter_mut().filter(|it| is_same_name(&it.field, name));
        let column = similar.min_by_key(|it| it.field != name);
        let column = column.ok_or_else(|| format!("{about}, which is no column"))?;
        match column.expected.replace((given, Origin::Option)) {
            Some((declared, Origin::Declared)) if declared != given => {
                Err(format!("{about}, but {}", Origin::Declared.explain(declared)))
            }
            _ => Ok(()),
        }
    }

    fn survey(&self, input: &Input, notes: &mut Vec<String>) -> Result<Vec<Survey>, String> {
        let mut surveys: Vec<_> = self.columns.iter().map(|_| Survey::default()).collect();
        let (mut last, mut doubt) = (None, None);
        for record in self.header.records(input)? {
            let record = record?;
            doubt = doubt.or_else(|| self.header.doubt(&record));
            let Record { line, cells, quoted } = last.insert(record);
            for (column, survey) in self.columns.iter().zip(&mut surveys) {
                survey.add(*line, &cells[column.at], quoted[column.at]);
            }
        }
        notes.extend(doubt);
        notes.extend(last.and_then(|last| self.footer_warning(&last)));
        Ok(surveys)
    }

    /// A row of totals or a remark is a valid row if the keys are text.
    fn footer_warning(&self, Record { line, cells, .. }: &Record) -> Option<String> {
        let label = cells.iter().find(|it| !it.is_empty())?;
        let is_alone = cells.iter().filter(|it| !it.is_empty()).count() == 1;
        let is_remark = is_alone && self.columns.len() > 1 && label.contains(' ');
        (is_remark || is_totals_label(label)).then(|| {
            let label = shown(label);
            format!("warning: line {line}: the last row has {label}: remove it if it holds totals or a remark")
        })
    }

    fn kinds(
        &self,
        surveys: &[Survey],
        options: &CsvOptions,
        notes: &mut Vec<String>,
    ) -> Result<Vec<Kind>, String> {
        let columns = Vec::from_iter(self.columns.iter().zip(surveys).map(|(it, survey)| {
            Evidence { field: &it.field, is_key: it.is_key, expected: it.expected, survey }
        }));
        let style = Style::of(&columns, self.header.separator, options.decimal);
        let kinds =
            columns.iter().map(|it| it.kind(&style, notes)).collect::<Result<Vec<_>, _>>()?;
        let guessed =
            Vec::from_iter(columns.iter().zip(&kinds).filter_map(|(it, kind)| it.guessed(*kind)));
        if !guessed.is_empty() {
            notes.push(format!("guessed the types {}; see --type", guessed.join(", ")));
        }
        Ok(kinds)
    }

    fn row(&self, Record { line, cells, .. }: &Record) -> Result<Object, String> {
        let mut text = String::new();
        for column in &self.columns {
            let value =
                column.value(&cells[column.at]).map_err(|why| format!("line {line}: {why}"))?;
            text.extend([if text.is_empty() { "{" } else { "," }, &column.name, ":", &value]);
        }
        Ok(Object { line: *line, text: text + "}" })
    }
}

impl Column {
    fn new(at: usize, field: &str, known: &KnownFields<'_>) -> Self {
        let (is_key, expected) = (known.is_key(field), known.types.get(field).copied());
        Self {
            at,
            field: field.to_owned(),
            is_key,
            expected,
            kind: Kind::Text,
            name: json::string(field),
        }
    }

    /// Returns the JSON of a cell.
    fn value(&self, cell: &str) -> Result<String, String> {
        let value = match self.kind {
            _ if cell.is_empty() && self.is_key => {
                return Err(format!("the key {} is empty", shown(&self.field)));
            }
            _ if cell.is_empty() && self.expected != Some((ColumnType::Text, Origin::Option)) => {
                Some("null".to_owned())
            }
            Kind::Text => Some(json::string(cell::unmarked(cell))),
            Kind::Number(decimal) => cell::number(cell, decimal),
            Kind::Boolean => ["true", "false"]
                .into_iter()
                .find(|it| cell.eq_ignore_ascii_case(it))
                .map(str::to_owned),
            Kind::Literal => Some(match cell::literal(cell) {
                Some(json) => json::on_one_line(&json),
                None => json::string(cell.strip_prefix('\'').unwrap_or(cell)),
            }),
        };
        value.ok_or_else(|| self.refusal(cell))
    }

    fn refusal(&self, cell: &str) -> String {
        let (expected, origin) = self.expected.unwrap_or((ColumnType::Number, Origin::Option));
        let hint = if origin == Origin::Stored { ", or see --type" } else { "" };
        format!(
            "column {} has {}, but {}: correct or empty the cell{hint}",
            shown(&self.field),
            shown(cell),
            origin.explain(expected)
        )
    }
}
