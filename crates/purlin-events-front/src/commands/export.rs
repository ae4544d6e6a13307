//! `purlin eventstore export`.

use std::{io::Write as _, path::Path};

use purlin_command::{
    CommandResult, Failure, Output, files::Destination, progress::progress_bar, signals::Signals,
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
        let progress = (!output.is_terminal()).then_some(progress);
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
