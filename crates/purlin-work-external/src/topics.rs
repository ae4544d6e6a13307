//! Choreography: messages enqueue jobs or signal workflows, and jobs that end publish messages.

use std::time::Duration;

use futures_util::future::{BoxFuture, join_all};
use purlin_core::{Advice, Fnv1a};
use purlin_pubsub::{Delivery, Message, PubSub, Publication, SubscribeError, SubscribeOptions};
use purlin_work::{
    Work, WorkError,
    engine::{Command, JobEvent, JobRef, JobView, Json, Query, QueryResult, RefusalKind},
    workflow::keyed,
};
use serde_json::json;
use tokio::time::sleep;

use crate::json::{self, lookup, plain};

/// Messages with the same topic and the same value of this header count as one.
const KEY_HEADER: &str = "idempotency-key";
/// The messages or events that are handled together.
const BATCH_MAX: u16 = 256;
pub(crate) const RETRY_DELAY: Duration = Duration::from_millis(500);
const POLL_WITHIN: Duration = Duration::from_secs(60);

/// Turns each message of a topic into a job, a workflow or a signal.
///
/// ```no_run
/// # use purlin_work_external::Trigger;
/// # fn run(work: &purlin_work::Work, pubsub: &purlin_pubsub::PubSub) -> Result<(), purlin_pubsub::SubscribeError> {
/// tokio::spawn(Trigger::enqueue("orders/placed", "checkout").key("order").subscribe(work, pubsub)?);
/// tokio::spawn(Trigger::signal("orders/paid", "checkout", "paid", "order").subscribe(work, pubsub)?);
/// # Ok(()) }
/// ```
///
/// # Guarantees
/// At most once, like the topic. Run the same trigger on several nodes: if they share a store, a
/// message takes effect once, and is lost only if none of them receives and stores it. A publisher
/// can safely repeat a message that has the header `idempotency-key`.
///
/// # Limits
/// While the store is unavailable or the queue drains, messages wait in a subscription with the default bounds. Lost
/// and refused messages are logged, such as a signal for a workflow that does not exist yet.
#[derive(Debug, Clone)]
pub struct Trigger {
    pattern: String,
    pub(crate) kind: String,
    pub(crate) signal: Option<String>,
    key: Option<String>,
}

impl Trigger {
    /// Enqueues the job or workflow `kind`. The payload is its arguments: JSON, or else a string.
    #[must_use]
    pub fn enqueue(pattern: &str, kind: &str) -> Self {
        Self { pattern: pattern.to_owned(), kind: kind.to_owned(), signal: None, key: None }
    }

    /// Sends the payload as `signal` to the `workflow` whose key is the payload's `field`.
    #[must_use]
    pub fn signal(pattern: &str, workflow: &str, signal: &str, field: &str) -> Self {
        Self { signal: Some(signal.to_owned()), ..Self::enqueue(pattern, workflow).key(field) }
    }

    /// Takes the unique key of the job or workflow from a field of the payload, such as `order.id`.
    #[must_use]
    pub fn key(self, field: &str) -> Self {
        Self { key: Some(field.to_owned()), ..self }
    }

    /// Subscribes now, and returns the task that handles messages until the node stops.
    ///
    /// # Errors
    /// The pattern is invalid, or the node has too many subscriptions.
    pub fn subscribe(
        self,
        work: &Work,
        pubsub: &PubSub,
    ) -> Result<BoxFuture<'static, ()>, SubscribeError> {
        // Slowing publishers down would end the subscription during an outage of the store.
        let options = SubscribeOptions::new(purlin_pubsub::Overflow::DropOldest);
        let (mut subscription, work) =
            (pubsub.subscribe_with(&self.pattern, options)?, work.clone());
        Ok(Box::pin(async move {
            let (mut batch, topic) = (Vec::new(), &self.pattern);
            while subscription.recv_many(&mut batch, BATCH_MAX.into()).await > 0 {
                if let missed @ 1.. = batch.iter().map(Delivery::missed).sum::<u64>() {
                    tracing::warn!(topic, missed, "a trigger missed messages on this node");
                }
                let handled: Vec<_> = batch.iter().map(|it| self.handle(&work, it)).collect();
                let mut errors = join_all(handled).await.into_iter().filter_map(Result::err);
                if let Some(error) = errors.next() {
                    let count = errors.count() + 1;
                    tracing::warn!(topic, count, error, "a trigger dropped messages");
                }
                batch.clear();
            }
        }))
    }

    /// Returns the key in `bytes`, and the payload.
    pub(crate) fn read(&self, bytes: &[u8]) -> Result<(Option<String>, Json), String> {
        let text = str::from_utf8(bytes).map_err(|error| error.to_string())?;
        let payload = Json::from(json::from_text(text));
        let key = self.key.as_ref().map(|field| {
            let key = lookup(&payload, field).filter(|key| *key != "null").map(plain);
            key.ok_or_else(|| format!("the payload has no field {field}"))
        });
        Ok((key.transpose()?, payload))
    }

    async fn handle(&self, work: &Work, message: &Message) -> Result<(), String> {
        let ((key, payload), request) = (self.read(message.payload())?, self.request_key(message));
        loop {
            match self.store(work, &request, key.as_deref(), &payload).await {
                // The full inbox of one workflow must not block the signals for all others.
                Err(WorkError::Refused(why)) if self.signal.is_some() => return Err(why.message),
                // A draining queue accepts the job when it is resumed.
                Err(WorkError::Refused(why)) if why.kind == RefusalKind::Conflict => {
                    sleep(RETRY_DELAY).await
                }
                Err(error) if is_temporary(&error) => sleep(RETRY_DELAY).await,
                result => return result.map_err(|error| error.to_string()),
            }
        }
    }

    pub(crate) async fn store(
        &self,
        work: &Work,
        request: &str,
        key: Option<&str>,
        payload: &Json,
    ) -> Result<(), WorkError> {
        if let Some((name, key)) = self.signal.clone().zip(key) {
            let to = JobRef::Key { kind: self.kind.clone(), key: key.to_owned() };
            let (request, payload) = (request.to_owned(), payload.clone());
            return work.execute(Command::Signal { request, to, name, payload }).await.map(drop);
        }
        let job = work.job(&self.kind, payload);
        let job = if let Some(key) = key { keyed(job, key) } else { job };
        work.enqueue_once(request, vec![job]).await.map(drop)
    }

    /// Returns the same key on every node. A timestamp includes its publisher.
    fn request_key(&self, message: &Message) -> String {
        let [signal, key] = [&self.signal, &self.key].map(|it| it.as_deref().unwrap_or_default());
        let scope = [message.topic().as_str(), &self.kind, signal, key].join("\n");
        let id = message.headers().get(KEY_HEADER).map(str::to_owned);
        let id = id.unwrap_or_else(|| message.published_at().to_string());
        format!("topic/{:x}/{id}", Fnv1a::hash(scope.as_bytes()))
    }
}

/// Returns the task that publishes each job that ends, as JSON on `purlin/jobs/KIND/STATE`.
///
/// If the store `is_shared`, each node must run this task, and publishes to its own subscribers.
///
/// # Guarantees
/// At most once for each subscriber, and only after the ending is durable. A node skips the endings
/// from before its start, and those that the store drops while the node is cut off or behind.
pub fn publish_endings(work: &Work, pubsub: &PubSub, is_shared: bool) -> BoxFuture<'static, ()> {
    let (work, pubsub) = (work.clone(), pubsub.clone());
    let mut since_ms = work.clock().wall().as_millis();
    Box::pin(async move {
        let (mut after, mut published_ms) = (0, 0);
        loop {
            let Ok((cursor, endings)) =
                next_endings(&work, after, &mut since_ms, published_ms).await
            else {
                sleep(RETRY_DELAY).await;
                continue;
            };
            after = cursor;
            for (event, job) in endings {
                published_ms = event.at;
                let (topic, message) = announcement(&event, job.as_ref());
                let published = match is_shared {
                    true => {
                        let key = format!("{}.{}", event.at, event.number);
                        pubsub.publish_local(&topic, message.header(KEY_HEADER, &key))
                    }
                    false => pubsub.publish(&topic, message),
                };
                if let Err(error) = published {
                    tracing::warn!(job = event.id, %error, "cannot publish the ending of a job");
                }
            }
        }
    })
}

/// Waits for events. Returns the next cursor, and each ending with its job if that still exists.
async fn next_endings(
    work: &Work,
    after: u64,
    since_ms: &mut u64,
    published_ms: u64,
) -> Result<(u64, Vec<(JobEvent, Option<JobView>)>), WorkError> {
    let query = Query::Events { after: Some(after), limit: BATCH_MAX.into() };
    let QueryResult::Events(page) = work.poll(query, POLL_WITHIN).await? else {
        return Ok((after, Vec::new()));
    };
    if page.latest < after {
        // A replica that is behind has answered. Keeping the cursor avoids duplicates.
        sleep(RETRY_DELAY).await;
        let latest = work.query(Query::Events { after: None, limit: 1 }).await?;
        return Ok((
            if let QueryResult::Events(it) = latest { it.latest.min(after) } else { after },
            vec![],
        ));
    } else if page.gap && after > 0 {
        tracing::warn!(
            "this node fell behind or its store was recovered or restored: some endings of jobs may not be published"
        );
        // After a recovery or a restore, events that this node has published return with new numbers, also on later pages.
        *since_ms = (*since_ms).max(published_ms + 1);
    }
    let cursor = page.events.last().map_or(page.latest, |event| event.number);
    let events = page.events.into_iter().filter(|it| it.state.is_ended() && it.at >= *since_ms);
    let mut endings: Vec<_> = events.map(|event| (event, None)).collect();
    // Each node must derive the same idempotency key, also if it has not learned of a recovery yet.
    endings.iter_mut().for_each(|(event, _)| event.number -= page.offset);
    let mut ids: Vec<_> = endings.iter().map(|(event, _)| event.id).collect();
    while !ids.is_empty()
        && let QueryResult::Ended { jobs, .. } = work.query(Query::Ended(ids.clone())).await?
        && !jobs.is_empty()
    {
        for job in jobs {
            ids.retain(|id| *id != job.id);
            if let Some(ending) = endings.iter_mut().rfind(|(event, _)| event.id == job.id) {
                ending.1 = Some(job).filter(|job| job.state == ending.0.state);
            }
        }
    }
    // A job that is loaded from the history has another event, long after its end.
    endings.retain(|(event, job)| job.as_ref().is_none_or(|job| job.ended_at >= Some(event.at)));
    Ok((cursor, endings))
}

fn announcement(event: &JobEvent, job: Option<&JobView>) -> (String, Publication) {
    let body = json!({"id": event.id, "kind": event.kind, "state": event.state.to_string()});
    let mut body = body.to_string();
    if let Some(job) = job {
        let (key, error) = (json!(job.unique_key), json!(job.error));
        let [args, result] =
            [&*job.args, job.result.as_deref().unwrap_or("null")].map(json::from_text);
        body.pop();
        body += &format!(r#","key":{key},"args":{args},"result":{result},"error":{error}}}"#);
    }
    let topic = format!("purlin/jobs/{}/{}", event.kind, event.state);
    (topic, Publication::new(body).content_type("application/json"))
}

pub(crate) fn is_temporary(error: &WorkError) -> bool {
    !matches!(error.advice(), Advice::GiveUp | Advice::RetryElsewhere(_))
}
