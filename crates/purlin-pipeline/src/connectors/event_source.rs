//! Reads the events of a scope.

use std::convert::Infallible;

use bytes::Bytes;
use purlin_connectors::history::History;
use purlin_events::{Event, EventError, Query, Scope};
use purlin_host::Host;
use serde::Deserialize;
use tokio::time::sleep;

use super::{
    event_sink::{check_text, open_scope},
    log::Log,
};
use crate::{
    Acks, BoxFuture, Description, Failure, Feed, Ledger, Message, Numbering, PROGRESS_EVERY,
    Placement, Progress, Source,
};

/// Reads the events of a scope in order, on one node, from the first event.
///
/// A message has the event's data and id. Its key is the stream. The other fields are headers whose names
/// begin with `event-`.
#[derive(Debug, Clone)]
#[must_use]
pub struct EventSource {
    scope: Scope,
    query: Query,
}

/// An [`EventSource`] in the work file: `{ events = "SCOPE", types = […], tags = […], stream_prefix = "…" }`.
#[derive(Debug, Clone, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct EventSourceOptions {
    events: String,
    #[serde(default)]
    types: Vec<String>,
    #[serde(default)]
    tags: Vec<String>,
    stream: Option<String>,
    stream_prefix: Option<String>,
}

impl EventSourceOptions {
    /// Checks the options without I/O.
    ///
    /// # Errors
    /// The first invalid option.
    pub fn check(&self) -> Result<(), String> {
        let streams = self.stream.iter().chain(&self.stream_prefix);
        self.types.iter().chain(&self.tags).chain(streams).try_for_each(|text| check_text(text))
    }

    /// Builds the source.
    ///
    /// # Errors
    /// An option is invalid, or the node has no event store.
    pub fn open(self, host: &Host) -> Result<EventSource, String> {
        self.check()?;
        let query = self.tags.into_iter().fold(Query::all().of_kinds(self.types), Query::with_tag);
        let query = self.stream.into_iter().fold(query, Query::in_stream);
        let query = self.stream_prefix.into_iter().fold(query, Query::in_streams);
        Ok(EventSource { scope: open_scope(host, &self.events)?, query })
    }
}

impl EventSource {
    /// Reads all events of `scope`.
    pub fn new(scope: &Scope) -> Self {
        Self { scope: scope.clone(), query: Query::all() }
    }

    /// Reads only the events that `query` selects. The audit does not count the others.
    pub fn query(self, query: Query) -> Self {
        Self { query, ..self }
    }

    /// Each history of the scope is a partition, because it may use the positions of an earlier one again.
    async fn read_histories(&self, feed: &Feed) -> Result<Infallible, Failure> {
        let (mut history, _) = History::newest(&feed.ledgers().await?, self.scope.name());
        loop {
            let partition = feed.assign(&history.name, Numbering::Log).await?;
            let start = match partition.resume() {
                None if !history.is_first() => {
                    self.scope.info().await.map_err(Failure::unavailable)?.head + 1
                }
                resume => resume.unwrap_or(1),
            };
            let (log, ledgers) = (Log::new(partition, start), feed.ledgers().await?);
            let earlier = Vec::from_iter(ledgers.into_iter().filter(|it| it.0 != history.name));
            let Err(error) = tokio::select! {
                biased;
                ended = self.read(&log, History::newest(&earlier, self.scope.name()).1) => ended,
                ended = self.report(&log) => ended,
            };
            if !matches!(error, EventError::HistoryChanged { .. }) {
                return Err(Failure::unavailable(error));
            }
            history = history.next();
            let end = log.next();
            let cause = format!(
                "the store has lost events that were read; partition {} starts at the head, so \
                 rewind it to read any events that have replaced them",
                history.name
            );
            log.lose_until(end + 1, &cause);
            log.partition.finish(if end > start { end } else { 0 });
        }
    }

    /// Passes over the first `events` if a restore has brought them back from the history of the ledger `earlier`.
    async fn pass_restored(
        &self,
        log: &Log,
        events: &[Event],
        earlier: &Ledger,
    ) -> Result<(), EventError> {
        // The last position below the floor is the hole that has ended that history.
        let is_settled =
            |it: &&Event| it.position() + 1 < earlier.floor && it.at() < earlier.updated_at;
        if let Some(last) = events.iter().take_while(is_settled).last()
            && self.scope.continues_above(earlier.floor).await?
        {
            log.pass_until(last.position() + 1);
        }
        Ok(())
    }

    async fn read(&self, log: &Log, earlier: Option<&Ledger>) -> Result<Infallible, EventError> {
        let mut follow = self.scope.follow(self.query.clone(), log.next().saturating_sub(1));
        let mut page = follow.check().await.map(|()| Vec::<Event>::new());
        loop {
            let events = match page {
                // The sinks have events that the scope has lost, and no other event gets their positions.
                Err(EventError::HistoryChanged { position, .. })
                    if self.scope.continues_above(position).await? =>
                {
                    Vec::new()
                }
                page => page?,
            };
            if let Some(earlier) = earlier {
                self.pass_restored(log, &events, earlier).await?;
            }
            // A restore or a copy may store the lost events again.
            let unread = events.iter().filter(|it| it.position() >= log.next());
            let messages = Vec::from_iter(unread.map(|it| (it.position(), message(it))));
            log.deliver(messages).await;
            page = follow.next_page().await;
        }
    }

    async fn report(&self, log: &Log) -> Result<Infallible, EventError> {
        loop {
            // The head would be a lag for ever if the newest events do not match.
            let after = log.next().saturating_sub(1);
            let page = self.scope.read(self.query.clone()).after(after).backward().limit(1).await?;
            let last = page.events.first().map_or(after, Event::position);
            let lag = self.scope.distance(log.next().saturating_sub(1), last).await?;
            log.partition.progress(Progress::new().end(last + 1).lag(lag));
            sleep(PROGRESS_EVERY).await;
        }
    }
}

impl Source for EventSource {
    fn describe(&self) -> Description {
        let target = match self.query == Query::all() {
            true => self.scope.name().to_owned(),
            false => format!("{} ({})", self.scope.name(), self.query),
        };
        let acknowledgement = "the ledger has the position; the event stays in the store; events \
            that are deleted before they are read are not noticed";
        Description::new("events", target, acknowledgement)
    }

    fn placement(&self) -> Placement {
        Placement::Leased(vec!["events".to_owned()])
    }

    fn run(&self, feed: Feed, mut acks: Acks) -> BoxFuture<'_, Result<(), Failure>> {
        Box::pin(async move {
            tokio::select! {
                biased;
                () = acks.closed() => Ok(()),
                Err(failure) = self.read_histories(&feed) => Err(failure),
            }
        })
    }
}

fn message(event: &Event) -> Message {
    let owned = |text: Option<&str>| text.map(str::to_owned);
    let headers = [
        ("event-type", Some(event.kind().to_owned())),
        ("event-schema", Some(event.schema().to_string())),
        ("event-time", Some(event.at().as_millis().to_string())),
        ("event-version", event.stream().map(|_| event.version().to_string())),
        ("event-causation", owned(event.causation())),
        ("event-correlation", owned(event.correlation())),
        ("event-metadata", owned(event.metadata())),
        ("event-subject", owned(event.subject())),
        ("event-forgotten", owned(event.is_forgotten().then_some("true"))),
        ("traceparent", event.trace().map(|trace| trace.to_string())),
    ];
    let tags = event.tags().map(|tag| ("event-tag", Some(tag.to_owned())));
    let headers = headers.into_iter().chain(tags).filter_map(|(name, value)| Some((name, value?)));
    let message = Message::new(Bytes::copy_from_slice(event.data())).with_id(event.id());
    let message = owned(event.stream()).into_iter().fold(message, Message::with_key);
    headers.fold(message, |message, (name, value)| message.with_header(name, value))
}
