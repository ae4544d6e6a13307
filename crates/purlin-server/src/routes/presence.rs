//! Routes to track, list and watch presences in topics.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use axum::{
    Json,
    extract::State,
    http::{HeaderMap, StatusCode, Uri},
    response::Response,
};
use purlin::names::{
    CountFeed, Cursor, DRAIN_LEAVE_DELAY, DistError, Event, Feed, FeedItem, FeedOptions,
};
use purlin_core::{Advice, Incarnation, Outcome};

use super::names::{cursor, cut, limit};
use crate::{
    app::App,
    input::{Params, decode_path},
    json::JsonObject,
    problem::{PresenceWriteErrors, Problem, ReadErrors},
    resume::{ResumeFrom, event_id, follow},
    shapes::{
        PresenceChange, PresenceCounts, PresenceDiff, PresenceEntry, PresencePage, PresenceReport,
        PresenceTopic, PresenceTracked, PresencesReport, RemovedReport,
    },
    sse::{Frames, Next, Source},
    state::absent,
};

const PREFIX: &str = "/v1/presence/";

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

/// Lists the topics that have presences, with their counts.
#[utoipa::path(
    get, path = "/v1/presence", tag = "presence", security((), ("token" = [])),
    params(
        ("prefix" = Option<String>, Query, description = "Only topics with this prefix; default: all"),
        ("after" = Option<String>, Query, description = "Cursor: the `next` value of the previous page"),
        ("limit" = Option<u32>, Query, description = "1 to 10,000, default 1,000"),
    ),
    responses((status = 200, body = PresencesReport), ReadErrors),
)]
pub(super) async fn topics(
    State(app): State<Arc<App>>,
    uri: Uri,
) -> Result<Json<PresencesReport>, Problem> {
    let params = Params::read(&uri, &["prefix", "after", "limit"])?;
    let limit = limit(&params)?;
    let prefix = params.get("prefix").unwrap_or_default();
    let presence = app.host.dist().presence();
    let mut found = presence.topics(prefix, params.get("after"), limit + 1);
    let next = cut(&mut found, limit).map(|(topic, _)| topic.to_string());
    let topics = found
        .into_iter()
        .map(|(topic, count)| PresenceTopic { topic: topic.to_string(), count: count as u64 })
        .collect();
    Ok(Json(PresencesReport { topics, next }))
}

/// Lists the presences in a topic, in this node's view. An unknown topic is empty.
#[utoipa::path(
    get, path = "/v1/presence/{topic}", tag = "presence", operation_id = "presence_list", security((), ("token" = [])),
    params(
        ("topic" = String, Path, description = "Slashes as %2F"),
        ("after" = Option<String>, Query, description = "Cursor: the `next` value of the previous page"),
        ("limit" = Option<u32>, Query, description = "1 to 10,000, default 1,000"),
    ),
    responses((status = 200, body = PresenceReport), ReadErrors),
)]
pub(super) async fn list(
    State(app): State<Arc<App>>,
    uri: Uri,
) -> Result<Json<PresenceReport>, Problem> {
    let params = Params::read(&uri, &["after", "limit"])?;
    let raw = uri.path().strip_prefix(PREFIX).expect("the router matched the prefix");
    let topic = decode_path("topic", raw)?;
    let limit = limit(&params)?;
    let after = cursor(params.get("after"))?;
    let presence = app.host.dist().presence();
    let mut found = presence.list(&topic, after.as_ref(), limit + 1);
    let next = cut(&mut found, limit).map(|last| Cursor::after(last).to_string());
    let entries = found.iter().map(|entry| PresenceEntry::from(&**entry)).collect();
    let count = presence.count(&topic) as u64;
    Ok(Json(PresenceReport { topic, count, entries, next }))
}

/// Lists the presences of one key in a topic.
#[utoipa::path(
    get, path = "/v1/presence/{topic}/{key}", tag = "presence", operation_id = "presence_get", security((), ("token" = [])),
    params(
        ("topic" = String, Path, description = "Slashes as %2F"),
        ("key" = String, Path, description = "Slashes may be literal or %2F"),
    ),
    responses((status = 200, body = PresenceReport), ReadErrors),
)]
pub(super) async fn get(
    State(app): State<Arc<App>>,
    uri: Uri,
) -> Result<Json<PresenceReport>, Problem> {
    Params::read(&uri, &[])?;
    let (topic, key) = topic_and_key(&uri)?;
    let presence = app.host.dist().presence();
    let found = presence.get(&topic, &key);
    if found.is_empty() {
        return Err(absent("key", &key));
    }
    let entries = found.iter().map(|entry| PresenceEntry::from(&**entry)).collect();
    let count = presence.count(&topic) as u64;
    Ok(Json(PresenceReport { topic, count, entries, next: None }))
}

/// Tracks a key in a topic for `ttl_ms`. Repeat the request before then to renew the presence.
///
/// The optional body is the metadata, a JSON object of strings. This node owns the presence, so
/// renew it on the same node. `session` distinguishes several presences of one key, such as a
/// user's devices.
#[utoipa::path(
    put, path = "/v1/presence/{topic}/{key}", tag = "presence", operation_id = "presence_put", security((), ("token" = [])),
    params(
        ("topic" = String, Path, description = "1 to 255 bytes; slashes as %2F"),
        ("key" = String, Path, description = "1 to 1,024 bytes; slashes may be literal or %2F"),
        ("session" = Option<String>, Query, description = "Distinguishes presences of one key; at most 255 bytes, default empty"),
        ("ttl_ms" = Option<u64>, Query, description = "100 to 86,400,000, default 30,000"),
    ),
    request_body(content = Option<BTreeMap<String, String>>, description = "At most 4 KiB of names and values", content_type = "application/json"),
    responses((status = 200, body = PresenceTracked), PresenceWriteErrors),
)]
pub(super) async fn put(
    State(app): State<Arc<App>>,
    uri: Uri,
    body: Option<JsonObject>,
) -> Result<Json<PresenceTracked>, Problem> {
    let params = Params::read(&uri, &["session", "ttl_ms"])?;
    let (topic, key) = topic_and_key(&uri)?;
    let ttl_ms = params.number("ttl_ms", &LEASE_MS)?.unwrap_or(LEASE_MS_DEFAULT);
    let metadata: BTreeMap<String, String> =
        body.unwrap_or_default().read("a JSON object of strings")?;
    let (session, lease) =
        (params.get("session").unwrap_or_default(), Duration::from_millis(ttl_ms));
    let metadata = metadata.into_iter().collect();
    let presence = app.host.dist().presence();
    let entry =
        presence.lease(&topic, &key, session, metadata, lease).map_err(|it| refused(&it))?;
    Ok(Json(PresenceTracked { entry: PresenceEntry::from(&*entry), expires_in_ms: ttl_ms }))
}

/// Removes the presence of a key and session from a topic, if this node owns it.
#[utoipa::path(
    delete, path = "/v1/presence/{topic}/{key}", tag = "presence", operation_id = "presence_remove", security((), ("token" = [])),
    params(
        ("topic" = String, Path, description = "Slashes as %2F"),
        ("key" = String, Path, description = "Slashes may be literal or %2F"),
        ("session" = Option<String>, Query, description = "The session given when the presence was tracked; default empty"),
    ),
    responses((status = 200, body = RemovedReport), PresenceWriteErrors),
)]
pub(super) async fn remove(
    State(app): State<Arc<App>>,
    uri: Uri,
) -> Result<Json<RemovedReport>, Problem> {
    let params = Params::read(&uri, &["session"])?;
    let (topic, key) = topic_and_key(&uri)?;
    let session = params.get("session").unwrap_or_default();
    let removed = app.host.dist().presence().release(&topic, &key, session);
    Ok(Json(RemovedReport { removed }))
}

/// Streams the presence changes of a topic. Events work as in `/v1/registry-watch`.
#[utoipa::path(
    get, path = "/v1/presence-watch", tag = "presence", operation_id = "presence_watch", security((), ("token" = [])),
    params(
        ("topic" = String, Query, description = "The topic"),
        ("Last-Event-ID" = Option<String>, Header, description = "The id of the last event seen"),
    ),
    responses(
        (status = 200, description = "Server-Sent Events", content_type = "text/event-stream", body = PresenceChange),
        ReadErrors,
    ),
)]
pub(super) async fn watch(
    State(app): State<Arc<App>>,
    uri: Uri,
    headers: HeaderMap,
) -> Result<Response, Problem> {
    let params = Params::read(&uri, &["topic"])?;
    let topic = topic_of(&params)?;
    let presence = app.host.dist().presence();
    let revision = presence.revision();
    follow(&app, &headers, revision..=revision, |after| presence.watch(topic, after), write)
}

/// Streams all presences of a topic in `page` events, then their changes in `diff` events.
///
/// Diffs may also arrive between pages, so none is missed. A client that reconnects to the same
/// node with `Last-Event-ID` receives the changes after that id. If the node no longer retains
/// them, or the id is from another node, the stream restarts with a `first` page. Leaves caused by
/// a drain are delayed by `calm_ms`, so that clients can reconnect to another node.
#[utoipa::path(
    get, path = "/v1/presence-sync", tag = "presence", security((), ("token" = [])),
    params(
        ("topic" = String, Query, description = "The topic"),
        ("calm_ms" = Option<u64>, Query, description = "Delay for leaves caused by a drain: 0 to 60,000, default 5,000"),
        ("Last-Event-ID" = Option<String>, Header, description = "The last id seen"),
    ),
    responses(
        (status = 200, description = "Server-Sent Events", content_type = "text/event-stream", body = PresencePage),
        ReadErrors,
    ),
)]
pub(super) async fn sync(
    State(app): State<Arc<App>>,
    uri: Uri,
    headers: HeaderMap,
) -> Result<Response, Problem> {
    let params = Params::read(&uri, &["topic", "calm_ms"])?;
    let topic = topic_of(&params)?;
    let calm_for =
        params.number("calm_ms", &LEAVE_DELAY_MS)?.map_or(DRAIN_LEAVE_DELAY, Duration::from_millis);
    let after = ResumeFrom::read(&app, &headers)?.seq();
    let stream = app.open_stream()?;
    let options = FeedOptions { page: SYNC_PAGE, calm_for };
    let feed = app.host.dist().presence().feed(topic, after, options);
    let me = app.host.id().incarnation;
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

/// Streams presence counts, in total and per node, for the topics that start with `prefix`. Sends
/// all topics first, then those that change. Individual presences are not sent.
///
/// A client that reconnects to the same node with `Last-Event-ID` receives the topics that changed
/// after that id.
#[utoipa::path(
    get, path = "/v1/presence-counts", tag = "presence", security((), ("token" = [])),
    params(
        ("prefix" = Option<String>, Query, description = "Only topics with this prefix; default: all"),
        ("every_ms" = Option<u64>, Query, description = "Minimum interval between events: 10 to 60,000, default 100"),
        ("Last-Event-ID" = Option<String>, Header, description = "The last id seen"),
    ),
    responses(
        (status = 200, description = "Server-Sent Events", content_type = "text/event-stream", body = PresenceCounts),
        ReadErrors,
    ),
)]
pub(super) async fn counts(
    State(app): State<Arc<App>>,
    uri: Uri,
    headers: HeaderMap,
) -> Result<Response, Problem> {
    let params = Params::read(&uri, &["prefix", "every_ms"])?;
    let prefix = params.get("prefix").unwrap_or_default();
    let every_ms = params.number("every_ms", &EVERY_MS)?.unwrap_or(EVERY_MS_DEFAULT);
    let after = ResumeFrom::read(&app, &headers)?.seq();
    let stream = app.open_stream()?;
    let every = Duration::from_millis(every_ms);
    let counts = app.host.dist().presence().watch_counts(prefix, after, every);
    let me = app.host.id().incarnation;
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

fn topic_and_key(uri: &Uri) -> Result<(String, String), Problem> {
    let raw = uri.path().strip_prefix(PREFIX).expect("the router matched the prefix");
    let (topic, key) = raw.split_once('/').expect("the router matched two segments");
    Ok((decode_path("topic", topic)?, decode_path("key", key)?))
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
