//! Routes to track, list and watch presences in topics.

use std::{collections::BTreeMap, time::Duration};

use axum::{
    Json,
    extract::State,
    http::{HeaderMap, StatusCode},
    response::Response,
};
use purlin_api::{
    presence::{
        self as api, PresenceChange, PresenceCounts, PresenceDiff, PresenceEntry, PresencePage,
        PresenceReport, PresenceTopic, PresenceTracked, PresencesReport,
    },
    state::RemovedReport,
};
use purlin_core::{Advice, Incarnation, Outcome};
use purlin_handler::{
    Context, JsonObject, Module, Params, Problem,
    page::{cut, limit},
    problem::absent,
    resume::{ResumeFrom, event_id, follow},
    sse::{Frames, Next, Source},
};
use purlin_names::{
    CountFeed, Cursor, DRAIN_LEAVE_DELAY, DistError, Event, Feed, FeedItem, FeedOptions,
    NamesCapability,
};

use super::cursor;

/// The allowed range and the default of a lease's time to live.
const LEASE_MS: std::ops::RangeInclusive<u64> = 100..=24 * 3_600_000;
const LEASE_MS_DEFAULT: u64 = 30_000;

/// The number of presences per `page` event, small enough for proxy buffers.
const SYNC_PAGE: usize = 200;
/// The allowed delay for leaves caused by a drain.
const LEAVE_DELAY_MS: std::ops::RangeInclusive<u64> = 0..=60_000;
/// The allowed range and the default of the interval between `counts` events.
const EVERY_MS: std::ops::RangeInclusive<u64> = 10..=60_000;
const EVERY_MS_DEFAULT: u64 = 100;

pub(super) fn routes() -> Module {
    Module::new()
        .serve::<api::ListTopics, _>(topics)
        .serve::<api::List, _>(list)
        .serve::<api::Get, _>(get)
        .serve::<api::Track, _>(put)
        .serve::<api::Untrack, _>(remove)
        .serve::<api::Watch, _>(watch)
        .serve::<api::Synchronize, _>(sync)
        .serve::<api::WatchCounts, _>(counts)
        .with_schema::<PresenceDiff>()
}

async fn topics(
    State(context): State<Context>,
    params: Params,
) -> Result<Json<PresencesReport>, Problem> {
    let limit = limit(&params)?;
    let prefix = params.get("prefix").unwrap_or_default();
    let presence = context.host().service::<NamesCapability>().presence();
    let mut found = presence.topics(prefix, params.get("after"), limit + 1);
    let next = cut(&mut found, limit).map(|(topic, _)| topic.to_string());
    let topics = found
        .into_iter()
        .map(|(topic, count)| PresenceTopic { topic: topic.to_string(), count: count as u64 })
        .collect();
    Ok(Json(PresencesReport { topics, next }))
}

async fn list(
    State(context): State<Context>,
    params: Params,
) -> Result<Json<PresenceReport>, Problem> {
    let topic = params.path("topic")?;
    let limit = limit(&params)?;
    let after = cursor(params.get("after"))?;
    let presence = context.host().service::<NamesCapability>().presence();
    let mut found = presence.list(&topic, after.as_ref(), limit + 1);
    let next = cut(&mut found, limit).map(|last| Cursor::after(last).to_string());
    let entries = found.iter().map(|entry| PresenceEntry::from(&**entry)).collect();
    let count = presence.count(&topic) as u64;
    Ok(Json(PresenceReport { topic, count, entries, next }))
}

async fn get(
    State(context): State<Context>,
    params: Params,
) -> Result<Json<PresenceReport>, Problem> {
    let (topic, key) = topic_and_key(&params)?;
    let presence = context.host().service::<NamesCapability>().presence();
    let found = presence.get(&topic, &key);
    if found.is_empty() {
        return Err(absent("key", &key));
    }
    let entries = found.iter().map(|entry| PresenceEntry::from(&**entry)).collect();
    let count = presence.count(&topic) as u64;
    Ok(Json(PresenceReport { topic, count, entries, next: None }))
}

async fn put(
    State(context): State<Context>,
    params: Params,
    body: Option<JsonObject>,
) -> Result<Json<PresenceTracked>, Problem> {
    let (topic, key) = topic_and_key(&params)?;
    let ttl_ms = params.number("ttl_ms", &LEASE_MS)?.unwrap_or(LEASE_MS_DEFAULT);
    let metadata: BTreeMap<String, String> =
        body.unwrap_or_default().read("a JSON object of strings")?;
    let (session, lease) =
        (params.get("session").unwrap_or_default(), Duration::from_millis(ttl_ms));
    let metadata = metadata.into_iter().collect();
    let presence = context.host().service::<NamesCapability>().presence();
    let entry =
        presence.lease(&topic, &key, session, metadata, lease).map_err(|it| refused(&it))?;
    Ok(Json(PresenceTracked { entry: PresenceEntry::from(&*entry), expires_in_ms: ttl_ms }))
}

async fn remove(
    State(context): State<Context>,
    params: Params,
) -> Result<Json<RemovedReport>, Problem> {
    let (topic, key) = topic_and_key(&params)?;
    let session = params.get("session").unwrap_or_default();
    let removed =
        context.host().service::<NamesCapability>().presence().release(&topic, &key, session);
    Ok(Json(RemovedReport { removed }))
}

async fn watch(
    State(context): State<Context>,
    params: Params,
    headers: HeaderMap,
) -> Result<Response, Problem> {
    let topic = topic_of(&params)?;
    let presence = context.host().service::<NamesCapability>().presence();
    let revision = presence.revision();
    follow(
        &context,
        &headers,
        revision..=revision,
        |after| super::NameEvents(presence.watch(topic, after)),
        write,
    )
}

async fn sync(
    State(context): State<Context>,
    params: Params,
    headers: HeaderMap,
) -> Result<Response, Problem> {
    let topic = topic_of(&params)?;
    let calm_for =
        params.number("calm_ms", &LEAVE_DELAY_MS)?.map_or(DRAIN_LEAVE_DELAY, Duration::from_millis);
    let after = ResumeFrom::read(&context, &headers)?.seq();
    let stream = context.open_stream()?;
    let options = FeedOptions { page: SYNC_PAGE, calm_for };
    let feed = context.host().service::<NamesCapability>().presence().feed(topic, after, options);
    let me = context.host().id().incarnation;
    Ok(stream.respond(SyncSource { feed, me }))
}

/// The event source for one client of `/v1/presence-sync`.
struct SyncSource {
    feed: Feed,
    me: Incarnation,
}

impl SyncSource {
    fn write(&self, frames: &mut Frames, item: &FeedItem) {
        let id = self.feed.cursor().map(|seq| event_id(self.me, seq));
        match item {
            FeedItem::Page(page) => frames.json("page", id.as_deref(), &PresencePage::from(page)),
            FeedItem::Diff(diff) => frames.json("diff", id.as_deref(), &PresenceDiff::from(diff)),
        }
    }
}

impl Source for SyncSource {
    async fn fill(&mut self, frames: &mut Frames) -> Next {
        let item = self.feed.next().await;
        self.write(frames, &item);
        while !frames.is_full()
            && let Some(item) = self.feed.try_next()
        {
            self.write(frames, &item);
        }
        Next::More
    }
}

async fn counts(
    State(context): State<Context>,
    params: Params,
    headers: HeaderMap,
) -> Result<Response, Problem> {
    let prefix = params.get("prefix").unwrap_or_default();
    let every_ms = params.number("every_ms", &EVERY_MS)?.unwrap_or(EVERY_MS_DEFAULT);
    let after = ResumeFrom::read(&context, &headers)?.seq();
    let stream = context.open_stream()?;
    let every = Duration::from_millis(every_ms);
    let counts =
        context.host().service::<NamesCapability>().presence().watch_counts(prefix, after, every);
    let me = context.host().id().incarnation;
    Ok(stream.respond(CountsSource { counts, me }))
}

/// The event source for one client of `/v1/presence-counts`.
struct CountsSource {
    counts: CountFeed,
    me: Incarnation,
}

impl Source for CountsSource {
    async fn fill(&mut self, frames: &mut Frames) -> Next {
        let counted = self.counts.next().await;
        let id = self.counts.cursor().map(|seq| event_id(self.me, seq));
        frames.json("counts", id.as_deref(), &PresenceCounts::from(&counted));
        Next::More
    }
}

fn topic_of(params: &Params) -> Result<&str, Problem> {
    params.get("topic").ok_or_else(|| {
        let detail = "query parameter \"topic\" is required";
        Problem::bad_input("topic", "", "a topic", detail)
    })
}

fn write(frames: &mut Frames, id: &str, event: &Event) {
    frames.json("change", Some(id), &PresenceChange::from(event));
}

fn topic_and_key(params: &Params) -> Result<(String, String), Problem> {
    Ok((params.path("topic")?, params.path("key")?))
}

fn refused(error: &DistError) -> Problem {
    let problem = match error {
        DistError::TooMany { .. } => Problem::new(
            StatusCode::INSUFFICIENT_STORAGE,
            "too_many_presences",
            "Too many presences on this node",
            error.to_string(),
        ),
        DistError::TooManyOfKey { .. } => Problem::new(
            StatusCode::INSUFFICIENT_STORAGE,
            "too_many_presences_of_key",
            "Too many presences of this key in this topic",
            error.to_string(),
        ),
        DistError::State(_) => Problem::new(
            StatusCode::SERVICE_UNAVAILABLE,
            "not_now",
            "This node is temporarily unable to write",
            error.to_string(),
        ),
        _ => Problem::new(
            StatusCode::UNPROCESSABLE_ENTITY,
            "bad_input",
            "Invalid input",
            error.to_string(),
        ),
    };
    let advice = match error {
        DistError::TooMany { .. } => Advice::RetryElsewhere(None),
        error => error.advice(),
    };
    problem.with_outcome(Outcome::NotDone, &advice)
}
