//! `purlin eventstore import`. Every event has an id when it is sent, so every request is safe to repeat.
//!
//! - `file`: JSON lines and CloudEvents
//! - `database`: Commanded and Message DB

#[cfg(feature = "postgres")]
mod database;
mod file;

use purlin_api::eventstore::{self as api, EventInput, ImportedEvents};
use purlin_client::Request;
use purlin_command::{CommandResult, Failure, Output};
use purlin_endpoint::content::Unchecked;
use serde::Serialize;

use super::{Scope, args::ImportArgs, cloud_event::has_attributes, count, reason};

/// The most events in one request.
const BATCH_EVENTS_MAX: usize = 5_000;
/// The size of a batch with several events, as its source measures it.
const BATCH_BYTES_MAX: usize = 1 << 20;
const SOURCE_HINT: &str = "; if several sources use the same ids, pass --source-in-id";

pub(super) async fn import(
    scope: Scope<'_>,
    args: &ImportArgs,
    output: &mut Output,
) -> CommandResult {
    match &args.file {
        Some(path) => file::import(scope, path, args, output).await,
        #[cfg(feature = "postgres")]
        None => database::import(scope, args, output).await,
        #[cfg(not(feature = "postgres"))]
        None => Err(Failure::not_done(
            "this binary cannot read a database: build it with `--features postgres`",
        )),
    }
}

/// Sends events in batches, and counts them.
struct Uploader<'a> {
    scope: Scope<'a>,
    renames: &'a [(String, String)],
    /// What `numbers` counts, for errors: `line` or `position`.
    unit: &'static str,
    events: Vec<EventInput>,
    numbers: Vec<u64>,
    bytes: usize,
    total: ImportedEvents,
}

#[derive(Serialize)]
struct Body<'a> {
    events: &'a [EventInput],
}

impl<'a> Uploader<'a> {
    fn new(scope: Scope<'a>, args: &'a ImportArgs, unit: &'static str) -> Self {
        let (events, numbers, total) = Default::default();
        Self { scope, renames: &args.renames, unit, events, numbers, bytes: 0, total }
    }

    /// Adds an event of about `bytes` bytes. Sends the batch first if it is full.
    async fn push(&mut self, number: u64, mut event: EventInput, bytes: usize) -> CommandResult {
        if self.events.len() == BATCH_EVENTS_MAX || self.bytes + bytes > BATCH_BYTES_MAX {
            self.flush().await?;
        }
        if let Some((_, new)) = self.renames.iter().find(|(old, _)| *old == event.kind) {
            event.kind.clone_from(new);
        }
        self.events.push(event);
        self.numbers.push(number);
        self.bytes += bytes;
        Ok(())
    }

    /// Sends the batch. A refused batch is halved until the refused event is alone and can be named.
    async fn flush(&mut self) -> CommandResult {
        let (mut start, mut length) = (0, self.events.len());
        while start < self.events.len() {
            let events = &self.events[start..self.events.len().min(start + length)];
            let request =
                Request::to(api::Import::new(self.scope.name), Unchecked(Body { events }));
            let sent: Result<ImportedEvents, _> = match self.handled() {
                0 => self.scope.client.json(request).await,
                _ => self.scope.client.retry_json(request).await,
            };
            match sent {
                Ok(done) => {
                    self.total.stored += done.stored;
                    self.total.skipped += done.skipped;
                    (start, length) =
                        (start + events.len(), length.saturating_mul(2).min(BATCH_EVENTS_MAX));
                }
                Err(Failure::Refused { code, text }) if is_about_an_event(&code) => {
                    if events.len() == 1 {
                        let has_source = events[0].metadata.as_deref().is_some_and(has_attributes);
                        let hint = if has_source && code == "id_reused" { SOURCE_HINT } else { "" };
                        let text = format!("{} {}: {text}{hint}", self.unit, self.numbers[start]);
                        return Err(Failure::Refused { code, text });
                    }
                    length = events.len() / 2;
                }
                Err(failure) => return Err(failure),
            }
        }
        self.clear();
        Ok(())
    }

    fn clear(&mut self) {
        self.events.clear();
        self.numbers.clear();
        self.bytes = 0;
    }

    fn handled(&self) -> u64 {
        self.total.stored + self.total.skipped
    }

    fn summary(&self) -> String {
        let stored = count(self.total.stored, "event");
        let line = format!("imported {stored} into scope {}", self.scope.name);
        match self.total.skipped {
            0 => line,
            skipped => format!("{line}; skipped {skipped} whose ids were already stored"),
        }
    }

    /// Adds the progress to `failure`. After a stored event, no failure counts as "not done".
    fn incomplete(&self, failure: Failure) -> Failure {
        if self.total.stored == 0 && !matches!(failure, Failure::Unknown(_)) {
            return failure;
        }
        let (cause, summary) = (reason(&failure), self.summary());
        let first = if is_about_an_event(failure.word()) { "correct that event, and " } else { "" };
        Failure::Unknown(format!(
            "{cause}; so far {summary}; {first}repeat the command to continue without duplicates"
        ))
    }
}

fn is_about_an_event(code: &str) -> bool {
    matches!(code, "bad_input" | "too_large" | "id_reused" | "position_taken" | "stream_deleted")
}
