//! The counters and metrics of remote calls.

use std::sync::atomic::AtomicU64;

#[derive(Debug, Default)]
pub(crate) struct Counts {
    pub(crate) calls: AtomicU64,
    pub(crate) casts: AtomicU64,
    pub(crate) calls_received: AtomicU64,
    pub(crate) casts_received: AtomicU64,
    pub(crate) in_time: AtomicU64,
    pub(crate) late: AtomicU64,
    pub(crate) replies_unsent: AtomicU64,
    pub(crate) unknown_method: AtomicU64,
    pub(crate) undecodable: AtomicU64,
    pub(crate) panics: AtomicU64,
    pub(crate) overloaded: AtomicU64,
    pub(crate) draining: AtomicU64,
    pub(crate) abandoned: AtomicU64,
    pub(crate) cancelled: AtomicU64,
    pub(crate) casts_refused: AtomicU64,
    pub(crate) malformed: AtomicU64,
    pub(crate) unchecked: AtomicU64,
    pub(crate) described: AtomicU64,
    pub(crate) unreadable_cast: super::UnreadableCast,
}

/// The use of the handler pool, which all methods of a node share.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct HandlerPool {
    /// The calls that are accepted and not yet answered.
    pub running: usize,
    /// [`super::RpcLimits::handlers_max`].
    pub max: usize,
    /// All served methods, busiest first.
    pub methods: Vec<MethodLoad>,
}

/// One method's share of the handler pool.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct MethodLoad {
    /// The method's name.
    pub name: String,
    /// The calls whose handler is waiting. A raw handler's calls count only after
    /// [`super::Responder::on_cancel`].
    pub running: usize,
    /// Whether a guard admits the method's requests.
    pub is_guarded: bool,
}

/// RPC statistics since startup.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct RpcStats {
    /// Calls sent by this node.
    pub calls: u64,
    /// Casts (one-way messages) sent by this node.
    pub casts: u64,
    /// Calls of this node that wait for a reply now.
    pub calls_pending: u64,
    /// Requests and casts received.
    pub requests: u64,
    /// Requests being handled here now.
    pub handlers_running: u64,
    /// Replies that came after their call had ended; dropped.
    pub replies_late: u64,
    /// Replies that could not be sent, for example because the connection closed or the reply was
    /// too large.
    pub replies_unsent: u64,
    /// Requests for a method without a handler; the sender was notified.
    pub unknown_method: u64,
    /// Requests that could not be decoded; the sender was notified.
    pub undecodable: u64,
    /// Handlers that panicked; the caller was notified.
    pub panics: u64,
    /// Requests refused because [`super::RpcLimits::handlers_max`] was reached.
    pub overloaded: u64,
    /// Requests refused because this node drains.
    pub draining: u64,
    /// Responders dropped without an answer.
    pub abandoned: u64,
    /// Handlers stopped because their caller gave up.
    pub cancelled: u64,
    /// Calls of this node that ended at their deadline.
    pub expired: u64,
    /// Casts from this node that the receiver refused.
    pub casts_refused: u64,
    /// Malformed messages, which were dropped.
    pub malformed: u64,
    /// Calls and casts sent to release 0.1.2 or earlier, which does not check their types.
    pub unchecked: u64,
    /// Calls and casts sent with their shape, because the receiver has not confirmed that it runs the same executable.
    pub described: u64,
}

impl RpcStats {
    pub(crate) fn publish(&self) {
        for (name, value) in [
            ("purlin_net_rpc_calls_total", self.calls),
            ("purlin_net_rpc_casts_total", self.casts),
            ("purlin_net_rpc_requests_total", self.requests),
            ("purlin_net_rpc_replies_late_total", self.replies_late),
            ("purlin_net_rpc_replies_unsent_total", self.replies_unsent),
            ("purlin_net_rpc_unknown_method_total", self.unknown_method),
            ("purlin_net_rpc_undecodable_total", self.undecodable),
            ("purlin_net_rpc_panics_total", self.panics),
            ("purlin_net_rpc_overloaded_total", self.overloaded),
            ("purlin_net_rpc_draining_total", self.draining),
            ("purlin_net_rpc_abandoned_total", self.abandoned),
            ("purlin_net_rpc_cancelled_total", self.cancelled),
            ("purlin_net_rpc_expired_total", self.expired),
            ("purlin_net_rpc_casts_refused_total", self.casts_refused),
            ("purlin_net_rpc_malformed_total", self.malformed),
            ("purlin_net_rpc_unchecked_total", self.unchecked),
            ("purlin_net_rpc_described_total", self.described),
        ] {
            metrics::counter!(name).absolute(value);
        }
    }
}
