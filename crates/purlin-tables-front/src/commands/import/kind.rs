//! Decides how the cells of a column become values.
//!
//! A type comes from `--type`, from the table, or else from all cells of the column. A guessed column has
//! numbers only if every cell is one, so `12` stays text beside `007`.

use std::fmt;

use purlin_tables::ColumnType;

use super::{
    known::Origin,
    survey::{Example, Survey},
};
use crate::commands::cell::{self, Decimal, shown};

const DECIMAL_OPTIONS: &str = "--decimal comma or --decimal point";

#[derive(Clone, Copy)]
pub(super) enum Kind {
    Text,
    Number(Decimal),
    Boolean,
    /// Numbers, booleans, arrays and objects, and text that is marked with an apostrophe.
    Literal,
}

/// What all columns together show about the program that has written the file.
pub(super) struct Style {
    /// The option `--decimal`.
    given: Option<Decimal>,
    separator: u8,
    proves_comma: bool,
    proves_point: bool,
    has_unquoted_number: bool,
}

/// The facts that decide the kind of one column.
pub(super) struct Evidence<'a> {
    pub(super) field: &'a str,
    pub(super) is_key: bool,
    pub(super) expected: Option<(ColumnType, Origin)>,
    pub(super) survey: &'a Survey,
}

impl Style {
    pub(super) fn of(columns: &[Evidence<'_>], separator: u8, given: Option<Decimal>) -> Self {
        let numeric =
            columns.iter().filter(|it| !matches!(it.expected, Some((ColumnType::Text, _))));
        let proves = |mark| numeric.clone().any(|it| it.survey.proven_decimal() == Some(mark));
        Self {
            given,
            separator,
            proves_comma: proves(Decimal::Comma),
            proves_point: proves(Decimal::Point),
            has_unquoted_number: columns
                .iter()
                .any(|it| it.survey.numbers > it.survey.quoted_numbers),
        }
    }

    /// Spreadsheets separate cells with semicolons where the comma is the decimal mark.
    fn decimal(&self) -> Option<Decimal> {
        self.given
            .or_else(|| (self.separator == b';' && self.proves_comma).then_some(Decimal::Comma))
    }
}

impl Evidence<'_> {
    pub(super) fn kind(&self, style: &Style, notes: &mut Vec<String>) -> Result<Kind, String> {
        let survey = self.survey;
        match self.expected {
            None => self.guess(style, notes),
            // The sample may lack the other types of an exported field.
            Some((ColumnType::Text, Origin::Stored)) if survey.is_typed() && survey.has_mark => {
                Ok(Kind::Literal)
            }
            Some((ColumnType::Number | ColumnType::Boolean, Origin::Stored))
                if survey.is_typed()
                    && !survey.has_only_numbers()
                    && !survey.has_only_booleans() =>
            {
                Ok(Kind::Literal)
            }
            Some((ColumnType::Number, _)) => self.number(style, notes),
            Some((ColumnType::Boolean, _)) => Ok(Kind::Boolean),
            Some(_) => Ok(Kind::Text),
        }
    }

    fn guess(&self, style: &Style, notes: &mut Vec<String>) -> Result<Kind, String> {
        let survey = self.survey;
        let has_formatted_numbers = style.decimal().is_some_and(|it| survey.fits(it))
            && (style.given.is_some() || survey.has_comma);
        if survey.is_empty() || survey.is_quoted_text(style.has_unquoted_number) {
            Ok(Kind::Text)
        } else if survey.has_only_numbers() || has_formatted_numbers {
            self.number(style, notes)
        } else if survey.has_only_booleans() {
            Ok(Kind::Boolean)
        } else if survey.is_typed() {
            Ok(Kind::Literal)
        } else {
            self.explain_text(notes).map(|()| Kind::Text)
        }
    }

    /// Says why a column with numbers is text.
    fn explain_text(&self, notes: &mut Vec<String>) -> Result<(), String> {
        let survey = self.survey;
        let Some(text) = survey.first_text.as_ref().map(|it| self.about(it)) else { return Ok(()) };
        let has_stray_key = self.is_key && survey.has_stray_label();
        if survey.has_comma && (survey.fits(Decimal::Point) || survey.fits(Decimal::Comma)) {
            notes.push(format!(
                "{text}, so it is read as text; for numbers, pass {DECIMAL_OPTIONS}"
            ));
        } else if has_stray_key && survey.may_be_exported_key() {
            notes.push(format!(
                "warning: {text}, so all keys are read as text: remove the row if it holds totals"
            ));
        } else if has_stray_key {
            return Err(format!(
                "{text}, but the other keys are numbers: remove the row if it holds totals or units, or pass {}",
                self.as_text()
            ));
        } else if survey.literals > survey.texts {
            notes.push(format!("{text}, so all its values are read as text"));
        }
        Ok(())
    }

    fn number(&self, style: &Style, notes: &mut Vec<String>) -> Result<Kind, String> {
        let Some(example) = &self.survey.first_punctuated else {
            return Ok(Kind::Number(Decimal::Point));
        };
        let decimal = self.decimal(style, example, notes)?;
        if let Some(number) = cell::number(&example.1, decimal).filter(|it| *it != example.1) {
            notes.push(format!("{}, which is read as {number}", self.about(example)));
        }
        notes.extend(self.survey.first_exponent.as_ref().map(|example| {
            format!(
                "warning: {}, which is read as a number; if it is a code, or an id that a spreadsheet has rounded, \
                 correct the file or pass {}",
                self.about(example),
                self.as_text()
            )
        }));
        Ok(Kind::Number(decimal))
    }

    fn decimal(
        &self,
        style: &Style,
        example: &Example,
        notes: &mut Vec<String>,
    ) -> Result<Decimal, String> {
        let survey = self.survey;
        let fitting = [Decimal::Point, Decimal::Comma].map(|it| survey.fits(it));
        if let (Some(Decimal::Comma), [true, false], Some(ambiguous)) =
            (style.given, fitting, &survey.first_ambiguous)
        {
            return Err(format!(
                "{}, but other cells of the column have decimal points: correct them, or pass --decimal point",
                self.about(ambiguous)
            ));
        }
        match (style.given, fitting) {
            (_, [true, false]) if survey.has_only_numbers() => Ok(Decimal::Point),
            (Some(given), _) => Ok(given),
            (None, [false, true]) => Ok(Decimal::Comma),
            (None, [true, true]) if survey.has_comma || survey.has_point => {
                self.ambiguous_decimal(style, example, notes)
            }
            (None, [false, false]) => Ok(style.decimal().unwrap_or(Decimal::Point)),
            (None, [true, _]) => Ok(Decimal::Point),
        }
    }

    /// Decides for cells such as `12.500` and `1,234`, whose two readings differ by a factor of 1,000.
    fn ambiguous_decimal(
        &self,
        style: &Style,
        example: &Example,
        notes: &mut Vec<String>,
    ) -> Result<Decimal, String> {
        let (about, as_text) = (self.about(example), self.as_text());
        let ambiguous = format!("{about}, whose mark may separate decimals or thousands");
        match (style.decimal(), self.survey.has_comma) {
            (Some(decimal), true) => Ok(decimal),
            (Some(_), false) => Err(format!(
                "{about}, but other columns have decimal commas: pass --decimal comma, --decimal point or {as_text}"
            )),
            // Between semicolons, the points of another column may be those of dates or versions.
            (None, true)
                if style.separator != b';' && style.proves_point && !style.proves_comma =>
            {
                Ok(Decimal::Point)
            }
            // An export has commas or tabs between its cells, and decimal points.
            (None, false) if style.separator != b';' => {
                if style.proves_comma || style.separator != b',' {
                    notes.push(format!(
                        "warning: {ambiguous}: it is read as a decimal point; see --decimal"
                    ));
                }
                Ok(Decimal::Point)
            }
            _ => Err(format!("{ambiguous}: pass {DECIMAL_OPTIONS}")),
        }
    }

    fn about(&self, (line, cell): &Example) -> String {
        format!("line {line}: column {} has {}", shown(self.field), shown(cell))
    }

    fn as_text(&self) -> String {
        format!("--type {}", shown(&format!("{}=text", self.field)))
    }

    /// Returns the name of the type that was guessed, if the column has values and no known type.
    pub(super) fn guessed(&self, kind: Kind) -> Option<String> {
        (self.expected.is_none() && !self.survey.is_empty())
            .then(|| format!("{}={kind}", self.field))
    }
}

impl fmt::Display for Kind {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Text => "text",
            Self::Number(_) => "number",
            Self::Boolean => "boolean",
            Self::Literal => "JSON",
        })
    }
}
