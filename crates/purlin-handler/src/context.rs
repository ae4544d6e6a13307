//! The state that all handlers of a server share.

use std::{sync::Arc, time::Duration};

use axum::http::Extensions;
use parking_lot::Mutex;
use purlin_core::WallTime;
use purlin_endpoint::Declaration;
use tokio_util::sync::CancellationToken;

use crate::{
    ClusterHost, Problem, input::Query, limits::HandlerLimits, origins::WriterNames,
    sse::EventStream,
};

/// The state of the handlers of Purlin's own fronts.
#[derive(Debug, Clone)]
pub struct Context(Arc<Shared>, Arc<Mutex<Arc<CancellationToken>>>);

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
        Ok(self.open_stream()?.until_cut_off(Arc::clone(&self.1.lock())))
    }

    /// Whether a stream of [`Context::open_group_stream`] is open.
    #[must_use]
    pub fn has_group_streams(&self) -> bool {
        Arc::strong_count(&self.1.lock()) > 1
    }

    /// Ends the open streams of [`Context::open_group_stream`].
    pub fn end_group_streams(&self) {
        std::mem::take(&mut *self.1.lock()).cancel();
    }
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
