//! What a connector implements to write messages.

use std::{ops::Deref, sync::Arc, time::Duration};

use crate::{BoxFuture, Description, Failure, Message};

/// A destination of messages.
pub trait Sink: Send + Sync + 'static {
    /// Says where the sink writes, and what its success means. It must not contain a secret.
    fn describe(&self) -> Description;

    /// Returns the batching that suits this sink. A [`Route`](crate::Route) can change it.
    fn batching(&self) -> Batching {
        Batching::default()
    }

    /// Writes `batch` in order, and succeeds only when the destination has accepted all of it. It connects
    /// when necessary, and reads its credentials again each time it connects.
    ///
    /// # Errors
    /// [`Failure::unavailable`] repeats the batch. [`Failure::rejected`] splits it until the message at
    /// fault is alone, which repeats any part that was written.
    ///
    /// # Cancel safety
    /// The future is dropped at its timeout. The next call must work.
    fn write(&self, batch: Batch) -> BoxFuture<'_, Result<(), Failure>>;
}

impl<S: Sink + ?Sized> Sink for Arc<S> {
    fn describe(&self) -> Description {
        (**self).describe()
    }

    fn batching(&self) -> Batching {
        (**self).batching()
    }

    fn write(&self, batch: Batch) -> BoxFuture<'_, Result<(), Failure>> {
        (**self).write(batch)
    }
}

/// The messages of one write. It is never empty.
#[derive(Debug, Clone)]
pub struct Batch {
    writer: Arc<str>,
    messages: Vec<Message>,
}

impl Batch {
    /// Creates a batch. `writer` is `PIPELINE/SINK`.
    #[must_use]
    pub fn new(writer: impl Into<Arc<str>>, messages: Vec<Message>) -> Self {
        Self { writer: writer.into(), messages }
    }

    /// Returns `PIPELINE/SINK`.
    #[must_use]
    pub fn writer(&self) -> &str {
        &self.writer
    }

    /// Returns the key by which the destination can drop a repeated write of `message`, if it has an
    /// [identity](Message::identity).
    #[must_use]
    pub fn idempotency_key(&self, message: &Message) -> Option<String> {
        Some(format!("{}/{}", self.writer, message.identity()?))
    }
}

impl Deref for Batch {
    type Target = [Message];

    fn deref(&self) -> &[Message] {
        &self.messages
    }
}

/// When a batch is written.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub struct Batching {
    /// The most messages. Default 500.
    pub size: usize,
    /// The most bytes, unless one message has more. Default 1 MiB.
    pub bytes: usize,
    /// How long the first message waits for others. By default it waits only while the sink is busy.
    pub within: Duration,
    /// The writes that may run at once. Those of one lane or batch key never do. Default 1.
    pub at_once: usize,
    /// The time after which a write is abandoned and repeated. Default 30 s.
    pub timeout: Duration,
}

impl Default for Batching {
    fn default() -> Self {
        let timeout = Duration::from_secs(30);
        Self { size: 500, bytes: 1 << 20, within: Duration::ZERO, at_once: 1, timeout }
    }
}
