//! Reads the records of a CSV file, with their lines.
//!
//! The crate `csv` accepts any input: after an unclosed quote, the following rows become part of one
//! cell. This module therefore compares each record with its text in the file.

use std::io::{self, Read};

use csv::{Reader, ReaderBuilder, StringRecord};

use super::input::Lines;

/// The size of one record. Doubled quotes can make it twice as large as its row.
const RECORD_BYTES_MAX: usize = 4 << 20;

pub(super) struct Record {
    /// The line on which it begins.
    pub(super) line: u64,
    /// The cells. Spaces around a value remain only if they are inside its quotes.
    pub(super) cells: Vec<String>,
    /// Whether each cell is in quotes.
    pub(super) quoted: Vec<bool>,
}

/// The records that are not empty. Reading can continue after an error about quotes.
pub(super) struct Records<R> {
    reader: Reader<Recorder<R>>,
    separator: char,
    record: StringRecord,
    lines: Lines,
    /// The line on which the latest record or error begins.
    pub(super) line: u64,
}

/// Keeps the bytes that the CSV reader has read, until their record is complete.
struct Recorder<R> {
    input: R,
    bytes: Vec<u8>,
    /// The number of bytes that belong to earlier records.
    used: usize,
}

impl<R: Read> Read for Recorder<R> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        self.bytes.drain(..std::mem::take(&mut self.used));
        if self.bytes.len() > RECORD_BYTES_MAX {
            return Err(io::Error::other(format!(
                "the row exceeds limit {RECORD_BYTES_MAX} bytes, or a quote is not closed"
            )));
        }
        let length = self.input.read(buffer)?;
        self.bytes.extend_from_slice(&buffer[..length]);
        Ok(length)
    }
}

impl<R: Read> Records<R> {
    pub(super) fn new(input: R, separator: u8) -> Self {
        let mut builder = ReaderBuilder::new();
        builder.delimiter(separator).has_headers(false).flexible(true);
        let reader = builder.from_reader(Recorder { input, bytes: Vec::new(), used: 0 });
        let (record, lines) = Default::default();
        Self { reader, separator: separator.into(), record, lines, line: 0 }
    }

    fn read(&mut self) -> Result<Option<Record>, String> {
        let start = self.reader.position().byte();
        let has_record = self.reader.read_record(&mut self.record);
        let length = usize::try_from(self.reader.position().byte() - start).unwrap_or_default();
        let recorder = self.reader.get_mut();
        let text = String::from_utf8_lossy(&recorder.bytes[recorder.used..][..length]);
        recorder.used += length;
        let body = text.trim_start_matches(['\r', '\n']);
        self.line = self.lines.advance(text[..text.len() - body.len()].as_bytes());
        self.lines.advance(body.as_bytes());
        match has_record.map_err(|error| error.to_string())? {
            true => parse(&self.record, self.line, body, self.separator).map(Some),
            false => Ok(None),
        }
    }
}

impl<R: Read> Iterator for Records<R> {
    type Item = Result<Record, String>;

    fn next(&mut self) -> Option<Self::Item> {
        loop {
            match self.read().transpose()? {
                Ok(record) if record.cells.iter().all(String::is_empty) => {}
                Ok(record) => return Some(Ok(record)),
                Err(why) => return Some(Err(format!("line {}: {why}", self.line))),
            }
        }
    }
}

/// Returns the cells of `record`, if its quotes in `text` are valid.
fn parse(
    record: &StringRecord,
    line: u64,
    mut text: &str,
    separator: char,
) -> Result<Record, String> {
    let mut quoted = Vec::with_capacity(record.len());
    let (mut fields, mut cells) = (record.iter(), Vec::with_capacity(record.len()));
    while let Some(field) = fields.next() {
        let number = cells.len() + 1;
        let invalid = || {
            format!("the quote in column {number} is not closed, or text follows the closing quote")
        };
        let (cell, written) = if text.starts_with('"') {
            (field.to_owned(), format!("\"{}\"", field.replace('"', "\"\"")))
        } else if field.trim_start_matches(' ').starts_with('"') {
            // After a space, the reader ignores the opening quote and splits the cell.
            let mut written = field.to_owned();
            while written.matches('"').count() % 2 == 1 {
                written.push(separator);
                written.push_str(fields.next().ok_or_else(invalid)?);
            }
            let inner = written.trim_matches(' ')[1..].strip_suffix('"').ok_or_else(invalid)?;
            (inner.replace("\"\"", "\""), written)
        } else {
            (field.trim_matches(' ').to_owned(), field.to_owned())
        };
        text = text.strip_prefix(&written).ok_or_else(invalid)?;
        text = text.strip_prefix(separator).unwrap_or(text);
        quoted.push(written.trim_start_matches(' ').starts_with('"'));
        cells.push(cell);
    }
    Ok(Record { line, cells, quoted })
}
