//! Publishes to a subject, and awaits the stream's acknowledgement of each message.

use std::{
    path::{Path, PathBuf},
    sync::Arc,
};

use async_nats::{PublishErrorKind, StatusCode, Subject};
use futures_util::StreamExt as _;
use purlin_pipeline_engine::{Batch, Batching, BoxFuture, Description, Failure, Sink};
use serde::Deserialize;
use tokio::sync::Mutex;

use super::{Link, SCHEMES, api::Outcome, check_subject, link::unavailable, message};
use crate::Connection;

/// The messages of one write that may await their acknowledgement.
const PENDING_MAX: usize = 2_000;
/// The server's codes for a message, and for headers, above the stream's limit.
const TOO_LARGE: [u32; 2] = [10_054, 10_097];

/// Writes to a subject of a stream of NATS JetStream.
///
/// ```
/// use purlin_connectors::{Connection, NatsSink};
///
/// let priced = NatsSink::new("orders.priced", Connection::url_file("nats.url"));
/// ```
#[derive(Debug, Clone, Deserialize)]
#[serde(deny_unknown_fields)]
#[must_use]
pub struct NatsSink {
    #[serde(rename = "nats")]
    subject: String,
    #[serde(flatten)]
    connection: Connection,
    credentials_file: Option<PathBuf>,
    #[serde(skip)]
    link: Arc<Mutex<Option<Link>>>,
}

impl NatsSink {
    /// Publishes to `subject`, which a stream must store.
    pub fn new(subject: impl Into<String>, connection: Connection) -> Self {
        Self { subject: subject.into(), connection, credentials_file: None, link: Arc::default() }
    }

    /// Authenticates with a user's `.creds` file, or a file with the seed of an NKey.
    pub fn credentials_file(self, path: impl Into<PathBuf>) -> Self {
        Self { credentials_file: Some(path.into()), ..self }
    }

    /// Resolves relative paths against `dir`. Reads no file.
    ///
    /// # Errors
    /// The option that is invalid.
    pub fn checked(self, dir: &Path) -> Result<Self, String> {
        self.check()?;
        let credentials_file = self.credentials_file.map(|path| dir.join(path));
        Ok(Self { connection: self.connection.checked(dir, SCHEMES)?, credentials_file, ..self })
    }

    fn check(&self) -> Result<(), String> {
        check_subject("the subject", &self.subject, &['*', '>'])
    }

    async fn link(&self, writer: &str) -> Result<Link, Failure> {
        self.check().map_err(Failure::unavailable)?;
        let (mut current, file) = (self.link.lock().await, self.credentials_file.as_deref());
        let link = match current.take().filter(Link::is_open) {
            Some(link) => link,
            None => Link::connect(&self.connection, file, writer, false).await?,
        };
        Ok(current.insert(link).clone())
    }

    async fn publish(&self, Link { client, .. }: &Link, batch: &Batch) -> Result<(), Failure> {
        // Each write has its own inbox, so that it cannot count the answers to an abandoned one.
        let (subject, inbox) = (Subject::from(&*self.subject), Subject::from(client.new_inbox()));
        let mut answers = client.subscribe(inbox.clone()).await.map_err(unavailable)?;
        for messages in batch.chunks(PENDING_MAX) {
            for message in messages {
                let headers = message::encode(message, batch.idempotency_key(message))?;
                let (subject, inbox) = (subject.clone(), inbox.clone());
                let payload = message.payload().clone();
                match client.publish_with_reply_and_headers(subject, inbox, headers, payload).await
                {
                    Err(error) if error.kind() == PublishErrorKind::MaxPayloadExceeded => {
                        return Err(Failure::rejected(unavailable(error)));
                    }
                    sent => sent.map_err(unavailable)?,
                }
            }
            for _ in messages {
                self.check_answer(
                    &answers.next().await.ok_or_else(|| unavailable("disconnected"))?,
                )?;
            }
        }
        Ok(())
    }

    fn check_answer(&self, answer: &async_nats::Message) -> Result<(), Failure> {
        let failed = |why: &str| unavailable(format!("subject {}: {why}", self.subject));
        match serde_json::from_slice(&answer.payload) {
            Ok(Outcome { error: None, seq: Some(_) }) => Ok(()),
            Ok(Outcome { error: Some(it), .. }) if TOO_LARGE.contains(&it.err_code) => {
                Err(Failure::rejected(failed(&it.description)))
            }
            Ok(Outcome { error: Some(it), .. }) => Err(failed(&it.description)),
            _ if answer.status == Some(StatusCode::NO_RESPONDERS) => {
                Err(failed("no stream stores it"))
            }
            _ => Err(failed("a subscriber that is not a stream has answered")),
        }
    }
}

impl Sink for NatsSink {
    fn describe(&self) -> Description {
        let meaning = "the stream has stored the message, on a majority if it has replicas; by default \
                       the server flushes up to two minutes later, so a power failure can lose it \
                       (nats-server#7564)";
        Description::new("nats", &self.subject, meaning)
    }

    fn batching(&self) -> Batching {
        let mut batching = Batching::default();
        batching.size = PENDING_MAX;
        batching
    }

    fn write(&self, batch: Batch) -> BoxFuture<'_, Result<(), Failure>> {
        Box::pin(async move {
            let link = self.link(batch.writer()).await?;
            link.run(self.publish(&link, &batch)).await
        })
    }
}
