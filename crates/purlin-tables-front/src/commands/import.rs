//! `purlin table import`. It reads the file several times, and writes only during the last pass.
//!
//! - `input`: the file and its encoding
//! - `known`: the names and types of the table's fields
//! - `records`, `header`: the cells and names of a CSV file
//! - `survey`, `kind`, `columns`: the types of its columns, and its rows
//! - `check`: the size, types, key and unique values of each row
//! - `upload`: the transactions
//!
//! Errors are texts that begin with the line, if the cause has one.

mod check;
mod columns;
mod header;
mod input;
mod kind;
mod known;
mod records;
mod survey;
#[cfg(test)]
mod tests;
mod upload;

use std::{iter, path::Path};

use purlin_api::tables::{self as api, RawJson, TableReport};
use purlin_command::{
    Client, CommandResult, Failure, Output,
    output::{count, report},
    progress::progress_bar,
    splitter::{Object, Splitter},
};
use serde_json::json;

use self::{check::Checker, columns::Layout, input::Input, known::KnownFields, upload::Uploader};
use super::{
    args::{CsvOptions, Format, ImportArgs},
    json,
    tables::info,
};

/// The number of rows at each end of the table whose field names and types guide the reading of a file.
const SAMPLE_ROWS: u32 = 1_000;

type Rows<'a> = Box<dyn Iterator<Item = Result<Object, String>> + 'a>;

pub(super) async fn import(
    client: &Client,
    args: &ImportArgs,
    output: &mut Output,
) -> CommandResult {
    let table = info(client, &args.name).await?;
    let sample = sample(client, &table).await?;
    let known = KnownFields::new(&table, &sample);
    let is_stdin = args.file == Path::new("-");
    let name = if is_stdin { "standard input".to_owned() } else { args.file.display().to_string() };
    let unusable = |why: String| Failure::NotDone(format!("cannot import {name}: {why}"));

    let progress = progress_bar("{spinner} checked {human_pos} rows", output);
    let mut notes = Vec::new();
    let input = Input::open(&args.file, args.encoding, &mut notes).map_err(unusable)?;
    let format = args.format.or_else(|| Format::of_extension(&args.file));
    let source = Source::new(input, format, &args.csv, &known, &mut notes).map_err(unusable)?;
    let total = source.check(&known, &|| progress.inc(1), &mut notes).map_err(unusable)?;
    drop(progress);
    notes.iter().for_each(|note| output.note(note));

    let mut rows = source.rows().map_err(unusable)?.map(|row| row.map_err(unusable));
    if args.dry_run {
        let first = rows.next().transpose()?.map(|row| json::on_one_line(&row.text));
        if output.is_json() {
            let first = first.as_deref().unwrap_or("null");
            return output.json_text(&format!(r#"{{"checked":{total},"first":{first}}}"#));
        }
        output.line(&format!("checked {}, and stored nothing", count(total, "row")))?;
        return first.map_or(Ok(()), |row| output.json_text(&row));
    }
    let progress = progress_bar("{wide_bar} {human_pos} of {human_len} rows, {eta} left", output);
    progress.set_length(total);
    let stored =
        Uploader::new(client, args)?.upload(&mut rows, &|it| progress.set_position(it)).await?;
    drop(progress);
    let line = format!("imported {} into {}", count(stored, "row"), args.name);
    report(&json!({ "table": args.name, "imported": stored }), &line, output)
}

/// Reads the first and the last rows. It adds the last row of each index, which has a value unless all are null.
async fn sample(client: &Client, table: &TableReport) -> Result<Vec<RawJson>, Failure> {
    let query = || api::Query::new(&table.name).limit(SAMPLE_ROWS);
    let api::RowPage { mut rows, next, .. } = client.call(query(), ()).await?;
    let indexes = table.indexes.iter().filter(|it| it.state == "ready");
    let last_values = indexes.map(|it| query().by(it.fields.join(",")).limit(1_u32));
    for query in iter::once(query()).chain(last_values).filter(|_| next.is_some()) {
        rows.extend(client.call(query.backward(true), ()).await?.rows);
    }
    Ok(rows)
}

/// A file whose format is known.
struct Source {
    input: Input,
    /// `None` for JSON.
    layout: Option<Layout>,
}

impl Source {
    fn new(
        input: Input,
        format: Option<Format>,
        options: &CsvOptions,
        known: &KnownFields<'_>,
        notes: &mut Vec<String>,
    ) -> Result<Self, String> {
        // The export of an empty table as JSON lines is an empty file.
        if input.is_empty() && format != Some(Format::Jsonl) {
            return Err("it is empty".to_owned());
        }
        if !format.map_or_else(|| looks_like_json(&input.head), Format::is_json) {
            let layout = Layout::detect(&input, options, known, notes)?;
            return Ok(Self { input, layout: Some(layout) });
        }
        if *options != CsvOptions::default() {
            return Err("--separator, --decimal and --type are only for CSV".to_owned());
        }
        Ok(Self { input, layout: None })
    }

    fn rows(&self) -> Result<Rows<'_>, String> {
        if let Some(layout) = &self.layout {
            return layout.rows(&self.input);
        }
        let mut splitter = Splitter::new(self.input.text()?)?;
        Ok(Box::new(iter::from_fn(move || splitter.next_object().transpose())))
    }

    /// Checks all rows, and returns their number.
    fn check(
        &self,
        known: &KnownFields<'_>,
        on_row: &dyn Fn(),
        notes: &mut Vec<String>,
    ) -> Result<u64, String> {
        let mut checker = Checker::new(known);
        for row in self.rows()? {
            checker.check(&row?)?;
            on_row();
        }
        Ok(checker.finish(notes))
    }
}

/// A title such as `[Report]` begins a CSV file.
fn looks_like_json(head: &str) -> bool {
    match head.trim_start().strip_prefix('[') {
        Some(rest) => rest.trim_start().starts_with(['{', ']']),
        None => head.trim_start().starts_with('{'),
    }
}
