//! Publish and subscribe over HTTP.

use std::{collections::BTreeMap, time::Duration};

use axum::{
    Json,
    body::Body,
    extract::State,
    http::{HeaderMap, StatusCode, header},
    response::Response,
};
use base64::{Engine as _, engine::general_purpose::STANDARD};
use bytes::Bytes;
use futures_util::StreamExt as _;
use purlin_access::{Role, Service};
use purlin_api::{
    streams::{End, LagReport},
    topics as api,
    topics::{PublishReport, StreamReport, TopicsReport},
};
use purlin_core::{Advice, Outcome};
use purlin_handler::{
    Caller, ClusterHost, Context, Module, Params, Problem,
    input::{incomplete_body, media_type, read_body, refuse_encoded},
    sse::{Frames, Next, Source},
    trace_headers::TraceHeaders,
};
use purlin_pubsub::{
    Closed, Delivery, Overflow, Pattern, PubSubCapability, Publication, PublishError, Published,
    SubscribeOptions, Subscription, TopicError, TopicHandle,
};
use serde::Serialize;

use crate::lines::LineSplitter;

/// Media types whose bodies are split into one message per line.
const LINES: [&str; 2] = ["text/x-lines", "application/x-ndjson"];

/// The default number of messages buffered per client.
const BUFFER_DEFAULT: u32 = 1024;

/// The largest buffer, in messages, that a client may request.
const BUFFER_MAX: u32 = 65_536;

/// The maximum number of bytes buffered per client. An empty buffer still accepts one larger
/// message.
const BUFFER_BYTES_MAX: usize = 4 << 20;

/// How long one message waits for subscribers that push back.
const MESSAGE_WITHIN: Duration = Duration::from_secs(5);

/// How long one line waits for subscribers that push back. It exceeds the push-back timeout, so a
/// stalled subscription is closed first and the line still reaches the other subscribers.
const LINE_WITHIN: Duration = Duration::from_secs(30);

/// How long a new stream waits for its subscription to reach the other nodes. It exceeds the time
/// to resend a lost announcement and the time to declare an unresponsive member down.
const PROPAGATE_WITHIN: Duration = Duration::from_secs(5);

/// The topics that report ended jobs, with their arguments and results.
const JOB_ENDINGS: &str = "purlin/jobs/";

pub(super) fn routes() -> Module {
    Module::new()
        .serve::<api::List, _>(list)
        .serve::<api::Publish, _>(publish)
        .serve::<api::Subscribe, _>(stream)
}

async fn list(
    State(context): State<Context>,
    caller: Caller,
) -> Result<Json<TopicsReport>, Problem> {
    let mut report = crate::topics_report(context.host().service::<PubSubCapability>());
    if !caller.covers(Service::Jobs) {
        report.topics.retain(|it| !it.topic.starts_with(JOB_ENDINGS));
        report.rate_per_s = report.topics.iter().map(|it| it.rate_per_s).sum();
    }
    Ok(Json(report))
}

async fn publish(
    State(context): State<Context>,
    caller: Caller,
    params: Params,
    headers: HeaderMap,
    body: Body,
) -> Result<Json<PublishReport>, Problem> {
    let text = params.path("topic")?;
    let topic = context
        .host()
        .service::<PubSubCapability>()
        .topic(&text)
        .map_err(|error| bad_topic("topic", &text, &error))?;
    check_job_topics(&caller, &text)?;
    // Triggers rely on these topics. Release 0.1.0 allowed them, so they are reserved only where jobs are used.
    if topic.topic().as_str().starts_with(JOB_ENDINGS) && may_use_jobs(context.host()).await {
        let detail = format!("only nodes publish under {JOB_ENDINGS}: choose another topic");
        return Err(Problem::bad_input("topic", &text, "a topic that is not reserved", detail));
    }
    refuse_encoded(&headers)?;
    let media = media_type(&headers);
    let is_split = match params.get("split") {
        None => media.as_deref().is_some_and(|media| LINES.contains(&media)),
        Some("lines") => true,
        Some(other) => {
            return Err(Problem::bad_input(
                "split",
                other,
                "lines",
                format!("split must be lines, not {other:?}"),
            ));
        }
    };
    let stamp = MessageMetadata {
        content_type: payload_type(&headers, media.as_deref(), is_split),
        key: params.get("key"),
        trace_headers: TraceHeaders::read(&headers),
    };
    if is_split {
        return publish_lines(&context, &topic, &stamp, body).await.map(Json);
    }
    let payload =
        read_body("the message", body, context.message_bytes_max(), context.body_within()).await?;
    let mut counts = PublishCounts::default();
    counts.publish(&topic, stamp.on(payload), MESSAGE_WITHIN).await?;
    Ok(Json(counts.report(&topic)))
}

#[cfg(feature = "work")]
async fn may_use_jobs(node: &ClusterHost) -> bool {
    node.service::<purlin_work::WorkCapability>().if_used().await.is_some()
}

#[cfg(not(feature = "work"))]
fn may_use_jobs(node: &ClusterHost) -> std::future::Ready<bool> {
    std::future::ready(node.declarations().any(|it| it.name == "work"))
}

/// Requires the grant `jobs` for a topic or pattern that names the endings of jobs.
fn check_job_topics(caller: &Caller, text: &str) -> Result<(), Problem> {
    if text.starts_with(JOB_ENDINGS) { caller.require(Service::Jobs, "") } else { Ok(()) }
}

/// The metadata attached to every message of one request.
struct MessageMetadata<'a> {
    content_type: Option<&'a str>,
    key: Option<&'a str>,
    trace_headers: TraceHeaders,
}

impl MessageMetadata<'_> {
    fn on(&self, payload: Bytes) -> Publication {
        let publication = Publication::new(payload);
        let publication = match self.content_type {
            Some(media) => publication.content_type(media),
            None => publication,
        };
        let publication = match self.key {
            Some(key) => publication.key(key),
            None => publication,
        };
        self.trace_headers.on(publication)
    }
}

/// Returns the content type to pass on, if any. The form type is dropped because clients such as
/// curl send it by default.
fn payload_type<'a>(
    headers: &'a HeaderMap,
    media: Option<&str>,
    is_split: bool,
) -> Option<&'a str> {
    match media {
        None
        | Some("application/x-www-form-urlencoded" | "application/octet-stream" | "text/x-lines") => {
            None
        }
        Some("application/x-ndjson") if is_split => Some("application/json"),
        Some(_) => headers.get(header::CONTENT_TYPE)?.to_str().ok(),
    }
}

/// Streams a body and publishes its lines in order. The next chunk is read only after all lines of
/// the current one are published, so a slow subscriber slows the client through TCP.
async fn publish_lines(
    context: &Context,
    topic: &TopicHandle,
    stamp: &MessageMetadata<'_>,
    body: Body,
) -> Result<PublishReport, Problem> {
    let mut counts = PublishCounts::default();
    let mut splitter = LineSplitter::new(context.message_bytes_max());
    let mut lines = Vec::new();
    let mut chunks = body.into_data_stream();
    loop {
        let chunk = tokio::select! {
            // Check shutdown first, so that a client that never pauses cannot delay it.
            biased;
            () = context.closing().cancelled() => return Err(stopping(counts.published)),
            chunk = chunks.next() => chunk,
        };
        let split = match chunk {
            Some(Ok(chunk)) => splitter.feed(chunk, &mut lines),
            Some(Err(_broken)) => {
                return Err(incomplete_body(
                    "the connection broke before the end of the body".to_owned(),
                )
                .with_published(counts.published));
            }
            None => break,
        };
        for line in lines.drain(..) {
            counts.publish(topic, stamp.on(line), LINE_WITHIN).await?;
        }
        split.map_err(|_too_long| {
            let line = format!("line {}", counts.published + 1);
            Problem::too_large(&line, context.message_bytes_max()).with_published(counts.published)
        })?;
    }
    if let Some(last) = splitter.last() {
        counts.publish(topic, stamp.on(last), LINE_WITHIN).await?;
    }
    Ok(counts.report(topic))
}

fn stopping(published: u64) -> Problem {
    let detail = format!("the node is stopping; {published} lines were published");
    Problem::new(StatusCode::SERVICE_UNAVAILABLE, "stopping", "This node is stopping", detail)
        .with_outcome(Outcome::NotDone, &Advice::RetryElsewhere(None))
        .with_published(published)
}

/// Counts what one request has published.
#[derive(Debug, Default)]
struct PublishCounts {
    published: u64,
    bytes: u64,
    local_subscribers: u64,
    remote_nodes: u64,
    undelivered: u64,
}

impl PublishCounts {
    /// Publishes one message, waiting for push-back up to `within`.
    async fn publish(
        &mut self,
        topic: &TopicHandle,
        publication: Publication,
        within: Duration,
    ) -> Result<(), Problem> {
        let bytes = publication.payload().len() as u64;
        match topic.publish_within(publication, within).await {
            Ok(sent) => self.count(bytes, &sent),
            // Subscribers that stayed full until the timeout miss this message, as the error
            // reports.
            Err(error) => return Err(refused(&error).with_published(self.published)),
        }
        Ok(())
    }

    fn count(&mut self, bytes: u64, sent: &Published) {
        self.published += 1;
        self.bytes += bytes;
        self.local_subscribers = sent.subscribers as u64;
        self.remote_nodes = sent.nodes as u64;
        self.undelivered += u64::from(sent.unreachable > 0);
    }

    fn report(self, topic: &TopicHandle) -> PublishReport {
        let plural = |count: u64| if count == 1 { "" } else { "s" };
        let recipients = match (self.local_subscribers, self.remote_nodes) {
            (0, 0) => "no subscribers".to_owned(),
            (local, 0) => format!("{local} subscriber{} here", plural(local)),
            (0, remote) => format!("subscribers on {remote} other node{}", plural(remote)),
            (local, remote) => {
                format!(
                    "{local} subscriber{} here, {remote} other node{}",
                    plural(local),
                    plural(remote)
                )
            }
        };
        PublishReport {
            topic: topic.topic().as_str().to_owned(),
            published: self.published,
            bytes: self.bytes,
            local_subscribers: self.local_subscribers,
            remote_nodes: self.remote_nodes,
            undelivered: self.undelivered,
            summary: format!(
                "published {} message{}; {recipients}",
                self.published,
                plural(self.published)
            ),
        }
    }
}

fn refused(error: &PublishError) -> Problem {
    let problem = match error {
        PublishError::TooLarge { limit, .. } => Problem::too_large("the message", *limit),
        PublishError::Full { .. } => Problem::new(
            StatusCode::SERVICE_UNAVAILABLE,
            "subscribers_full",
            "Subscriber queues stayed full until the timeout",
            error.to_string(),
        ),
        PublishError::ShutDown | PublishError::NotAPeer(_) => Problem::new(
            StatusCode::SERVICE_UNAVAILABLE,
            "stopping",
            "This node is stopping",
            error.to_string(),
        ),
        PublishError::Headers(_) | PublishError::Topic(_) | PublishError::Encode { .. } | _ => {
            Problem::new(
                StatusCode::UNPROCESSABLE_ENTITY,
                "bad_input",
                "Invalid input",
                error.to_string(),
            )
        }
    };
    problem.with_outcome(error.outcome(), &error.advice())
}

async fn stream(
    State(context): State<Context>,
    caller: Caller,
    params: Params,
) -> Result<Response, Problem> {
    let text = params.path("pattern")?;
    Pattern::parse(&text).map_err(|error| bad_topic("pattern", &text, &error))?;
    check_job_topics(&caller, &text)?;
    let default = if caller.has_role(Role::Operate) { "push-back" } else { "drop-oldest" };
    let policy = params.get("policy").unwrap_or(default);
    if policy == "push-back" {
        caller.require_role(Role::Operate, "the policy push-back, which slows publishers,")?;
    }
    let overflow = overflow(policy)?;
    let buffer = params.number("buffer", &(1..=BUFFER_MAX))?.unwrap_or(BUFFER_DEFAULT);
    let mut stream = context.open_stream()?;
    let options = SubscribeOptions::new(overflow)
        .messages_max(usize::try_from(buffer).expect("a buffer is at most 65536"))
        .bytes_max(BUFFER_BYTES_MAX)
        .metadata("http stream");
    let subscription =
        context.host().service::<PubSubCapability>().subscribe_with(&text, options).map_err(
            |error| {
                Problem::new(
                    StatusCode::SERVICE_UNAVAILABLE,
                    "not_subscribed",
                    "This node refused the subscription",
                    error.to_string(),
                )
                .with_outcome(error.outcome(), &error.advice())
            },
        )?;
    // A client that has the response head expects to receive later messages from any node.
    let everywhere = subscription.propagated(PROPAGATE_WITHIN).await;
    let ready = StreamReport { pattern: text, policy: policy.to_owned(), buffer, everywhere };
    stream.frames.json("ready", None, &ready);
    let source = TopicSource { subscription, shows_jobs: caller.covers(Service::Jobs) };
    Ok(stream.respond(source))
}

fn overflow(policy: &str) -> Result<Overflow, Problem> {
    match policy {
        "push-back" => Ok(Overflow::push_back()),
        "drop-oldest" => Ok(Overflow::DropOldest),
        "conflate" => Ok(Overflow::ConflateByKey),
        "disconnect" => Ok(Overflow::Disconnect),
        other => {
            let bound = "push-back, drop-oldest, conflate or disconnect";
            Err(Problem::bad_input(
                "policy",
                other,
                bound,
                format!("policy must be {bound}, not {other:?}"),
            ))
        }
    }
}

fn bad_topic(field: &str, text: &str, error: &TopicError) -> Problem {
    let bound = match field {
        "topic" => "1 to 255 bytes, levels separated by /, no wildcards, no white space",
        _ => {
            "1 to 255 bytes, levels separated by /, * for one level, ** at the end, no white space"
        }
    };
    Problem::bad_input(field, text, bound, error.to_string())
}

struct TopicSource {
    subscription: Subscription,
    /// False if the endings of jobs, which a wildcard may match, must be left out.
    shows_jobs: bool,
}

impl TopicSource {
    fn write(&self, frames: &mut Frames, delivery: &Delivery) {
        if delivery.missed() > 0 {
            frames.json("lag", None, &LagReport { missed: delivery.missed() });
        }
        if self.shows_jobs || !delivery.topic().as_str().starts_with(JOB_ENDINGS) {
            crate::encoded::append(frames, delivery, encode_message);
        }
    }
}

impl Source for TopicSource {
    async fn fill(&mut self, frames: &mut Frames) -> Next {
        loop {
            match self.subscription.recv_or_gap().await {
                Ok(Some(first)) => self.write(frames, &first),
                Ok(None) => return Next::Ended(end_of(self.subscription.closed())),
                Err(missed) => frames.json("lag", None, &LagReport { missed }),
            }
            if !frames.is_empty() {
                break;
            }
        }
        // Batch queued messages, up to one chunk. The next chunk is requested only when the
        // connection is writable. Until then messages stay queued under the overflow policy.
        while !frames.is_full() {
            match self.subscription.try_recv() {
                Some(delivery) => self.write(frames, &delivery),
                None => break,
            }
        }
        Next::More
    }
}

fn end_of(closed: Option<Closed>) -> End {
    match closed {
        Some(reason @ (Closed::Overflow { .. } | Closed::Stalled(_))) => {
            End::new("slow", reason.to_string())
        }
        Some(reason) => End::new("closed", reason.to_string()),
        None => End::finished(),
    }
}

/// A borrowed form of [`purlin_api::topics::MessageReport`] that avoids copying the payload. A test
/// checks that both serialize identically.
#[derive(Serialize)]
struct MessageLine<'a> {
    topic: &'a str,
    #[serde(skip_serializing_if = "Option::is_none")]
    payload: Option<&'a str>,
    #[serde(skip_serializing_if = "Option::is_none")]
    payload_base64: Option<String>,
    publisher: &'a str,
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    headers: BTreeMap<&'a str, &'a str>,
}

fn encode_message(frames: &mut Frames, delivery: &purlin_pubsub::Message) {
    let payload = std::str::from_utf8(delivery.payload()).ok();
    let line = MessageLine {
        topic: delivery.topic().as_str(),
        payload,
        payload_base64: payload.is_none().then(|| STANDARD.encode(delivery.payload())),
        publisher: &delivery.publisher().to_string(),
        headers: delivery.headers().iter().collect(),
    };
    frames.json("message", None, &line);
}

#[cfg(test)]
mod tests {
    use super::*;
    use purlin_api::topics::MessageReport;

    #[test]
    fn the_borrowed_message_serializes_like_its_schema() {
        for (payload, payload_base64) in [(Some("a\nb"), None), (None, Some("/w==".to_owned()))] {
            let line = MessageLine {
                topic: "a/b",
                payload,
                payload_base64: payload_base64.clone(),
                publisher: "n1@1",
                headers: BTreeMap::from([("key", "k")]),
            };
            let report: MessageReport =
                serde_json::from_str(&serde_json::to_string(&line).unwrap()).unwrap();
            assert_eq!(report.payload.as_deref(), payload);
            assert_eq!(report.payload_base64, payload_base64);
            assert_eq!(
                serde_json::to_value(&report).unwrap(),
                serde_json::to_value(&line).unwrap()
            );
        }
    }
}
