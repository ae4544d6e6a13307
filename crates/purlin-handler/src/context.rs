//! The state that all handlers of a server share.

use std::{sync::Arc, time::Duration};

use axum::http::{Extensions, StatusCode};
use futures_util::FutureExt as _;
use parking_lot::Mutex;
use purlin_core::{Advice, Outcome, WallTime};
use purlin_endpoint::Declaration;
use tokio::time::timeout;
use tokio_util::sync::CancellationToken;

use crate::{
    ClusterHost, Problem,
    input::Query,
    limits::HandlerLimits,
    origins::WriterNames,
    sse::{EventStream, Source, UntilCutOff},
};

/// How long the store of a stream has to reply while the node misses members. It covers several elections.
const READ_WITHIN: Duration = Duration::from_secs(2);
/// The same for a long poll, which must end within 5 s although its first check comes after up to 3.5 s.
const POLL_READ_WITHIN: Duration = Duration::from_millis(1_400);

/// The state of the handlers of Purlin's own fronts.
#[derive(Debug, Clone)]
pub struct Context(Arc<Shared>, Arc<Mutex<CutOff>>);

/// The tokens that are cancelled while the node is cut off. Their references count the waiting requests.
#[derive(Debug, Default)]
struct CutOff {
    /// Cancelled when the node loses the majority.
    began: Arc<CancellationToken>,
    /// Also cancelled at each later check.
    lasts: Arc<CancellationToken>,
    /// Also cancelled at each check while the node misses the majority of a shard, or has a failed link.
    any_group: Arc<CancellationToken>,
}

/// What a server gives to its handlers.
#[derive(Debug)]
pub struct Shared {
    pub host: ClusterHost,
    pub limits: Arc<HandlerLimits>,
    pub origins: WriterNames,
    /// Cancelled when the server stops.
    pub closing: CancellationToken,
    pub message_bytes_max: usize,
    /// Whether the server has an admin token.
    pub has_token: bool,
}

#[doc(hidden)]
impl Context {
    #[must_use]
    pub fn new(shared: Shared) -> Self {
        Self(Arc::new(shared), Arc::default())
    }

    #[must_use]
    pub fn host(&self) -> &ClusterHost {
        &self.0.host
    }

    #[must_use]
    pub fn wall(&self) -> WallTime {
        self.0.host.clock().wall()
    }

    /// The map from the node tags in stored writes to node names.
    #[must_use]
    pub fn origins(&self) -> &WriterNames {
        &self.0.origins
    }

    #[must_use]
    pub fn closing(&self) -> &CancellationToken {
        &self.0.closing
    }

    #[must_use]
    pub fn message_bytes_max(&self) -> usize {
        self.0.message_bytes_max
    }

    #[must_use]
    pub fn has_token(&self) -> bool {
        self.0.has_token
    }

    #[must_use]
    pub fn body_within(&self) -> Duration {
        self.0.limits.body_within()
    }

    /// Opens an event stream, or returns 503 at the limit.
    pub fn open_stream(&self) -> Result<EventStream, Problem> {
        EventStream::open(&self.0.limits, &self.0.closing)
    }

    /// As [`Context::open_stream`], for a stream that follows a Raft group. It ends when this node is
    /// cut off from the majority, because it would look open and deliver nothing.
    pub fn open_group_stream(&self) -> Result<EventStream, Problem> {
        Ok(self.open_stream()?.until_cut_off(Arc::clone(&self.1.lock().began)))
    }

    /// As [`Context::open_group_stream`] for the group `main`. It also ends if it opens on a node that is
    /// already cut off.
    pub fn open_main_stream(&self) -> Result<EventStream, Problem> {
        Ok(self.open_stream()?.until_cut_off(Arc::clone(&self.1.lock().lasts)))
    }

    /// Ends `source` if this node may be cut off from any group, and `read` then fails. A store's voters and
    /// its leader can differ from those of `main`.
    pub fn while_readable<S, R, F>(&self, source: S, read: R) -> impl Source + use<S, R, F>
    where
        S: Source,
        R: Fn() -> F + Send + 'static,
        F: Future<Output = bool> + Send,
    {
        let context = self.clone();
        let cut_off = async move {
            loop {
                context.next_check().await;
                if timeout(READ_WITHIN, Box::pin(read())).await != Ok(true) {
                    return;
                }
            }
        };
        UntilCutOff { source, cut_off: Box::pin(cut_off) }
    }

    async fn next_check(&self) {
        let token = Arc::clone(&self.1.lock().any_group);
        // Polling a token takes its lock, so each request has its own.
        token.child_token().cancelled().await;
    }

    /// Waits for `waiting`, or returns `None` if the server stops. While this node is cut off, `read` is
    /// repeated, and its error ends the wait. The store may have another majority, or be a database.
    pub async fn long_poll<T, F: Future<Output = Result<(), Problem>>>(
        &self,
        waiting: impl Future<Output = T>,
        read: impl Fn() -> F,
    ) -> Result<Option<T>, Problem> {
        let read =
            || timeout(POLL_READ_WITHIN, read()).map(|it| it.unwrap_or_else(|_| Err(no_reply())));
        self.unless_cut_off(self.0.closing.run_until_cancelled(waiting), read).await
    }

    /// As [`Context::long_poll`], but continues while the server stops.
    #[doc(hidden)]
    pub async fn unless_cut_off<T, F: Future<Output = Result<(), Problem>>>(
        &self,
        waiting: impl Future<Output = T>,
        read: impl Fn() -> F,
    ) -> Result<T, Problem> {
        let is_lost = async {
            loop {
                self.next_check().await;
                if let Err(problem) = Box::pin(read()).await {
                    return problem;
                }
            }
        };
        tokio::select! {
            biased;
            result = waiting => Ok(result),
            problem = is_lost => Err(problem),
        }
    }

    /// Whether a stream or a long poll must learn that this node is cut off.
    #[must_use]
    pub fn has_group_streams(&self) -> bool {
        let tokens = self.1.lock();
        [&tokens.began, &tokens.lasts, &tokens.any_group].iter().any(|it| Arc::strong_count(it) > 1)
    }

    /// Makes each long poll, and each source from [`Context::while_readable`], read its store.
    pub fn check_stores(&self) {
        std::mem::take(&mut self.1.lock().any_group).cancel();
    }

    /// Ends the streams that need a majority. `is_new` is false if the last check had the same result.
    pub fn end_group_streams(&self, is_new: bool) {
        let mut tokens = self.1.lock();
        std::mem::take(&mut tokens.lasts).cancel();
        if is_new {
            std::mem::take(&mut tokens.began).cancel();
        }
    }
}

fn no_reply() -> Problem {
    let detail = "this node has lost contact with the store: repeat the request on another node";
    Problem::new(StatusCode::SERVICE_UNAVAILABLE, "no_quorum", "The store does not reply", detail)
        .with_outcome(Outcome::NotDone, &Advice::RetryElsewhere(None))
}

/// A request extension with what the extractors need.
#[derive(Debug, Clone)]
pub struct Admitted {
    pub context: Context,
    pub endpoint: &'static Declaration,
    pub query: Query,
}

impl Admitted {
    pub(crate) fn of(extensions: &Extensions) -> Result<&Self, Problem> {
        extensions.get().ok_or_else(|| Problem::misdeclared("the handler is not in a module"))
    }
}
