//! Projections: subscriptions whose checkpoint commits with a read model.
//!
//! Each build of a read model is a generation, with the subscription `NAME@GENERATION`.
//!
//! - `control`: which generation is live, and which is being built
//! - `runner`: the task that builds and swaps generations, in any [`Sink`]
//! - `rows`: the sink in the scope
//! - `tables`, `database`: the sinks in tables and in the user's PostgreSQL, with their `checkpoint`

#[cfg(any(feature = "postgres", feature = "tables"))]
mod checkpoint;
mod control;
#[cfg(feature = "postgres")]
mod database;
mod rows;
mod runner;
#[cfg(feature = "tables")]
mod tables;

use std::time::Duration;

use purlin_core::backoff::Backoff;
use tokio::time::{sleep, timeout};

pub use self::rows::{ReadModel, Tx};
use crate::{
    Batch, Consumer, Event, EventError, HandlerError, Running, Scope, Subscription,
    backend::{Commit, Freshness},
};

/// The delays between the checks of [`Scope::seen_by`].
const SEEN_POLL: Backoff = Backoff::new(Duration::from_millis(2), Duration::from_millis(100));

/// Builds a read model from events. `#[purlin::projection]` implements it.
///
/// # Guarantees
/// The read model has each event exactly once, because its changes commit with the checkpoint. A
/// handler may run more than once, so it must have no effect outside its transaction. Forgotten events
/// are skipped.
pub trait Projection: Send + Sync + 'static {
    /// The stored name.
    const NAME: &'static str;
    /// The types of the events that it handles. An added type gives only later events, unless
    /// [`VERSION`](Self::VERSION) rises too. The events of a removed type wait until it rises, or until the type is
    /// [retired](crate::Consumer::retire).
    const TYPES: &'static [&'static str];
    /// The [`EventType::PATH`](crate::EventType::PATH) of each.
    #[doc(hidden)]
    const PATHS: &'static [Option<&'static str>] = &[];
    /// The version of the read model. A greater one is built beside the live one, and then replaces it.
    const VERSION: u32 = 1;
    /// The transaction: [`Tx`], a `Transaction` of tables, or sqlx's `PgConnection`.
    type Tx: Send;

    /// Sets the lanes, the batch size and what happens after a failure.
    fn options(subscription: Subscription) -> Subscription {
        subscription
    }

    /// Prepares an empty read model, once for each generation.
    fn setup(&self, _tx: &mut Self::Tx) -> impl Future<Output = Result<(), HandlerError>> + Send {
        async { Ok(()) }
    }

    /// Changes the read model for one event.
    fn apply(
        &self,
        tx: &mut Self::Tx,
        event: &Event,
    ) -> impl Future<Output = Result<(), HandlerError>> + Send;
}

/// The storage of the read models of one projection, together with its code.
trait Sink: Send + Sync + 'static {
    /// Creates the read model of `generation` if it does not exist. It is called on every node that
    /// starts to run the generation. The result is committed if this creates its subscription.
    fn prepare(
        &self,
        generation: u64,
        is_live: bool,
    ) -> impl Future<Output = Result<Commit, HandlerError>> + Send;

    /// Applies the events of `batch` that the read model lacks, and acknowledges it.
    fn handle(
        &self,
        generation: u64,
        batch: &Batch,
    ) -> impl Future<Output = Result<(), HandlerError>> + Send;

    /// Whether a restore has changed the read model since it was built.
    fn is_restored(&self) -> impl Future<Output = Result<bool, HandlerError>> + Send {
        async { Ok(false) }
    }

    /// Makes readers see `generation`. It may be called again, also by several nodes at once.
    fn swap(&self, generation: u64) -> impl Future<Output = Result<(), HandlerError>> + Send;
}

impl Scope {
    /// Runs `projection` on this node, with its read model in the scope. Run it on several nodes to
    /// survive the loss of one. Read it with [`Scope::read_model`].
    ///
    /// # Errors
    /// The options are invalid, or the back end did not answer. It is safe to repeat.
    pub async fn project<P: Projection<Tx = Tx>>(
        &self,
        projection: P,
    ) -> Result<Running, EventError> {
        runner::start::<P>(self, rows::RowSink { scope: self.clone(), projection }).await
    }

    /// Waits until the live read model of `P` has every event up to `position`. Returns `false` if it
    /// does not within this time. An event that `P` has parked or skipped counts as seen.
    pub async fn seen_by<P: Projection>(&self, position: u64, within: Duration) -> bool {
        self.seen(P::NAME, position, within).await
    }

    pub(crate) async fn seen(&self, name: &str, position: u64, within: Duration) -> bool {
        let check = async || {
            let Some(live) = self.control(name, Freshness::Monotonic).await?.0.live(name) else {
                return Ok(false);
            };
            Consumer::new(self, live).has_passed(position.min(u64::MAX - 1)).await
        };
        let seen = Box::pin(async {
            let mut backoff = SEEN_POLL;
            while check().await != Ok::<_, EventError>(true) {
                sleep(backoff.advance()).await;
            }
        });
        timeout(within, seen).await.is_ok()
    }
}
