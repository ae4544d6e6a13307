//! Imports from the PostgreSQL database of another event store.
//!
//! Events keep their positions, so the head of the scope is the progress of the import.
//!
//! - `source`: read-only statements; `commanded`, `message_db`: the tables of each store
//! - `checkpoints`: the positions of subscriptions

mod checkpoints;
mod commanded;
mod message_db;
mod source;

use std::time::{Duration, Instant};

use base64::{Engine as _, engine::general_purpose::STANDARD};
use purlin_api::eventstore::{self as api, EventInput, EventPage, RawJson};
use purlin_command::{CommandResult, Failure, Output, progress::progress_bar, signals::Signals};
use serde_json::json;
use sqlx::postgres::PgRow;

use self::{
    checkpoints::Carried,
    source::{Source, column, number},
};
use super::Uploader;
use crate::commands::{Scope, args::ImportArgs, count, report};

/// How often the source is checked for new events, or for the end of a transaction.
const POLL_INTERVAL: Duration = Duration::from_millis(200);
/// How long a wait for a transaction lasts before it is reported.
const WAIT_NOTED_AFTER: Duration = Duration::from_secs(1);
const PAGE_EVENTS_MAX: u64 = 2_000;
/// A page ends with the event that reaches this size.
const PAGE_BYTES: u64 = 4 << 20;
/// The number of the scope's newest events that must agree with the source before an import resumes.
const COMPARED_EVENTS: u32 = 100;

#[derive(Clone, Copy, PartialEq, Eq)]
enum Store {
    Commanded,
    MessageDb,
}

struct Import<'a> {
    store: Store,
    source: Source,
    /// Selects up to `$3` events after the position `$1` and up to `$2`.
    select_events: String,
    uploader: Uploader<'a>,
    /// The position up to which the scope has all events of the source.
    after: u64,
    /// The position of the scope's last event.
    head: u64,
    links: u64,
    subscriptions: Vec<Carried>,
}

pub(super) async fn import(
    scope: Scope<'_>,
    args: &ImportArgs,
    output: &mut Output,
) -> CommandResult {
    let mut import = Import::open(scope, args).await?;
    let mut signals = Signals::new()?;
    let interrupted = || Err(Failure::Unknown("the import was interrupted".to_owned()));
    let imported = async {
        tokio::select! {
            biased;
            () = signals.next() => return interrupted(),
            result = import.catch_up(output) => result?,
        }
        if !args.follow {
            return Ok(());
        }
        output.note(&format!(
            "following after position {}; to switch, stop the source's writers and press Ctrl-C",
            import.after
        ));
        tokio::select! {
            biased;
            () = signals.next() => {}
            result = import.follow(output) => result?,
        }
        tokio::select! {
            biased;
            () = signals.next() => interrupted(),
            result = import.catch_up(output) => result,
        }
    };
    Box::pin(imported).await.map_err(|failure| import.uploader.incomplete(failure))?;
    tokio::select! {
        biased;
        () = signals.next() => interrupted(),
        result = import.report(output) => result,
    }
}

impl<'a> Import<'a> {
    async fn open(scope: Scope<'a>, args: &'a ImportArgs) -> Result<Self, Failure> {
        let (store, url_file, schema) = match (&args.commanded, &args.message_db) {
            (Some(file), _) => (Store::Commanded, file, "public"),
            (_, Some(file)) => (Store::MessageDb, file, "message_store"),
            _ => return Err(Failure::Usage("give a file, --commanded or --message-db".to_owned())),
        };
        let mut source = Source::open(url_file, args.schema.as_deref().unwrap_or(schema)).await?;
        let select_events = match store {
            Store::Commanded => commanded::select_events(&mut source).await?,
            Store::MessageDb => message_db::select_events(&mut source).await?,
        };
        let uploader = Uploader::new(scope, args, "position");
        let (after, head, links, subscriptions) = Default::default();
        let mut import =
            Self { store, source, select_events, uploader, after, head, links, subscriptions };
        import.resume().await?;
        Ok(import)
    }

    /// Continues after the head of the scope, unless its events come from elsewhere.
    async fn resume(&mut self) -> CommandResult {
        let Scope { client, name } = self.uploader.scope;
        let newest = api::Read::new(name).backward(true).limit(COMPARED_EVENTS);
        let page = match client.call(newest, ()).await {
            Err(failure) if failure.word() == "absent" => EventPage::default(),
            page => page?,
        };
        let mut is_resumable = page.position == 0;
        let select = format!("SELECT id FROM ({}) e", self.select_events);
        for event in &page.events {
            // An event that the source has deleted proves nothing.
            let bounds = [event.position - 1, event.position, 1];
            if let Some(row) = self.source.rows(&select, &bounds).await?.first() {
                is_resumable = column::<String>(row, "id")? == event.id;
                break;
            }
        }
        if !is_resumable || page.position > self.source_head().await? {
            return Err(Failure::NotDone(format!(
                "scope {name} has events that are not from this database, so positions cannot be \
                 kept: choose a new scope with --scope"
            )));
        }
        (self.after, self.head) = (page.position, page.position);
        Ok(())
    }

    async fn source_head(&mut self) -> Result<u64, Failure> {
        let select = match self.store {
            Store::Commanded => commanded::SELECT_HEAD,
            Store::MessageDb => message_db::SELECT_HEAD,
        };
        self.source.rows(select, &[]).await?.first().map_or(Ok(0), |row| number(row, "position"))
    }

    /// Copies the events and the subscriptions. It reads the subscriptions first, so that none of
    /// them is ahead of the copied events.
    async fn catch_up(&mut self, output: &mut Output) -> CommandResult {
        let checkpoints = match self.store {
            Store::Commanded => commanded::checkpoints(&mut self.source).await?,
            Store::MessageDb => {
                let head = self.source_head().await?;
                message_db::checkpoints(&mut self.source, head).await?
            }
        };
        self.copy(output).await?;
        self.subscriptions =
            checkpoints::carry(self.uploader.scope, checkpoints, self.head).await?;
        Ok(())
    }

    /// Returns only after a failure.
    async fn follow(&mut self, output: &mut Output) -> CommandResult {
        loop {
            tokio::time::sleep(POLL_INTERVAL).await;
            self.copy(output).await?;
        }
    }

    /// Copies the events up to the present head of the source.
    async fn copy(&mut self, output: &mut Output) -> CommandResult {
        // Ctrl-C may have cancelled an earlier call, whose events are now read again.
        self.uploader.clear();
        let head = self.source_head().await?;
        if head <= self.after {
            return Ok(());
        }
        let progress = progress_bar("{wide_bar} position {human_pos}/{human_len}", output);
        progress.set_length(head);
        let select = format!(
            "SELECT * FROM (SELECT *, sum(length(data)) OVER (ORDER BY position) - length(data) AS offset_bytes
             FROM ({}) e) p WHERE offset_bytes < {PAGE_BYTES} ORDER BY position",
            self.select_events
        );
        // Commanded assigns positions under a row lock, so its gaps never fill.
        let (mut are_gaps_final, mut limit) = (self.store == Store::Commanded, 16);
        while self.after < head {
            let rows = self.source.rows(&select, &[self.after, head, limit]).await?;
            let Some(last) = rows.last().map(|row| number(row, "position")).transpose()? else {
                break;
            };
            if !are_gaps_final && last - self.after > rows.len() as u64 {
                self.wait_for_writers(&mut |text| progress.suspend(|| output.note(text))).await?;
                are_gaps_final = true;
                continue;
            }
            self.upload(&rows).await?;
            (self.after, self.head) = (last, last);
            limit = PAGE_EVENTS_MAX.min(2 * rows.len() as u64);
            progress.set_position(last);
        }
        Ok(())
    }

    async fn upload(&mut self, rows: &[PgRow]) -> CommandResult {
        for row in rows {
            let (event, bytes) = event_of(row)?;
            let links = event.tags.iter().filter(|tag| tag.starts_with(commanded::LINK_PREFIX));
            self.links += links.count() as u64;
            self.uploader.push(event.position.unwrap_or_default(), event, bytes).await?;
        }
        self.uploader.flush().await
    }

    /// Waits for the transactions that are writing now. Any other transaction has ended, or will draw
    /// a position above the head that was read before this call.
    async fn wait_for_writers(&mut self, note: &mut dyn FnMut(&str)) -> CommandResult {
        let mut waiting = message_db::writers(&mut self.source).await?;
        let mut note_at = Some(Instant::now() + WAIT_NOTED_AFTER);
        while let Some(writer) = waiting.first() {
            if note_at.take_if(|at| *at <= Instant::now()).is_some() {
                note(&format!(
                    "waiting for {writer}, which may fill a gap after position {}",
                    self.after
                ));
            }
            tokio::time::sleep(POLL_INTERVAL).await;
            let mut writers = message_db::writers(&mut self.source).await?;
            writers.retain(|writer| writer.is_prepared() || waiting.contains(writer));
            waiting = writers;
        }
        Ok(())
    }

    async fn report(&mut self, output: &mut Output) -> CommandResult {
        let omitted = match self.store {
            Store::Commanded => commanded::omitted(&mut self.source).await,
            Store::MessageDb => Ok(commanded::Omitted::default()),
        };
        let omitted = omitted.map_err(|failure| self.uploader.incomplete(failure))?;
        let total = &self.uploader.total;
        let document = json!({
            "stored": total.stored,
            "skipped": total.skipped,
            "position": self.head,
            "links": self.links,
            "subscriptions": self.subscriptions,
            "soft_deleted_streams": omitted.soft_deleted_streams,
            "snapshots": omitted.snapshots,
            "process_managers": omitted.process_managers,
        });
        let line = format!("{}, up to position {}", self.uploader.summary(), self.head);
        report(&document, &line, output)?;
        if output.is_json() {
            return Ok(());
        }
        let links = format!("{} became tags link:STREAM", count(self.links, "link"));
        let links = (self.links > 0).then_some(links);
        let subscriptions = self.subscriptions.iter().map(Carried::line);
        let mut lines = links.into_iter().chain(subscriptions).chain(omitted.lines());
        lines.try_for_each(|line| output.line(&output.sanitize(&line)))
    }
}

/// Converts a row of `select_events`. Also returns its approximate size.
fn event_of(row: &PgRow) -> Result<(EventInput, usize), Failure> {
    let (data, metadata): (&[u8], Option<&[u8]>) = (column(row, "data")?, column(row, "metadata")?);
    let mut event = EventInput::new(column::<String>(row, "type")?, data);
    (event.id, event.stream) = (column(row, "id")?, column(row, "stream")?);
    (event.causation, event.correlation) = (column(row, "causation")?, column(row, "correlation")?);
    event.position = Some(number(row, "position")?);
    event.version = Some(number(row, "version")?);
    event.at_ms = Some(number(row, "at_ms")?);
    event.tags = column(row, "tags")?;
    // Metadata must be JSON, but Commanded's serializer may write Erlang terms.
    event.metadata = metadata.filter(|bytes| !matches!(*bytes, b"" | b"null")).map(|bytes| {
        let wrapped = |_| RawJson::from(json!({ "base64": STANDARD.encode(bytes) }).to_string());
        serde_json::from_slice(bytes).unwrap_or_else(wrapped)
    });
    Ok((event, data.len() + metadata.map_or(0, <[u8]>::len) + 300))
}
