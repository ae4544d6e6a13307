//! `purlin table export`.

mod csv;

use std::{io::Write as _, path::Path};

use purlin_api::tables::{self as api, TableReport};
use purlin_command::{
    Client, CommandResult, Failure, Output,
    files::Destination,
    output::{count, report},
    progress::progress_bar,
    signals::Signals,
};
use serde_json::json;

pub(super) use self::csv::CsvWriter;
use super::{
    args::{ExportArgs, Format},
    rows::Pages,
    tables::info,
};

type WriteLine<'a> = &'a mut dyn FnMut(&str) -> CommandResult;

/// What an export has read.
#[derive(Default)]
struct Summary {
    rows: u64,
    expiring: u64,
    version: Option<u32>,
    /// Whether the rows may not have existed at the same time.
    has_changed: bool,
    notes: Vec<String>,
}

pub(super) async fn export(
    client: &Client,
    args: &ExportArgs,
    output: &mut Output,
) -> CommandResult {
    let format = format_of(args)?;
    let table = info(client, &args.name).await?;
    let progress = progress_bar("{wide_bar} exported {human_pos} of {human_len} rows", output);
    progress.set_length(table.rows);
    let (path, export) = (&args.file, Export { client, args, table: &table, format });
    if path == Path::new("-") {
        // The bar would be drawn between the rows.
        let progress = (!output.is_terminal()).then_some(progress);
        let on_page = |rows| progress.iter().for_each(|it| it.inc(rows));
        let mut print = |line: &str| match format.is_json() {
            true => output.json_text(line),
            false => output.line(line),
        };
        let summary = export.write(&on_page, &mut print).await?;
        drop(progress);
        summary.notes.iter().for_each(|note| output.note(note));
        return Ok(());
    }
    let failed = |error| Failure::NotDone(format!("cannot write {}: {error}", path.display()));
    let mut file = Destination::create(path).map_err(failed)?;
    let (mut signals, on_page) = (Signals::new()?, |rows| progress.inc(rows));
    let mut write_line = |line: &str| writeln!(file.writer, "{line}").map_err(failed);
    let summary = tokio::select! {
        biased;
        () = signals.next() => Err(Failure::not_done("the export was interrupted")),
        written = export.write(&on_page, &mut write_line) => written,
    }?;
    file.commit().map_err(failed)?;
    drop(progress);
    summary.notes.iter().for_each(|note| output.note(note));
    let (path, rows) = (path.display().to_string(), summary.rows);
    let document = json!({ "file": path, "exported": rows, "consistent": !summary.has_changed });
    report(&document, &format!("exported {} to {path}", count(rows, "row")), output)
}

fn format_of(args: &ExportArgs) -> Result<Format, Failure> {
    let format = args.format.or_else(|| Format::of_extension(&args.file));
    let extension = args.file.extension().unwrap_or_default();
    let is_workbook = ["xlsx", "xls", "ods"].iter().any(|it| extension.eq_ignore_ascii_case(it));
    let problem = match format {
        None if is_workbook => "cannot write a workbook: export to a .csv file with --bom",
        _ if args.bom && format.is_none_or(Format::is_json) => {
            "--bom is only for --format csv or tsv"
        }
        _ => return Ok(format.unwrap_or(Format::Jsonl)),
    };
    Err(Failure::Usage(problem.to_owned()))
}

struct Export<'a> {
    client: &'a Client,
    args: &'a ExportArgs,
    table: &'a TableReport,
    format: Format,
}

impl Export<'_> {
    async fn write(
        &self,
        on_page: &dyn Fn(u64),
        write_line: WriteLine<'_>,
    ) -> Result<Summary, Failure> {
        match self.format {
            Format::Jsonl => self.read(on_page, write_line).await,
            Format::Json => {
                let mut start = '[';
                let mut write_row =
                    |row: &str| write_line(&format!("{}{row}", std::mem::replace(&mut start, ',')));
                let summary = self.read(on_page, &mut write_row).await?;
                write_line(if summary.rows == 0 { "[]" } else { "]" }).map(|()| summary)
            }
            Format::Csv | Format::Tsv => {
                let mut writer = CsvWriter::new()?;
                let mut summary = self.read(on_page, &mut |row| writer.push(row)).await?;
                summary.notes.extend(writer.note());
                let separator = if self.format == Format::Tsv { "\t" } else { "," };
                writer
                    .finish(&self.table.key, separator, self.args.bom, write_line)
                    .await
                    .map(|()| summary)
            }
        }
    }

    /// Passes each row to `on_row`.
    async fn read(&self, on_page: &dyn Fn(u64), on_row: WriteLine<'_>) -> Result<Summary, Failure> {
        let Self { args, table, .. } = *self;
        let mut pages = Pages::new(self.client, api::Query::new(&table.name), None);
        let (mut summary, mut first_revision) = (Summary::default(), None);
        let (mut is_one_snapshot, mut has_newer_row, mut seen) = (true, false, 0);
        while let Some(page) = pages.next().await? {
            is_one_snapshot &= *first_revision.get_or_insert(page.revision) == page.revision;
            for (row, metadata) in page.rows.iter().zip(&page.metadata) {
                has_newer_row |= metadata.revision > table.revision;
                seen += 1;
                if args.row_version.is_none_or(|it| it == metadata.version) {
                    summary.add(metadata)?;
                    on_row(row)?;
                }
            }
            on_page(page.rows.len() as u64);
        }
        // Writes to other tables also advance the revision. Without a newer or a missing row, the
        // export is the table as it was at the start.
        summary.has_changed = !is_one_snapshot && (has_newer_row || seen != table.rows);
        if summary.has_changed {
            let text = format!(
                "{} changed during the export, so its rows are from different moments: stop its writers, or use `purlin backup`",
                table.name
            );
            if args.consistent {
                return Err(Failure::Refused { code: "changed".to_owned(), text });
            }
            summary.notes.push(format!("warning: {text}"));
        }
        if let Some(version) = summary.version.filter(|it| *it != table.version) {
            let text =
                format!("the rows have version {version}: import with --row-version {version}");
            summary.notes.push(text);
        }
        if summary.expiring > 0 {
            let rows = count(summary.expiring, "row");
            summary.notes.push(format!("the export lacks the time to live of {rows}"));
        }
        Ok(summary)
    }
}

impl Summary {
    fn add(&mut self, row: &api::RowMetadata) -> CommandResult {
        let first = *self.version.get_or_insert(row.version);
        if first != row.version {
            let text = format!(
                "the table has rows of versions {first} and {}, which a file cannot tell apart: export each version with --row-version N",
                row.version
            );
            return Err(Failure::Refused { code: "mixed_versions".to_owned(), text });
        }
        self.rows += 1;
        self.expiring += u64::from(row.expires_in_ms.is_some());
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rows_of_two_versions_are_refused() {
        let (mut summary, mut row) = (Summary::default(), api::RowMetadata::default());
        summary.add(&row).unwrap();
        row.version += 1;
        assert_eq!(summary.add(&row).unwrap_err().word(), "mixed_versions");
    }
}
