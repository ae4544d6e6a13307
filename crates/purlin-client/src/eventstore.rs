//! The event store: appends with conditions, reads, and persistent subscriptions.
//!
//! ```no_run
//! use purlin_client::eventstore::{AppendRequest, EventFilter, EventInput};
//!
//! # async fn run(client: purlin_client::Client) -> Result<(), purlin_client::Error> {
//! let scope = client.event_store("default");
//! let query = [EventFilter::tag("email:ada@example.org")];
//! let page = scope.read(&query, 0).await?;
//! if page.events.is_empty() {
//!     let event = EventInput::new("Registered", r#"{"plan":"free"}"#).tag("email:ada@example.org");
//!     scope.append(&AppendRequest::new([event]).unless(query, page.position)).await?;
//! }
//! # Ok(())
//! # }
//! ```

use std::time::Duration;

use purlin_api::eventstore::{self as api, BatchAck, BatchFailure, ClaimedEvents};
pub use purlin_api::eventstore::{
    AppendReport, AppendRequest, EventFilter, EventInput, EventPage, EventSubscription, Expected,
    StoredEvent, SubscriptionDefinition,
};

use crate::{
    Client, Error, Request,
    request::not_json,
    stream::{ResumeScope, Watch},
};

/// One scope of the event store. A parameter `query` lists alternatives, and an empty one selects all
/// events.
#[derive(Debug, Clone)]
pub struct EventScope {
    client: Client,
    scope: String,
}

/// Events that a consumer has claimed. They are delivered again unless they are acknowledged in time.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct Batch {
    /// The events, in order. There is at least one.
    pub events: Vec<StoredEvent>,
    /// The number of the lane, from 0.
    pub lane: u32,
    /// The fencing token. Each later batch of the same lane has a greater one.
    pub token: u64,
    subscription: String,
    receipt: String,
}

impl Client {
    /// Returns a scope of the event store. `default` always exists, and a write creates any other.
    #[must_use]
    pub fn event_store(&self, scope: &str) -> EventScope {
        EventScope { client: self.clone(), scope: scope.to_owned() }
    }
}

impl EventScope {
    /// Appends all events of `request` or none. If each has an id, it is safe to repeat.
    ///
    /// # Errors
    /// A conflict has the [code](Error::code) `version_mismatch`, `condition_matched`, `id_reused` or
    /// `stream_deleted`.
    pub async fn append(&self, request: &AppendRequest) -> Result<AppendReport, Error> {
        self.client.call(api::Append::new(&self.scope), request).await
    }

    /// Reads one page of the events after the position `after`. Pass its `next` to continue.
    pub async fn read(&self, query: &[EventFilter], after: u64) -> Result<EventPage, Error> {
        self.client.call(api::Read::new(&self.scope).query(encode(query)?).after(after), ()).await
    }

    /// Streams the stored events after the position `after`, and then new ones. It resumes on any node.
    pub async fn follow(
        &self,
        query: &[EventFilter],
        after: u64,
    ) -> Result<Watch<StoredEvent>, Error> {
        let subscribe = api::Subscribe::new(&self.scope).query(encode(query)?).after(after);
        self.client.watch(Request::to(subscribe, ()), ResumeScope::AnyNode).await
    }

    /// Creates a persistent subscription, or replaces its definition. An existing one keeps its position.
    pub async fn subscribe(
        &self,
        subscription: &str,
        definition: &SubscriptionDefinition,
    ) -> Result<EventSubscription, Error> {
        self.client.call(api::PutSubscription::new(&self.scope, subscription), definition).await
    }

    /// Waits up to `within`, at most 5 minutes, for a batch of `subscription`, and claims it. The
    /// subscription's status shows `consumer` as the holder.
    pub async fn claim(
        &self,
        subscription: &str,
        consumer: &str,
        within: Duration,
    ) -> Result<Option<Batch>, Error> {
        let claim = api::Claim::new(&self.scope, subscription).consumer(consumer);
        let ClaimedEvents { events, receipt, lane, token, .. } =
            self.client.json(Request::to(claim, ()).wait(within)).await?;
        let (lane, token) = (lane.unwrap_or(0), token.unwrap_or(0));
        let subscription = subscription.to_owned();
        Ok(receipt.map(|receipt| Batch { events, lane, token, subscription, receipt }))
    }

    /// Moves the subscription past the events of `batch`.
    ///
    /// # Errors
    /// The code is `claim_ended` if the claim has expired, or the batch was already acknowledged.
    pub async fn ack(&self, batch: &Batch) -> Result<(), Error> {
        let mut ack = BatchAck::default();
        ack.receipt.clone_from(&batch.receipt);
        self.client.call(api::Ack::new(&self.scope, &batch.subscription), &ack).await
    }

    /// Reports that `batch` was not handled. Its events are delivered again, in smaller batches.
    ///
    /// # Errors
    /// As [`EventScope::ack`].
    pub async fn fail(&self, batch: &Batch, error: &str) -> Result<(), Error> {
        let mut failure = BatchFailure::default();
        (failure.receipt, failure.error) = (batch.receipt.clone(), error.to_owned());
        self.client.call(api::Fail::new(&self.scope, &batch.subscription), &failure).await
    }
}

fn encode(query: &[EventFilter]) -> Result<String, Error> {
    serde_json::to_string(query).map_err(not_json)
}
