//! `purlin eventstore export`.

use std::{
    fs::{self, File},
    io::{self, BufWriter, Write as _},
    os::unix::fs::OpenOptionsExt as _,
    path::{Path, PathBuf},
};

use purlin_command::{
    CommandResult, Failure, Output, files::random_hex, progress::progress_bar, signals::Signals,
};
use serde_json::json;

use super::{
    Scope,
    args::{ExportArgs, Format},
    cloud_event, count, parse,
    read::Pages,
    report,
};

pub(super) async fn export(
    scope: Scope<'_>,
    args: &ExportArgs,
    output: &mut Output,
) -> CommandResult {
    let progress = progress_bar("{spinner} exported {human_pos} events", output);
    let Some(path) = args.file.as_deref().filter(|path| *path != Path::new("-")) else {
        // The bar would be drawn between the events.
        let progress = Some(progress).filter(|_| !output.is_terminal());
        let on_event = || progress.iter().for_each(|it| it.inc(1));
        return write(scope, args, &on_event, &mut |line| output.json_text(line)).await.map(drop);
    };
    let failed = |error| Failure::NotDone(format!("cannot write {}: {error}", path.display()));
    let mut file = Destination::create(path).map_err(failed)?;
    let (mut signals, on_event) = (Signals::new()?, || progress.inc(1));
    let mut write_line = |line: &str| writeln!(file.writer, "{line}").map_err(failed);
    let events = tokio::select! {
        biased;
        () = signals.next() => Err(Failure::not_done("the export was interrupted")),
        written = write(scope, args, &on_event, &mut write_line) => written,
    }?;
    file.commit().map_err(failed)?;
    drop(progress);
    let path = path.display().to_string();
    let line = format!("exported {} to {path}", count(events, "event"));
    report(&json!({ "file": path, "exported": events }), &line, output)
}

/// Passes each line of the export to `write_line`, and returns the number of events.
async fn write(
    scope: Scope<'_>,
    args: &ExportArgs,
    on_event: &dyn Fn(),
    write_line: &mut dyn FnMut(&str) -> CommandResult,
) -> Result<u64, Failure> {
    let filter = args.filter.with_stream(args.stream.as_deref());
    let (mut pages, mut written) = (Pages::new(scope, &filter, args.filter.after), 0);
    while let Some(events) = pages.next().await? {
        for event in events {
            let encode = || cloud_event::encode(&parse(&event)?, scope.name);
            match (args.format, written) {
                (Format::Jsonl, _) => write_line(&event),
                (Format::Cloudevents, _) => write_line(&encode()?),
                (Format::CloudeventsBatch, 0) => write_line(&format!("[{}", encode()?)),
                (Format::CloudeventsBatch, _) => write_line(&format!(",{}", encode()?)),
            }?;
            written += 1;
            on_event();
        }
    }
    if args.format == Format::CloudeventsBatch {
        write_line(if written == 0 { "[]" } else { "]" })?;
    }
    Ok(written)
}

/// The file of an export. A regular file is replaced only by a complete export.
struct Destination {
    writer: BufWriter<File>,
    /// The incomplete file and its final path. `None` for a pipe or a device.
    paths: Option<(PathBuf, PathBuf)>,
}

impl Destination {
    fn create(path: &Path) -> io::Result<Self> {
        if fs::metadata(path).is_ok_and(|it| !it.is_file()) {
            let writer = BufWriter::new(File::options().write(true).open(path)?);
            return Ok(Self { writer, paths: None });
        }
        // A symbolic link must keep its target.
        let path = fs::canonicalize(path).unwrap_or_else(|_| path.to_owned());
        let partial = path.with_added_extension(format!("{}.partial", random_hex::<4>()));
        // The events may hold personal data.
        let file = File::options().write(true).create_new(true).mode(0o600).open(&partial)?;
        Ok(Self { writer: BufWriter::new(file), paths: Some((partial, path)) })
    }

    fn commit(mut self) -> io::Result<()> {
        self.writer.flush()?;
        if let Some((partial, path)) = &self.paths {
            self.writer.get_ref().sync_all()?;
            fs::rename(partial, path)?;
        }
        self.paths = None;
        Ok(())
    }
}

impl Drop for Destination {
    fn drop(&mut self) {
        if let Some((partial, _)) = &self.paths {
            drop(fs::remove_file(partial));
        }
    }
}
